//! A change feed: a watch of a whole keyspace that also reports resolved timestamps, as CockroachDB's changefeeds do.
//!
//! Each shard reports its changes independently, and a cross-shard transaction may appear in a shard after later
//! writes. A watch alone therefore cannot say that it has delivered everything up to a timestamp. The feed takes a
//! snapshot as a *barrier*: once the watch has passed the snapshot's timestamp in every shard, every transaction that
//! may have committed earlier has ended, and the timestamp is *resolved*.
//!
//! Invariants:
//! - when a timestamp is resolved, every change after the starting position and up to that timestamp has been
//!   delivered. Later changes may have been delivered too;
//! - the feed buffers nothing, so a cancelled or failed poll loses no change.
//!
//! Not here: reconnecting (`requests::watch`); buffering, sorting and storing changes (kv-backup, kv-mirror).

use std::future::IntoFuture as _;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use kv_proto::pb::v1::KeyChange;
use kv_proto::timestamp::Timestamp;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::Result;
use crate::keyspace::Keyspace;
use crate::requests::{Commit, TakeSnapshot, WatchPosition, WatchStream};

/// The lifetime of a barrier's snapshot if the caller does not read from it.
pub const BARRIER_LIFETIME_MIN: Duration = Duration::from_millis(1);

const BARRIER_PURPOSE: &str = "change feed";

/// Bounds one poll, so that the caller can check its buffer while the feed catches up.
const COMMITS_PER_POLL_MAX: usize = 1000;

/// Takes a barrier and returns its timestamp, which is later than every acknowledged write to the keyspace.
///
/// # Errors
/// If the cluster does not take the snapshot.
pub async fn barrier_timestamp(keyspace: &Keyspace) -> Result<Timestamp> {
    Ok(keyspace.snapshot().purpose(BARRIER_PURPOSE).keep(BARRIER_LIFETIME_MIN).await?.timestamp())
}

/// A timestamp up to which a [`ChangeFeed`] has delivered every change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The timestamp of the barrier.
    pub timestamp: Timestamp,
    /// A position before every change with a later timestamp. A feed that resumes here may repeat earlier changes.
    pub position: WatchPosition,
}

/// The changes of a keyspace, with resolved timestamps on request.
///
/// ```no_run
/// # async fn run(keyspace: kv_client::Keyspace, position: kv_client::WatchPosition) -> kv_client::Result<()> {
/// use std::time::Duration;
///
/// use kv_client::latest::changefeed::ChangeFeed;
///
/// let mut feed = ChangeFeed::open(keyspace, position).await?;
/// feed.set_barrier().await?;
/// let mut changes = Vec::new();
/// while feed.resolved().is_none() {
///     feed.poll(Duration::from_millis(100), |commit| changes.extend(commit)).await?;
/// }
/// # Ok(()) }
/// ```
pub struct ChangeFeed {
    keyspace: Keyspace,
    watch: WatchStream,
    barrier: Barrier,
    is_keys_only: bool,
}

impl ChangeFeed {
    /// Opens a feed of the changes after `position`.
    ///
    /// # Errors
    /// If the cluster does not respond, or has compacted the position: see [`crate::Error::is_position_collected`].
    pub async fn open(keyspace: Keyspace, position: WatchPosition) -> Result<Self> {
        let watch = keyspace.watch().own_stream().after(position).await?;
        Ok(Self { keyspace, watch, barrier: Barrier::Unset, is_keys_only: false })
    }

    /// Opens a feed without values, whose barrier is already set at the current time.
    ///
    /// # Errors
    /// As for [`ChangeFeed::open`].
    pub async fn keys_until_now(keyspace: Keyspace, position: WatchPosition) -> Result<Self> {
        // The barrier comes first, so that the watch passes it while catching up.
        let timestamp = barrier_timestamp(&keyspace).await?;
        let watch = keyspace.watch().own_stream().keys_only().after(position.clone()).await?;
        Ok(Self { keyspace, watch, barrier: Barrier::Set(Resolved { timestamp, position }), is_keys_only: true })
    }

