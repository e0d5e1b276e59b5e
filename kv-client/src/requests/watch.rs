//! Watches: streams of committed changes that resume at another node after a failure.
//!
//! Invariants: each change of a key is delivered exactly once and in order, or the stream ends with an error; the
//! changes of one request in one shard are delivered together.
//!
//! Not here: the stream that watches share (`connection::watch_streams`); the server side (kv-node's `watch`).

mod commit;
mod search;

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::positions::Positions;
use kv_proto::slot::Slots;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

pub use self::commit::{Commit, Event};
use self::search::{Search, is_behind, next_attempt_timeout};
use crate::connection::{CallFailure, ConnectionError, Subscription, WatchTarget};
use crate::core::Core;
use crate::data::{Data, Entry};
use crate::error::{Error, Result};
use crate::execute::Deadline;
use crate::membership::reject_foreign_node;
use crate::root_cause::FailureHistory;
use crate::scope::Scope;

/// The first backoff between rounds of reconnection attempts. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// An upper bound on the size of a request besides its `StartWatch`.
const REQUEST_OVERHEAD_BYTES: usize = 32;

/// Watches keys. Resolves to a stream of all changes that are committed from then on.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use futures::TryStreamExt as _;
/// use kv_client::Event;
///
/// let mut changes = client.watch().prefix("user:").await?;
/// while let Some(commit) = changes.try_next().await? {
///     for event in commit.events {
///         match event {
///             Event::Put(entry) => println!("{:?} is {:?}", entry.key, entry.value),
///             Event::Deleted { key, .. } => println!("{key:?} is gone"),
///         }
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing before it is awaited"]
pub struct Watch {
    scope: Arc<Scope>,
    keys: Option<Keys>,
    slots: Option<Slots>,
    keys_only: bool,
    previous: bool,
    only: Option<EventFilter>,
    after: Positions,
    after_version: Option<Timestamp>,
    shares_stream: bool,
    timeout: Option<Duration>,
}

/// Changes of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EventFilter {
    Puts,
    Deletes,
}

/// An opaque, storable position from which a watch can resume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchPosition(Positions);

impl WatchPosition {
    /// Restores a position from [`WatchPosition::to_bytes`]. Returns `None` for invalid bytes.
    pub fn from_bytes(bytes: impl Into<Data>) -> Option<Self> {
        let received = pb::WatchStarted::decode(bytes.into().0).ok()?;
        Positions::from_pb(&received.positions).filter(|positions| !positions.is_empty()).map(Self)
    }

    /// Encodes the position for storage.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        pb::WatchStarted { positions: self.0.to_pb(), after_timestamp: 0 }.encode_to_vec()
    }

    /// Returns whether the watch has delivered all changes up to a timestamp, in every shard.
    #[must_use]
    pub fn has_reached(&self, at: Timestamp) -> bool {
        !self.0.is_empty() && self.0.iter().all(|(_, place)| place >= at)
    }

    /// Returns whether this position is at or past `other` for all keys.
    pub(crate) fn reaches(&self, other: &Self) -> bool {
        let is_before = |(range, place): (&KeyRange, Timestamp)| {
            other.0.iter().any(|(own, reached)| reached > place && own.intersection(range).is_some())
        };
        !self.0.iter().any(is_before)
    }
}

