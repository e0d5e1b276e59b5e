//! Consumers: programs that are told of changes, share them among each other, and remember by name how far they have come.
//!
//! A consumer is made of ordinary keys, so any node serves it, and it outlives its members. What it follows is divided into parts by the hash slots of the keys,
//! so that all changes of a key come one after the other. Each member reads some of the parts, and writes the position of a part when its program
//! acknowledges what it was given.
//!
//! Invariants:
//! - each change comes until it is acknowledged, and never after that;
//! - whoever lost a part acknowledges nothing of it any more.
//!
//! Not here: how changes come (requests, watch); whose turn it is (lock).

mod state;
mod part;
mod member;
mod ready;
mod delivery;
mod place;
mod keys;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

pub use self::delivery::Delivery;
use self::keys::{Definition, Keys};
use self::member::{Member, Share, watch_part};
use self::part::Part;
use self::ready::Ready;
pub(crate) use self::state::list;
pub use self::state::{ConsumerListing, ConsumerPart, ConsumerState};
use crate::data::Data;
use crate::error::{Error, Result};
use crate::requests::{Batch, Get, WatchPosition};
use crate::scope::Scope;

/// As many members share a new consumer, unless it says otherwise.
const PARTS: u16 = 8;

/// Each costs a watch and a lock.
const PARTS_MAX: u16 = 256;

/// A member that the cluster did not hear of for so long is gone, unless it says otherwise.
const LEASE: Duration = Duration::from_secs(10);

/// Changes of a delivery, unless it says otherwise.
const FULL_AT: usize = 100;

/// Joins a consumer, which is created if there is none of that name.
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
///     // Both or none, whatever happens: there is one mail for each change.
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

    /// Follows keys that begin so; without it what the consumer follows already, or if it is new all keys but those of consumers. A consumer that follows
    /// others is not joined.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.prefix = Some(prefix.into().0);
        self
    }

    /// If the consumer is new: how many members can share its keys, from 1 to 256. Default 8.
    pub fn parts(mut self, parts: u16) -> Self {
        self.parts = parts;
        self
    }

    /// If the consumer is new, or [reset](Self::reset): begins where a watch of the same keys had come to, and not now.
    pub fn after(mut self, position: WatchPosition) -> Self {
        self.after = Some(position);
        self
    }

    /// Who the member is, for people who look.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// After so long without a sign of life its parts go to other members; at least a second. Default 10 s.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// How many changes make a delivery full. It has more if one request made them; 1 gives each request's by themselves. Default 100.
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
            ready: Ready::default(),
            left: left.clone(),
        });
        let place = member.join().await?;
        let (tasks, pool) = (TaskTracker::new(), &member.scope.core.pool);
        let (share, own) = watch::channel(Share::default());
        pool.spawn(tasks.track_future(member.clone().stay(place, share)));
        for part in 0..member.definition.parts {
            pool.spawn(tasks.track_future(Part::new(&member, part, own.clone()).run()));
        }
        Ok(Consumer { member, tasks, _leaving: left.drop_guard() })
    }

    /// What the consumer follows, which is written by the first who asks.
    async fn define(&self, keys: &Keys) -> Result<Definition> {
        loop {
            if let Some(known) = self.defined(keys).await? {
                return match &self.prefix {
                    Some(asked) if *asked != known.prefix => {
                        let (known, asked) = (keys::described(&known.prefix), keys::described(asked));
                        Err(Error::usage(format!("consumer {:?} follows {known}, not {asked}", self.name)))
                    }
                    Some(_) | None => Ok(known),
                };
            }
            if !(1..=PARTS_MAX).contains(&self.parts) {
                return Err(Error::usage(format!("a consumer has 1 to {PARTS_MAX} parts, not {}", self.parts)));
            }
            let new = Definition { prefix: self.prefix.clone().unwrap_or_default(), parts: self.parts };
            let batch =
                Batch::new(&self.scope).require_absent(keys.definition()).put(keys.definition(), new.to_value());
            if self.begin(keys, &new, batch).await?.await?.applied() {
                return Ok(new);
            }
        }
    }

    /// None if there is no such consumer.
    async fn defined(&self, keys: &Keys) -> Result<Option<Definition>> {
        let Some(entry) = Get::new(&self.scope, keys.definition().into()).await? else { return Ok(None) };
        let read = Definition::read(&entry.value);
        read.map(Some).ok_or_else(|| Error::usage(format!("key {} defines no consumer", keys.definition())))
    }

    /// Adds to a batch where each part begins.
    async fn begin(&self, keys: &Keys, definition: &Definition, batch: Batch) -> Result<Batch> {
        let positions = self.positions(definition, self.after.as_ref()).await?;
        Ok((0..).zip(positions).fold(batch, |batch, (part, position)| batch.put(keys.part(part), position.to_bytes())))
    }

    /// Of each part the position from which on it can be read: after this one, or now.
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

/// A member of a consumer, until it leaves, or is dropped.
pub struct Consumer {
    member: Arc<Member>,
    tasks: TaskTracker,
    _leaving: DropGuard,
}

impl Consumer {
    /// Waits for changes in a part that this member reads. Several tasks may wait at once: each is given another part's.
    ///
    /// # Errors
    /// If a part cannot be read. Others go on, and so does this one if it is asked again and what was wrong has passed. If changes are not known any more
    /// ([`Error::is_position_collected`]), the consumer has to be [reset](ConsumerRequest::reset).
    pub async fn next(&self) -> Result<Delivery> {
        self.member.ready.take().await
    }

    /// Gives its parts to other members at once; so does dropping it, without waiting for that. What was not acknowledged comes to them.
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
