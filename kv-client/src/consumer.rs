//! Consumer groups: named groups of programs that share a change stream and store their progress in the cluster.
//!
//! A group's state is ordinary keys, so any node serves it and it outlives its members. The watched keys are divided by
//! hash slot into parts, like Kafka's partitions, which keeps the changes of each key in order. Each member reads some
//! of the parts, and stores a part's position when the application acknowledges a delivery.
//!
//! Invariants:
//! - a change is redelivered until it is acknowledged, and never afterwards;
//! - a member that has lost a part cannot acknowledge its changes;
//! - a member writes no position of a group whose definition differs from the one that it joined.
//!
//! Not here: the change stream (`requests::watch`) and the locks that assign parts (`lock`).

pub(crate) mod stored;
mod backlog;
mod state;
mod part;
mod member;
mod ready;
mod delivery;
pub(crate) mod redelivery;
mod checkpoint;
mod keys;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

pub use self::backlog::{ConsumerBacklog, ConsumerCheckpoints};
pub use self::delivery::Delivery;
use self::keys::{Definition, Keys};
use self::member::{Member, PartAssignment, watch_part};
use self::part::Part;
use self::ready::DeliveryQueue;
pub(crate) use self::state::list;
pub use self::state::{ConsumerListing, ConsumerPart, ConsumerState};
use crate::data::Data;
use crate::error::{Error, Result};
use crate::requests::{Batch, Get, WatchPosition};
use crate::scope::Scope;

/// The default number of parts.
const PARTS: u16 = 8;

/// The maximum number of parts. Each part costs a watch and a lock.
const PARTS_MAX: u16 = 256;

/// The default time after which an unresponsive member loses its parts.
const LEASE: Duration = Duration::from_secs(10);

/// The default number of changes in a delivery.
const FULL_AT: usize = 100;

/// Joins a consumer group, and creates the group if it does not exist.
///
/// A group keeps its changes for the keyspace's retention. A keyspace that has never had one gets an hour with
/// its first group.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let mails = client.consumer("mails").prefix("order/").await?;
/// loop {
///     let mut delivery = mails.next().await?;
///     let mut batch = client.batch();
///     for event in delivery.events() {
///         let order = String::from_utf8_lossy(event.key());
///         batch = batch.put(format!("mail/{order}"), if event.value().is_some() { "changed" } else { "cancelled" });
///     }
///     // The batch and the acknowledgement commit atomically: one mail per change.
///     delivery.acknowledge_with(batch).await?;
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a consumer is joined when this is awaited"]
pub struct ConsumerRequest {
    scope: Arc<Scope>,
    name: String,
    prefix: Option<Bytes>,
    parts: u16,
    after: Option<WatchPosition>,
    owner: String,
    lease: Duration,
    full_at: usize,
}

impl ConsumerRequest {
    pub(crate) fn new(scope: &Arc<Scope>, name: impl Into<String>) -> Self {
        Self {
            scope: scope.clone(),
            name: name.into(),
            prefix: None,
            parts: PARTS,
            after: None,
            owner: format!("process {}", std::process::id()),
            lease: LEASE,
            full_at: FULL_AT,
        }
    }

