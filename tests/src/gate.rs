//! Helpers for tests that run in both tiers: they allow for the gate's slow machine, and change nothing in the long
//! tier.
//!
//! Not here: which tier runs (kv-tier).

use std::future::Future;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_tier::{HANG_TIMEOUT, choose, is_long};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::wait;

/// Checks a condition that holds immediately on an idle machine. The long tier checks once; the gate retries until the
/// check succeeds.
pub async fn eventually<T, F, Fut>(description: &str, mut check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    if is_long() {
        return check().await.with_context(|| format!("expected at once: {description}"));
    }
    wait::until(description, HANG_TIMEOUT, check).await
}

/// The pause between two requests of a background load. The long tier has none; in the gate it leaves the CPU to other
/// tests.
#[must_use]
pub fn pace() -> Duration {
    choose(Duration::from_millis(30), Duration::ZERO)
}

/// Sleeps for [`pace`].
pub async fn throttle() {
    if !is_long() {
        sleep(pace()).await;
    }
}

/// Waits until no other storm runs in this process. Plain `cargo test` ignores `.config/nextest.toml`, which keeps
/// storms apart because each keeps the CPU busy.
pub async fn only_storm() -> MutexGuard<'static, ()> {
    static STORM: Mutex<()> = Mutex::const_new(());
    STORM.lock().await
}