    /// Replaces the watch with a new one at the same position, and keeps the barrier.
    ///
    /// A node reports a new watch's progress at once, and after that only every few seconds. Reopening therefore
    /// resolves a barrier sooner if the node's replica applied it after the watch had started.
    ///
    /// # Errors
    /// As for [`ChangeFeed::open`].
    pub async fn reopen(&mut self) -> Result<()> {
        let watch = self.keyspace.watch().own_stream().after(self.position());
        self.watch = if self.is_keys_only { watch.keys_only() } else { watch }.await?;
        Ok(())
    }

    /// Sets the barrier at the current time, replacing any earlier one. A barrier costs each shard a log entry.
    ///
    /// # Errors
    /// If the cluster does not take the snapshot.
    pub async fn set_barrier(&mut self) -> Result<()> {
        let position = self.position();
        let timestamp = barrier_timestamp(&self.keyspace).await?;
        self.barrier = Barrier::Set(Resolved { timestamp, position });
        Ok(())
    }

    /// Like [`ChangeFeed::set_barrier`], but the following polls take the snapshot while they deliver changes. The
    /// snapshot stays readable for `lifetime`.
    ///
    /// If the cluster does not respond, the request is dropped and [`ChangeFeed::has_barrier`] becomes false again.
    pub fn request_barrier(&mut self, lifetime: Duration) {
        self.request_barrier_at(self.keyspace.snapshot().purpose(BARRIER_PURPOSE).keep(lifetime));
    }

    /// Like [`ChangeFeed::request_barrier`], with the caller's request for a snapshot of the same keyspace.
    pub fn request_barrier_at(&mut self, snapshot: TakeSnapshot) {
        let timestamp = snapshot.into_future().map_ok(|snapshot| snapshot.timestamp()).boxed();
        // Every change delivered so far was committed before the barrier.
        self.barrier = Barrier::Requested { position: self.position(), timestamp };
    }

    /// Returns whether a barrier is requested or set.
    #[must_use]
    pub fn has_barrier(&self) -> bool {
        !matches!(self.barrier, Barrier::Unset)
    }

    /// Discards the barrier, whether it is resolved or not.
    pub fn clear_barrier(&mut self) {
        self.barrier = Barrier::Unset;
    }

    /// Passes the changes of each commit to `deliver` as they arrive, for at most `timeout`. Cancel safe.
    ///
    /// # Errors
    /// If the cluster refuses a requested barrier, or the watch fails. A failed watch delivers nothing more.
    pub async fn poll(&mut self, timeout: Duration, deliver: impl FnMut(Vec<KeyChange>)) -> Result<()> {
        let deadline = Instant::now() + timeout;
        self.barrier.poll_request(deadline).await?;
        receive(&mut self.watch, deadline, deliver).await
    }

    /// Returns the barrier once every change up to it has been delivered, until it is cleared or replaced.
    #[must_use]
    pub fn resolved(&self) -> Option<Resolved> {
        self.barrier.resolved_at(&self.position())
    }

    /// Returns the position after the last delivered change. Resume here only if all delivered changes were stored.
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        self.watch.position()
    }
}

impl std::fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChangeFeed").field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

