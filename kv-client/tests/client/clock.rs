//! Controls the client's clock, so that a timeout expires when a test decides and never because the machine is slow.
//!
//! The client runs on the test's single-threaded runtime. Fake nodes have their own runtimes, which are not affected.

use std::pin::pin;
use std::time::Duration;

use kv_spec::fake::Fake;
use kv_tier::HANG_TIMEOUT;

/// The timeout of a request that a test lets expire. It is skipped, not waited for.
pub(crate) const SKIPPED_TIMEOUT: Duration = HANG_TIMEOUT;

/// Moves the clock ahead.
pub(crate) async fn skip(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

/// Runs a request with the timeout [`SKIPPED_TIMEOUT`], and expires it once the nodes have received `calls` more calls.
pub(crate) async fn expire_after<R: IntoFuture>(cluster: &Fake, calls: usize, request: R) -> R::Output {
    let expected = cluster.sent().len() + calls;
    let mut request = pin!(request.into_future());
    tokio::select! {
        result = &mut request => return result,
        () = cluster.until(|inner| inner.sent.len() >= expected) => {}
    }
    skip(SKIPPED_TIMEOUT).await;
    tokio::time::timeout(HANG_TIMEOUT, request).await.expect("the request ends at its deadline")
}