impl Watch {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        let scope = scope.clone();
        let after = Positions::default();
        Self {
            scope,
            keys: None,
            slots: None,
            keys_only: false,
            previous: false,
            only: None,
            after,
            after_version: None,
            shares_stream: true,
            timeout: None,
        }
    }

    /// Watches one key.
    pub fn key(mut self, key: impl Into<Data>) -> Self {
        self.keys = Some(Keys::Key(key.into().0));
        self
    }

    /// Watches the keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.keys = Some(Keys::Prefix(prefix.into().0));
        self
    }

    /// Watches the keys from `start`, inclusive, to `end`, exclusive. An empty `end` means unbounded.
    pub fn range(mut self, start: impl Into<Data>, end: impl Into<Data>) -> Self {
        self.keys = Some(Keys::Range(pb::UserRange { start: start.into().0, end: end.into().0 }));
        self
    }

    /// Restricts the watch to keys in these hash slots.
    pub(crate) fn slots(mut self, slots: Slots) -> Self {
        self.slots = Some(slots);
        self
    }

    /// Opens a gRPC stream for this watch alone, so that a slow reader of many changes never has to restart it.
    pub(crate) fn own_stream(mut self) -> Self {
        self.shares_stream = false;
        self
    }

    /// Leaves the values out.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Also reports previous values in [`Commit::previous`]. Requires a keyspace with retention.
    pub fn previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Reports only writes.
    pub fn only_puts(mut self) -> Self {
        self.only = Some(EventFilter::Puts);
        self
    }

    /// Reports only deletions and expirations.
    pub fn only_deletes(mut self) -> Self {
        self.only = Some(EventFilter::Deletes);
        self
    }

    /// Resumes after the position of an earlier watch of the same keys, in the same keyspace of the same cluster.
    pub fn after(mut self, position: WatchPosition) -> Self {
        self.after = position.0;
        self
    }

    /// Delivers exactly the changes that committed after a version or a snapshot's timestamp. The timestamp must be
    /// covered by a snapshot or by the keyspace's retention; see [`Snapshot::watch`](crate::Snapshot::watch). Requires
    /// feature level 14, and cannot be combined with [`Watch::after`].
    pub fn after_version(mut self, version: Timestamp) -> Self {
        self.after_version = Some(version);
        self
    }

    async fn run(self) -> Result<WatchStream> {
        if self.after_version.is_some_and(|version| version.0 == 0 || !self.after.is_empty()) {
            let why = "must be above 0, and cannot be combined with a position";
            return Err(Error::foreseen(ServiceError::invalid("after_version", why)));
        }
        let deadline = self.scope.deadline(self.timeout);
        let loaded = self.scope.core.pool.load_first_token(deadline.at).await;
        loaded.map_err(|error| Error::from_call(error, Outcome::NotApplied, 0))?;
        let positions = Arc::new(Mutex::new(self.after.clone()));
        let broken = DisconnectedSince::default();
        let mut watching = WatchState {
            watch: self,
            positions: Arc::clone(&positions),
            broken: broken.clone(),
            received: None,
            ready: VecDeque::new(),
        };
        watching.open(Some(deadline)).await?;
        let commits = stream::try_unfold(watching, |mut watching| async move {
            let commit = watching.next().await?;
            Ok::<_, Error>(Some((commit, watching)))
        });
        Ok(WatchStream { commits: commits.boxed(), positions, broken })
    }
}

super::request!(Watch -> WatchStream);

/// The time at which a watch lost its connection, if it has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct DisconnectedSince(Arc<Mutex<Option<Instant>>>);

impl DisconnectedSince {
    /// Returns how long the watch has been disconnected.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        self.0.lock().map(|since| since.elapsed())
    }
}

/// The state behind a [`WatchStream`].
struct WatchState {
    watch: Watch,
    /// The positions up to which the caller has received changes.
    positions: Arc<Mutex<Positions>>,
    broken: DisconnectedSince,
    received: Option<Subscription>,
    /// Commits that the caller has not yet taken, each with the position after it.
    ready: VecDeque<(Commit, Option<(KeyRange, Timestamp)>)>,
}

impl WatchState {
    async fn next(&mut self) -> Result<Commit> {
        loop {
            if let Some((commit, position)) = self.ready.pop_front() {
                if let Some((range, place)) = position {
                    self.positions.lock().reach(&range, place);
                }
                if commit.events.is_empty() {
                    continue;
                }
                return Ok(commit);
            }
            let Some(received) = &self.received else {
                self.open(None).await?;
                continue;
            };
            let answer = self.watch.scope.core.pool.unless_closed(received.receive()).await;
            match answer.and_then(|answer| answer.ok()).flatten() {
                Some(Response::Changes(changes)) => self.take_in(changes),
                Some(Response::Started(_) | Response::Blocked(_)) => {}
                Some(Response::Ended(failure)) => {
                    self.broken();
                    let received = Explained::from_failure(failure);
                    // After its token has expired, the watch is opened again with the current one.
                    if received.error.code() != Code::Unauthenticated && !is_behind(&received.error) {
                        fail(received)?;
                    }
                }
                None => self.broken(),
            }
        }
    }

    /// Drops the subscription, after a failure or because its buffer was full. The watch then resumes at its position.
    fn broken(&mut self) {
        self.received = None;
        self.broken.0.lock().get_or_insert_with(Instant::now);
    }

