//! Keys whose TTL outlasts the storm: none may expire early or get a TTL from a wrong clock.
//!
//! A writer checks each key's remaining TTL and then writes the key again, so TTLs are set under every leader.
//!
//! Not here: leases (`kv_workloads::registry::leases`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, TimeToLive};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::wait;

/// Enough for every shard to have some.
const KEYS: usize = 32;
const TTL: Duration = Duration::from_secs(12 * 3600);
/// Above the ten minutes of `clock-jump`, which a majority of nodes may share, and far below the offset of
/// `clock-boot`.
const TOLERANCE: Duration = Duration::from_secs(3600);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// The running writer.
#[derive(Debug)]
pub(super) struct ExpiryCheck {
    stop: Arc<AtomicBool>,
    task: JoinSet<Result<()>>,
}

impl ExpiryCheck {
    /// Writes all keys once and starts the writer.
    pub(super) async fn start(client: &Client) -> Result<Self> {
        let mut keys = Vec::new();
        for number in 0..KEYS {
            let key = Key { name: format!("expiring {number}"), written: Instant::now() };
            client.put(&key.name, "here").ttl(TTL).await?;
            keys.push(key);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let mut task = JoinSet::new();
        task.spawn(run(client.clone(), keys, Arc::clone(&stop)));
        Ok(Self { stop, task })
    }

    /// Stops the writer, which checks all keys once more. Fails if any check did.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.context("the writer was not started")??
    }
}

struct Key {
    name: String,
    /// When the last acknowledged write was sent.
    written: Instant,
}

impl Key {
    fn check(&self, ttl: Option<TimeToLive>) -> Result<()> {
        let age = self.written.elapsed();
        let expected = TTL.saturating_sub(age + TOLERANCE)..TTL + TOLERANCE;
        let is_right = matches!(ttl, Some(TimeToLive::Left(left)) if expected.contains(&left));
        ensure!(is_right, "key {:?} got a TTL of {TTL:?} {age:?} ago, and now has {ttl:?}", self.name);
        Ok(())
    }
}

async fn run(client: Client, mut keys: Vec<Key>, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        for key in keys.iter_mut().take_while(|_| !stop.load(Ordering::Relaxed)) {
            sleep(WRITE_INTERVAL).await;
            // A write after a failed read could hide an early expiry.
            let Ok(ttl) = client.ttl(&key.name).await else { continue };
            key.check(ttl)?;
            let sent = Instant::now();
            if client.put(&key.name, "here").ttl(TTL).await.is_ok() {
                key.written = sent;
            }
        }
    }
    for key in &keys {
        let read = || async { Ok(client.ttl(&key.name).await?) };
        key.check(wait::until("a key's TTL to be read", kv_tier::HANG_TIMEOUT, read).await?)?;
    }
    Ok(())
}
