//! Those who keep a key in another shard for as long as they renew a lease, while faults happen, and then look how long it stays.
//!
//! Invariants: a renewal counts from when it was sent, and only if it succeeded; bounded in holders and pace.
//!
//! Not here: the judgement (kv-checkers, lease_bounds).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_checkers::history::Leased;
use kv_client::{Client, LeaseId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::recorder::Recorder;

const HOLDERS: usize = 4;
const TTL: Duration = Duration::from_secs(5);
/// How often the longest-lived lease is renewed.
const RENEWALS: u64 = 8;
const BETWEEN_RENEWALS: Duration = Duration::from_millis(1500);
const LOOK: Duration = Duration::from_millis(200);
/// When the storm is over, what nobody renews is gone by then, also where a slow machine elects one leader after the other: each waits for
/// owners to come back.
const GONE_WITHIN: Duration = Duration::from_secs(120);

/// Holders at work.
#[derive(Debug)]
pub struct Leaseholders {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Leaseholders {
    /// Begins.
    #[must_use]
    pub fn start(client: &Client, recorder: &Arc<Recorder>) -> Self {
        let (stop, mut tasks) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for number in 0..HOLDERS {
            let holder = Holder {
                client: client.clone(),
                process: recorder.process(),
                recorder: Arc::clone(recorder),
                stop: Arc::clone(&stop),
            };
            tasks.spawn(holder.run(number));
        }
        Self { stop, tasks }
    }

    /// Ends them once all that they kept is gone, or stays for too long.
    pub async fn stop(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("the holder of a lease panicked")?;
        }
        Ok(())
    }
}

struct Holder {
    client: Client,
    process: u64,
    recorder: Arc<Recorder>,
    stop: Arc<AtomicBool>,
}

impl Holder {
    async fn run(self, number: usize) {
        for turn in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let key = format!("leased {number}/{turn}");
            match self.begin(&key).await {
                Some((lease, renewed)) => {
                    let leased = self.keep(key, lease, renewed, turn % RENEWALS).await;
                    self.recorder.with(|history| history.leases.push(leased));
                }
                None => sleep(LOOK).await,
            }
        }
    }

    /// A lease and when it was asked for; None if the key was not written.
    async fn begin(&self, key: &str) -> Option<(LeaseId, u64)> {
        let sent = self.recorder.now();
        let lease = self.client.lease(TTL).grant().await.ok()?;
        self.client.put(key, "here").lease(lease).await.ok()?;
        Some((lease, sent))
    }

    /// Renews it so often, and looks until the key is gone.
    async fn keep(&self, key: String, lease: LeaseId, mut renewed: u64, renewals: u64) -> Leased {
        let (mut left, mut next, mut until) = (renewals, Instant::now() + BETWEEN_RENEWALS, None);
        let gone = loop {
            sleep(LOOK).await;
            if self.stop.load(Ordering::Relaxed) {
                left = 0;
                let until = *until.get_or_insert_with(|| Instant::now() + GONE_WITHIN);
                if Instant::now() >= until {
                    let leases = self.client.keyspace("default").leases().await;
                    println!("key {key} is still there; its lease {lease:?} is one of {leases:?}");
                    break None;
                }
            }
            if left > 0 && Instant::now() >= next {
                let sent = self.recorder.now();
                if let Ok(Some(_)) = self.client.keyspace("default").renew_lease(lease).await {
                    renewed = sent;
                }
                (left, next) = (left - 1, Instant::now() + BETWEEN_RENEWALS);
            }
            if let Ok(None) = self.client.get(&key).await {
                break Some(self.recorder.now());
            }
        };
        let ttl = u64::try_from(TTL.as_nanos()).unwrap_or(u64::MAX);
        Leased { process: self.process, key, ttl, renewed, gone }
    }
}