    fn take_in(&mut self, pb::WatchChanges { changes, position, timestamp, .. }: pb::WatchChanges) {
        self.watch.scope.core.note_seen(timestamp);
        let position = position
            .and_then(|received| Some((KeyRange::new(received.start, received.end)?, Timestamp(received.place))));
        for commit in changes.chunk_by(|one, other| one.place == other.place) {
            let place = commit.first().map_or(0, |change| change.place);
            let after = position.as_ref().map(|(range, _)| (range.clone(), Timestamp(place)));
            let before = commit.iter().filter(|_| self.watch.previous);
            let previous = before.map(|change| change.previous.clone().map(Entry::from)).collect();
            let events = commit.iter().cloned().filter_map(event).collect();
            self.ready.push_back((Commit { events, previous, changes: commit.to_vec() }, after));
        }
        self.ready.push_back((Commit::default(), position));
    }

    /// Finds a node that resumes at the caller's position. Without a deadline it searches until the [`Search`] is
    /// hopeless.
    async fn open(&mut self, deadline: Option<Deadline>) -> Result<()> {
        let core = Arc::clone(&self.watch.scope.core);
        let mut pause = BACKOFF_MIN;
        let mut attempts = 0;
        let mut search = Search::default();
        let mut history = FailureHistory::default();
        let mut stalled: Option<CallFailure> = None;
        let mut attempt_timeout = core.timeouts.attempt;
        let failed = |failure, attempts| Error::from_call(failure, Outcome::NotApplied, attempts);
        loop {
            let mut answers = Vec::new();
            let mut failures = Vec::new();
            let mut untrusted = None;
            for address in self.watch.scope.routes.addresses() {
                attempts += 1;
                let started = Instant::now();
                let until = started + attempt_timeout;
                let until = deadline.map_or(until, |deadline| deadline.at.min(until));
                let Err(failure) = self.ask(&address, until).await else { return Ok(()) };
                let node = core.pool.get(&address);
                let failure = reject_foreign_node(failure, &node);
                let cause = if failure.is_timeout() {
                    ConnectionError::TimedOut { address: address.clone(), sent: true }.into()
                } else {
                    failure.clone()
                };
                // An attempt that had no time says nothing about the node.
                if started < until {
                    history.note(&address, &cause, node.last_error());
                    if failure.is_timeout() && failure.service().is_some() {
                        stalled = Some(cause.clone());
                    }
                }
                failures.push(failure.clone());
                answers.push(match failure {
                    CallFailure::Service(received) if is_behind(&received.error) || received.error.retry().helps() => {
                        Some(received)
                    }
                    last @ (CallFailure::Service(_) | CallFailure::Connection(ConnectionError::Closed)) => {
                        return Err(failed(last, attempts));
                    }
                    CallFailure::Connection(_) => node.mismatch().map(Explained::from),
                });
                untrusted = untrusted.or_else(|| node.untrusted());
                if let Some(deadline) = deadline.filter(|deadline| deadline.remaining().is_zero()) {
                    let timeout = deadline.timeout;
                    let outcome = Outcome::NotApplied;
                    // A node that waits for a shard's leader was reached, however many others are down.
                    let root = history.root_cause(cause);
                    let is_unreachable = matches!(root, CallFailure::Connection(ConnectionError::Unreachable { .. }));
                    let last = Some(Box::new(stalled.filter(|_| is_unreachable).unwrap_or(root).into()));
                    let late = Error::DeadlineExceeded { timeout, attempts, outcome, last };
                    return Err(search.into_evidence().map_or(late, |evidence| failed(evidence, attempts)));
                }
            }
            if let Some(evidence) = search.after_round(&answers, untrusted, Instant::now()) {
                return Err(failed(evidence, attempts));
            }
            attempt_timeout = next_attempt_timeout(attempt_timeout, &failures);
            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    async fn ask(&mut self, address: &Arc<str>, until: Instant) -> std::result::Result<(), CallFailure> {
        let core = &self.watch.scope.core;
        let header = pb::RequestHeader {
            cluster_id: core.cluster_name().to_owned(),
            keyspace: self.watch.scope.wire_name(),
            ..pb::RequestHeader::default()
        };
        let after_timestamp = self.watch.after_version.map_or(0, |version| version.0);
        let start = pb::StartWatch {
            header: Some(header),
            keys: self.watch.keys.clone(),
            after: self.positions.lock().to_pb(),
            after_timestamp,
            keys_only: self.watch.keys_only,
            previous: self.watch.previous,
            without_puts: self.watch.only == Some(EventFilter::Deletes),
            without_deletes: self.watch.only == Some(EventFilter::Puts),
            slots: self.watch.slots.map(Slots::to_pb),
            credit_bytes: 0,
        };
        let (received, first) = subscribe(core, address, start, self.watch.shares_stream, until).await?;
        match first {
            Some(Response::Started(started)) if after_timestamp != 0 && started.after_timestamp != after_timestamp => {
                Err(super::unsupported("start a watch at a version").into())
            }
            Some(Response::Started(started)) => {
                if let Some(positions) = Positions::from_pb(&started.positions) {
                    *self.positions.lock() = positions;
                    // A reconnection resumes at the positions instead.
                    self.watch.after_version = None;
                }
                self.received = Some(received);
                *self.broken.0.lock() = None;
                core.answered(address);
                Ok(())
            }
            Some(Response::Changes(_) | Response::Blocked(_) | Response::Ended(_)) | None => Err(late()),
        }
    }
}

fn late() -> CallFailure {
    ServiceError::DeadlineExceeded { stage: "transport".to_owned(), outcome: Outcome::NotApplied }.into()
}

/// Starts a watch at one node and reads its first response. If the node refuses the token, this is repeated with a new
/// one.
async fn subscribe(
    core: &Arc<Core>,
    address: &Arc<str>,
    start: pb::StartWatch,
    is_shared: bool,
    deadline: Instant,
) -> std::result::Result<(Subscription, Option<Response>), CallFailure> {
    if start.encoded_len() + REQUEST_OVERHEAD_BYTES > MESSAGE_BYTES_MAX {
        // An oversized message would end the stream of all other watches.
        let why = format!("exceeds the message limit of {MESSAGE_BYTES_MAX} bytes");
        return Err(ServiceError::invalid("request", why).into());
    }
    let mut authorizer = core.pool.authorizer(deadline);
    loop {
        let link = core.pool.get(address).link(deadline).await?;
        let checked = {
            let core = Arc::clone(core);
            let address = Arc::clone(address);
            // Other watches may wait for this check, with later deadlines.
            async move { core.member(&address, deadline.max(Instant::now() + core.timeouts.attempt)).await }
        };
        let target = WatchTarget { pool: &core.pool, address, link: &link, is_shared };
        let subscription = core.watch_streams.subscribe(target, start.clone(), checked);
        let refusal = match timeout_at(deadline, subscription.receive()).await.map_err(|_| late())? {
            Ok(Some(Response::Ended(failure))) => Explained::from_failure(failure),
            Ok(first) => return Ok((subscription, first)),
            Err(CallFailure::Service(refusal)) => refusal,
            Err(lost @ CallFailure::Connection(_)) => return Err(lost),
        };
        if refusal.error.code() != Code::Unauthenticated {
            return Err(refusal.into());
        }
        authorizer.used(subscription.token());
        authorizer.recover(refusal.into()).await.map_err(|status| Explained::from_status(&status))?;
    }
}

/// Returns an error unless the watch can be retried.
fn fail(received: Explained) -> Result<()> {
    if received.error.retry().helps() {
        return Ok(());
    }
    Err(Error::from_call(CallFailure::Service(received), Outcome::NotApplied, 1))
}

fn event(change: pb::KeyChange) -> Option<Event> {
    let entry = Entry::from(change.entry?);
    Some(if change.deleted { Event::Deleted { key: entry.key, version: entry.version } } else { Event::Put(entry) })
}

/// The changes of the watched keys, one commit at a time. If its node fails, the stream resumes at another node,
/// however long that takes.
///
/// A client's watches share one gRPC stream per node. An unread watch buffers about 4 MiB of changes, and delays no
/// other watch. When it is read again, it resumes at its position.
///
/// The stream fails if its position was compacted meanwhile: see [`Error::is_position_collected`]. It fails with
/// `CLUSTER_MISMATCH` if the cluster was replaced, or with [`Error::Connection`] if the new cluster has another CA.
/// Then connect a new client, start a new watch, and read the keys again.
pub struct WatchStream {
    commits: BoxStream<'static, Result<Commit>>,
    positions: Arc<Mutex<Positions>>,
    broken: DisconnectedSince,
}

impl WatchStream {
    /// Returns the position after the last delivered commit, from which another watch of the same keys can resume.
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        WatchPosition(self.positions.lock().clone())
    }

    pub(crate) fn broken(&self) -> DisconnectedSince {
        self.broken.clone()
    }
}

impl Stream for WatchStream {
    type Item = Result<Commit>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.commits.as_mut().poll_next(cx)
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("positions", &self.positions).finish_non_exhaustive()
    }
}
