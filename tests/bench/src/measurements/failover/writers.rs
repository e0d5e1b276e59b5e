//! One paced writer for each protocol, and the pause that it sees when its leader fails.
//!
//! Invariants: only acknowledgements end a pause. kv's etcd API and etcd get the same client.
//!
//! Not here: choosing the leader (failover).

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::Keyspace;
use kv_load::{Operation, Target as _};
use kv_tests::http;
use tokio::time::{sleep, timeout};

use super::fault::Fault;
use crate::etcd_client::{EtcdTarget, connect};
use crate::measurements::redis::connection::Connection;
use crate::results::Results;

pub(super) const PAUSE: &str = "pause of writes";
/// The keyspace of the Rust client and of REST.
pub(super) const KEYSPACE: &str = "failover";
/// The delay before a writer's next attempt.
pub(super) const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// A member of etcd that has forwarded a write to a dead leader waits for seconds, so the client sends the write
/// again after this time. Otherwise the pause would measure that wait instead of the election.
pub(super) const ETCD_HEDGE_INTERVAL: Duration = Duration::from_millis(50);
/// The duration of the load before a fault. It outlasts the time in which a restarted node grants no vote.
pub(super) const WARM_UP: Duration = Duration::from_secs(1);
/// How long a writer continues after its recovery, so that a repeated election is included.
const COOL_DOWN: Duration = Duration::from_millis(500);
/// A longer outage indicates a bug, and fails the benchmark.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) enum Writer {
    Rust(Keyspace),
    Redis(Connection),
    Rest { address: String },
    Etcd(Box<EtcdTarget>),
}

/// One writer's view of a fault.
#[derive(Default)]
struct Outage {
    /// The longest gap between two acknowledgements.
    pause: Duration,
    /// The attempts that returned an error.
    errors: u32,
}

/// Injects the fault into the leader's process under load, and records each writer's outage under its name.
pub(super) async fn measure(load: &str, writers: &mut [(&str, Writer)], fault: Fault, pid: u32) -> Result<Results> {
    try_join_all(writers.iter_mut().map(|(_, writer)| writer.write())).await?;
    let is_injected = Cell::new(false);
    let inject = async {
        sleep(WARM_UP).await;
        is_injected.set(true);
        fault.inject(pid)
    };
    let outages = try_join_all(writers.iter_mut().map(|(_, writer)| writer.outage(&is_injected)));
    let (ports, outages) = tokio::try_join!(inject, outages)?;
    ports.release().await?;
    let mut results = Results::default();
    for ((name, _), Outage { pause, errors }) in writers.iter().zip(outages) {
        results.of(load, name).add(PAUSE, "ms", pause.as_secs_f64() * 1e3).add("errors", "", errors.into());
    }
    Ok(results)
}

impl Writer {
    pub(super) async fn etcd(address: &str) -> Result<Self> {
        Ok(Self::Etcd(Box::new(EtcdTarget::new(connect(address).await?, false))))
    }

    async fn outage(&mut self, is_injected: &Cell<bool>) -> Result<Outage> {
        let mut outage = Outage::default();
        let mut acknowledged = Instant::now();
        let mut recovered: Option<Instant> = None;
        while recovered.is_none_or(|recovered| recovered.elapsed() < COOL_DOWN) {
            sleep(WRITE_INTERVAL).await;
            // The old leader may still acknowledge an earlier write.
            let began_after_fault = is_injected.get();
            let errors = self.write().await?;
            if is_injected.get() {
                outage.pause = outage.pause.max(acknowledged.elapsed());
                outage.errors += errors;
            }
            acknowledged = Instant::now();
            if began_after_fault {
                recovered.get_or_insert(acknowledged);
            }
        }
        Ok(outage)
    }

    /// Repeats a write until it is acknowledged. Returns the number of errors.
    async fn write(&mut self) -> Result<u32> {
        let began = Instant::now();
        let mut errors = 0;
        while let Err(error) = self.attempt().await {
            ensure!(began.elapsed() < RECOVERY_TIMEOUT, "writes have failed for {RECOVERY_TIMEOUT:?}: {error:#}");
            errors += 1;
            sleep(WRITE_INTERVAL).await;
        }
        Ok(errors)
    }

    async fn attempt(&mut self) -> Result<()> {
        match self {
            Self::Rust(keyspace) => {
                keyspace.put("rust", "value").await?;
            }
            Self::Redis(connection) => {
                connection.ask(&["SET", "redis", "value"]).await?;
            }
            Self::Rest { address } => {
                let path = format!("/v1/keyspaces/{KEYSPACE}/keys/rest");
                let response = http::send(address, "PUT", &path, r#"{"value": "value"}"#).await?;
                ensure!((200..300).contains(&response.status), "PUT answered {}: {}", response.status, response.body);
            }
            Self::Etcd(target) => {
                // Earlier requests stay open until they time out, or a slow disk would look like an outage.
                let mut puts = FuturesUnordered::new();
                loop {
                    puts.push(target.operate(Operation::Put("etcd".into(), "value".into())));
                    if let Ok(Some(outcome)) = timeout(ETCD_HEDGE_INTERVAL, puts.next()).await {
                        outcome?;
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}