    /// Sets the key prefix to consume. Joining fails if the group exists with another prefix. By default an existing
    /// group keeps its prefix, and a new group consumes all keys except the state of consumer groups.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.prefix = Some(prefix.into().0);
        self
    }

    /// Sets the number of parts of a new group, which bounds its active members: 1 to 256. Default 8.
    pub fn parts(mut self, parts: u16) -> Self {
        self.parts = parts;
        self
    }

    /// Starts a new or [reset](Self::reset) group after the position of a watch of the same keys, instead of now.
    pub fn after(mut self, position: WatchPosition) -> Self {
        self.after = Some(position);
        self
    }

    /// Sets the member's display name.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// Sets the time after which an unresponsive member loses its parts. Default 10 s, at least 1 s.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Sets the target number of changes per delivery. Default 100. The changes of one request are never divided, so 1
    /// delivers each request separately.
    pub fn full_at(mut self, changes: usize) -> Self {
        self.full_at = changes;
        self
    }

    async fn run(self) -> Result<Consumer> {
        let keys = Keys::new(&self.name)?;
        let definition = self.define(&keys).await?;
        let left = CancellationToken::new();
        let member = Arc::new(Member {
            scope: self.scope,
            name: self.name,
            keys,
            definition,
            owner: self.owner,
            lease: self.lease,
            full_at: self.full_at,
            ready: DeliveryQueue::default(),
            staleness: Notify::new(),
            left: left.clone(),
        });
        let membership = member.join().await?;
        let tasks = TaskTracker::new();
        let pool = &member.scope.core.pool;
        let (share, own) = watch::channel(PartAssignment::default());
        pool.spawn(tasks.track_future(member.clone().stay(membership, share)));
        for part in 0..member.definition.parts {
            pool.spawn(tasks.track_future(Part::new(&member, part, own.clone()).run()));
        }
        Ok(Consumer { member, tasks, _leaving: left.drop_guard() })
    }

    /// Reads the group's definition, or creates it if it does not exist.
    async fn define(&self, keys: &Keys) -> Result<Definition> {
        loop {
            if let Some(known) = self.defined(keys).await? {
                return match &self.prefix {
                    Some(asked) if *asked != known.prefix => {
                        let known = keys::described(&known.prefix);
                        let asked = keys::described(asked);
                        Err(Error::usage(format!("consumer {:?} watches {known}, not {asked}", self.name)))
                    }
                    Some(_) | None => Ok(known),
                };
            }
            if !(1..=PARTS_MAX).contains(&self.parts) {
                return Err(Error::usage(format!("a consumer must have 1 to {PARTS_MAX} parts, not {}", self.parts)));
            }
            let new = Definition::new(self.prefix.clone().unwrap_or_default(), self.parts);
            let batch = Batch::new(&self.scope).require_absent(keys.definition()).put(keys.definition(), &new.value);
            if self.begin(keys, &new, batch).await?.await?.applied() {
                return Ok(new);
            }
        }
    }

    /// Reads the group's definition, if the group exists.
    async fn defined(&self, keys: &Keys) -> Result<Option<Definition>> {
        let Some(entry) = Get::new(&self.scope, keys.definition().into()).await? else { return Ok(None) };
        let read = Definition::read(&entry.value);
        read.map(Some)
            .ok_or_else(|| Error::usage(format!("key {} is not a valid consumer definition", keys.definition())))
    }

    /// Adds the initial position of each part to a batch.
    async fn begin(&self, keys: &Keys, definition: &Definition, batch: Batch) -> Result<Batch> {
        let positions = self.positions(definition, self.after.as_ref()).await?;
        Ok((0..).zip(positions).fold(batch, |batch, (part, position)| batch.put(keys.part(part), position.to_bytes())))
    }

    /// Returns the start position of each part: at `after`, or at the current time.
    async fn positions(&self, definition: &Definition, after: Option<&WatchPosition>) -> Result<Vec<WatchPosition>> {
        let position = |part| async move {
            let watch = watch_part(&self.scope, definition, part)?.keys_only();
            let watch = if let Some(after) = after { watch.after(after.clone()) } else { watch };
            Ok(watch.await?.position())
        };
        try_join_all((0..definition.parts).map(position)).await
    }
}

impl IntoFuture for ConsumerRequest {
    type Output = Result<Consumer>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A member of a consumer group. Dropping it leaves the group.
pub struct Consumer {
    member: Arc<Member>,
    tasks: TaskTracker,
    _leaving: DropGuard,
}

impl Consumer {
    /// Waits for changes in one of this member's parts. Concurrent callers receive different parts.
    ///
    /// # Errors
    /// If a part cannot be read. Other parts continue, and so does this part once the cause is gone. If its position
    /// was compacted ([`Error::is_position_collected`]), [reset](ConsumerRequest::reset) the group. If the group was
    /// deleted, or created again with another definition, the error is `NOT_FOUND` or `REFUSED`, once per second.
    pub async fn next(&self) -> Result<Delivery> {
        self.member.ready.take().await
    }

    /// Leaves the group and waits until the member's parts are released; dropping does so without waiting.
    /// Unacknowledged changes go to other members.
    pub async fn leave(self) {
        self.member.left.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("name", &self.member.name).finish_non_exhaustive()
    }
}