/// The next timestamp to resolve, with the position that the watch had before the snapshot was requested.
enum Barrier {
    Unset,
    Requested { position: WatchPosition, timestamp: BoxFuture<'static, Result<Timestamp>> },
    Set(Resolved),
}

impl Barrier {
    /// Waits until `deadline` for a requested snapshot. An unfinished request stays pending.
    async fn poll_request(&mut self, deadline: Instant) -> Result<()> {
        let Self::Requested { position, timestamp } = self else { return Ok(()) };
        let Ok(response) = timeout_at(deadline, timestamp).await else { return Ok(()) };
        let position = std::mem::take(position);
        *self = Self::Unset;
        match response {
            Ok(timestamp) => *self = Self::Set(Resolved { timestamp, position }),
            // The cluster did not respond in time, or the request timed out while the feed was not polled.
            Err(error) if error.service().is_none() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn resolved_at(&self, position: &WatchPosition) -> Option<Resolved> {
        let Self::Set(barrier) = self else { return None };
        position.has_reached(barrier.timestamp).then(|| barrier.clone())
    }
}

/// Delivers commits until `deadline`. Commits that have already arrived are delivered even after it.
async fn receive(
    commits: &mut (impl Stream<Item = Result<Commit>> + Unpin),
    deadline: Instant,
    mut deliver: impl FnMut(Vec<KeyChange>),
) -> Result<()> {
    for _ in 0..COMMITS_PER_POLL_MAX {
        match timeout_at(deadline, commits.next()).await {
            Ok(Some(commit)) => deliver(commit?.changes),
            Ok(None) => {
                // The watch failed earlier. Waiting keeps a caller that still polls from spinning.
                sleep_until(deadline).await;
                break;
            }
            Err(_) => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use kv_proto::errors::Outcome;
    use kv_proto::pb::v1 as pb;
    use prost::Message as _;

    use super::*;
    use crate::error::Error;
    use crate::service_error::ServiceError;

    const POLL: Duration = Duration::from_millis(20);

    /// The position of a watch of two shards.
    fn position(left: u64, right: u64) -> WatchPosition {
        let positions = vec![
            pb::WatchPosition { start: "a".into(), end: "m".into(), place: left },
            pb::WatchPosition { start: "m".into(), end: "z".into(), place: right },
        ];
        WatchPosition::from_bytes(pb::WatchStarted { positions, after_timestamp: 0 }.encode_to_vec()).unwrap()
    }

    fn requested(delay: Duration, response: Result<Timestamp>) -> Barrier {
        let timestamp = tokio::time::sleep(delay).map(|()| response).boxed();
        Barrier::Requested { position: position(3, 4), timestamp }
    }

    fn refusal() -> Error {
        let error = ServiceError::KeyspaceNotFound { name: "orders".to_owned() };
        Error::Service { error, outcome: Outcome::NotApplied, attempts: 1 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_barrier_resolves_once_every_shard_has_passed_it_and_keeps_the_earlier_position() {
        let mut barrier = requested(POLL * 3 / 2, Ok(Timestamp(10)));
        barrier.poll_request(Instant::now() + POLL).await.unwrap();
        assert_eq!(barrier.resolved_at(&position(50, 50)), None, "the snapshot is still pending");
        barrier.poll_request(Instant::now() + POLL).await.unwrap();
        assert_eq!(barrier.resolved_at(&position(50, 9)), None);
        let resolved = Resolved { timestamp: Timestamp(10), position: position(3, 4) };
        assert_eq!(barrier.resolved_at(&position(50, 10)), Some(resolved));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_request_clears_the_barrier_and_only_a_refusal_is_an_error() {
        let timeout = Error::DeadlineExceeded { timeout: POLL, attempts: 1, outcome: Outcome::Unknown, last: None };
        for (error, expected) in [(timeout, Ok(())), (refusal(), Err(refusal()))] {
            let mut barrier = requested(Duration::ZERO, Err(error));
            assert_eq!(barrier.poll_request(Instant::now() + POLL).await, expected);
            assert!(matches!(barrier, Barrier::Unset));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_is_bounded_and_delivers_every_commit_before_a_failure() {
        let commits = std::iter::repeat_n(Ok(Commit::default()), COMMITS_PER_POLL_MAX + 2);
        let mut commits = stream::iter(commits.chain([Err(refusal())]));
        let deadline = Instant::now() + POLL;
        let mut delivered = 0;
        receive(&mut commits, deadline, |_| delivered += 1).await.unwrap();
        assert_eq!(delivered, COMMITS_PER_POLL_MAX);
        assert_eq!(receive(&mut commits, deadline, |_| delivered += 1).await, Err(refusal()));
        assert_eq!(delivered, COMMITS_PER_POLL_MAX + 2);
        receive(&mut commits, deadline, |_| {}).await.unwrap();
        assert!(Instant::now() >= deadline, "a failed watch does not spin");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_poll_has_delivered_every_commit_that_it_received() {
        let mut commits = stream::iter([Ok(Commit::default())]).chain(stream::pending());
        let mut delivered = 0;
        assert_eq!(receive(&mut commits, Instant::now() + POLL, |_| delivered += 1).now_or_never(), None);
        assert_eq!(delivered, 1);
    }
}
