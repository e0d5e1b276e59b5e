//! One paced writer for each protocol, and the pause that it sees when its leader fails.
//!
//! Invariants: only acknowledgements end a pause. kv's etcd API and etcd get the same client.
//!
//! Not here: choosing the leader (failover).

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::{join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::Keyspace;
use kv_load::{Operation, Target as _};
use kv_tests::http;
use tokio::time::{sleep, timeout};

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
/// How long the writers continue after the last one has recovered, so that a repeated election is included.
const COOL_DOWN: Duration = Duration::from_millis(500);
/// A writer gives up after this time, which is then recorded as its pause. In kv that fails the benchmark.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of etcd's writer.
pub(super) const ETCD: &str = "etcd";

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
    /// Why the writer gave up.
    failure: Option<anyhow::Error>,
}

/// The state that the writers of a round share.
struct Round {
    is_injected: Cell<bool>,
    /// The writers that have neither recovered nor given up.
    waiting: Cell<usize>,
    last_recovery: Cell<Instant>,
}

impl Round {
    fn is_over(&self) -> bool {
        self.waiting.get() == 0 && self.last_recovery.get().elapsed() >= COOL_DOWN
    }

    fn end_wait(&self) {
        self.waiting.set(self.waiting.get() - 1);
        self.last_recovery.set(Instant::now());
    }
}

/// Injects a fault under load, and records each writer's outage under its name. Also returns the output of `fault`.
pub(super) async fn measure<T>(
    load: &str,
    writers: &mut [(&str, Writer)],
    fault: impl Future<Output = Result<T>>,
) -> Result<(Results, T)> {
    try_join_all(writers.iter_mut().map(|(_, writer)| async move { writer.write(&mut 0).await })).await?;
    let round =
        Round { is_injected: false.into(), waiting: writers.len().into(), last_recovery: Instant::now().into() };
    let inject = async {
        sleep(WARM_UP).await;
        let injected = fault.await;
        round.is_injected.set(true);
        injected
    };
    let (injected, outages) =
        tokio::join!(inject, join_all(writers.iter_mut().map(|(_, writer)| writer.outage(&round))));
    let mut results = Results::default();
    for ((name, _), Outage { pause, errors, failure }) in writers.iter().zip(outages) {
        results.of(load, name).add(PAUSE, "ms", pause.as_secs_f64() * 1e3).add("errors", "", errors.into());
        results.failures.extend(failure.filter(|_| *name != ETCD).map(|error| format!("{load}, {name}: {error:#}")));
    }
    Ok((results, injected?))
}

impl Writer {
    pub(super) async fn etcd(address: &str) -> Result<Self> {
        Ok(Self::Etcd(Box::new(EtcdTarget::new(connect(address).await?, false))))
    }

    async fn outage(&mut self, round: &Round) -> Outage {
        let mut outage = Outage::default();
        let mut acknowledged = Instant::now();
        let mut has_recovered = false;
        while !round.is_over() && outage.failure.is_none() {
            sleep(WRITE_INTERVAL).await;
            // The old leader may still acknowledge an earlier write.
            let began_after_fault = round.is_injected.get();
            let mut errors = 0;
            outage.failure = self.write(&mut errors).await.err();
            if round.is_injected.get() {
                outage.pause = outage.pause.max(acknowledged.elapsed().min(RECOVERY_TIMEOUT));
                outage.errors += errors;
            }
            acknowledged = Instant::now();
            if !has_recovered && (began_after_fault || outage.failure.is_some()) {
                has_recovered = true;
                round.end_wait();
            }
        }
        outage
    }

    /// Repeats a write until it is acknowledged, and counts the errors.
    pub(super) async fn write(&mut self, errors: &mut u32) -> Result<()> {
        let mut last = anyhow!("no response");
        let attempts = async {
            while let Err(error) = self.attempt().await {
                last = error;
                *errors += 1;
                sleep(WRITE_INTERVAL).await;
            }
        };
        let written = timeout(RECOVERY_TIMEOUT, attempts).await;
        written.map_err(|_| last).with_context(|| format!("writes have failed for {RECOVERY_TIMEOUT:?}"))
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
