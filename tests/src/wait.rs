//! Polls a condition until it holds or a deadline passes.
//!
//! Not here: fixed sleeps, which tests must not use to wait for an event.

use std::fmt::Debug;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tier::HANG_TIMEOUT;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The pause between two attempts, which leaves the CPU to the nodes under test.
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// Calls `check` until it succeeds. Fails after `within` with the last error, and with `description` as the context.
pub async fn until<T, F, Fut>(description: &str, within: Duration, mut check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + within;
    let mut last = anyhow::anyhow!("no attempt finished");
    while Instant::now() < deadline {
        let began = Instant::now();
        match timeout_at(deadline, check()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(reason)) => last = reason,
            Err(_) => {
                last = last.context(format!("the last attempt hung for {:.1?}; before that", began.elapsed()));
                break;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(last).with_context(|| format!("waited {within:?} for: {description}"))
}

/// Runs `work` until `is_reached` holds, and leaves it suspended there. Fails if it ends first.
pub async fn suspend_when(mut work: Pin<&mut impl Future<Output: Debug>>, is_reached: impl Fn() -> bool) -> Result<()> {
    let suspended = poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(ended) => Poll::Ready(Some(ended)),
        Poll::Pending if is_reached() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    });
    let ended = timeout(HANG_TIMEOUT, suspended).await?;
    ensure!(ended.is_none(), "the work has ended early: {ended:?}");
    Ok(())
}
