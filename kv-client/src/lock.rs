//! Fair distributed locks with fencing tokens: exclusive locks, shared locks and semaphores.
//!
//! A lock is a FIFO queue of claims, each a leased key ([`claims`]). If the holder stops renewing its claim, the
//! cluster deletes the claim and the next client gets the lock. A holder that was only paused may not know this yet, so
//! protected writes use [`Lock::guard`], which makes them fail.
//!
//! Invariants: a guarded write is never applied after its claim has ended.
//!
//! Not here: deciding which claims hold the lock (`claims`).

pub(crate) mod stored;
mod claims;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::LOCK_PREFIX;
use kv_proto::timestamp::Timestamp;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

pub(crate) use self::claims::read as read_claims;
pub use self::claims::{LockClaim, LockMode};
use crate::error::{Error, Result};
use crate::lease::{KeepAlive, Validity};
use crate::requests::{Batch, BatchResult, Commit, Delete, Event, Scan, Transaction, Watch, leased};
use crate::scope::Scope;

/// The default TTL of a claim.
const TTL: Duration = Duration::from_secs(10);

/// The kind of object in the `NOT_FOUND` error of a waiter whose claim has expired.
pub(crate) const CLAIM: &str = "claim";

/// The pause before a waiter reads the queue again after a transient error.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Acquires a lock when awaited. Dropping the future withdraws the claim in the background.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let lock = client.lock("report").await?;
/// let written = lock.guard(client.batch()).put("report", "all is well").await?;
/// assert!(written.applied(), "false if the lock was lost meanwhile");
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a lock is claimed when this is awaited"]
pub struct LockRequest {
    scope: Arc<Scope>,
    name: String,
    /// The lock's base key, which every claim also writes.
    common: String,
    mode: LockMode,
    owner: String,
    ttl: Duration,
}

impl LockRequest {
    pub(crate) fn new(scope: &Arc<Scope>, name: impl Into<String>) -> Self {
        let name = name.into();
        // The braces put all claims of a lock into one shard of a hash keyspace.
        let common = format!("{LOCK_PREFIX}{name}}}");
        Self::below(scope, name, common)
    }

    /// Returns a request for an internal lock, whose claims are stored under the base key `common`.
    pub(crate) fn below(scope: &Arc<Scope>, name: String, common: String) -> Self {
        let owner = format!("process {}", std::process::id());
        Self { scope: scope.clone(), name, common, mode: LockMode::Exclusive, owner, ttl: TTL }
    }

    /// Acquires the lock in shared mode, together with other shared holders.
    pub fn shared(mut self) -> Self {
        self.mode = LockMode::Shared;
        self
    }

    /// Acquires the lock as a semaphore with at most this many holders.
    pub fn among(mut self, most: u32) -> Self {
        self.mode = LockMode::Among(most.max(1));
        self
    }

    /// Sets the holder's display name. In a leader election this is the candidate.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// Sets how long an unresponsive holder keeps the lock. Default 10 s, at least 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl.max(Duration::from_secs(1));
        self
    }

    /// Waits at most this long for the lock, and returns `None` if others still hold it. Claiming and the first read of
    /// the queue always complete, so a zero duration is a try-lock.
    ///
    /// # Errors
    /// If a request to the cluster fails.
    pub async fn within(self, most: Duration) -> Result<Option<Lock>> {
        self.unless(sleep(most)).await
    }

    /// Waits for the lock until `given_up` completes, and returns `None` if others still hold it.
    pub(crate) async fn unless(self, given_up: impl Future<Output = ()>) -> Result<Option<Lock>> {
        let claim = Arc::new(self).claim().await?;
        if !claim.await_turn(given_up).await? {
            claim.give_up().await?;
            return Ok(None);
        }
        Ok(Some(Lock { claim }))
    }

    /// Lists the lock's holders and waiters in queue order.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn claims(&self) -> Result<Vec<LockClaim>> {
        Ok(read_claims(&self.scan().await?))
    }

    async fn run(self) -> Result<Lock> {
        let claim = Arc::new(self).claim().await?;
        claim.await_turn(std::future::pending()).await?;
        Ok(Lock { claim })
    }

    /// Returns the key prefix of the claims.
    pub(crate) fn prefix(&self) -> String {
        format!("{}:", self.common)
    }

    async fn scan(&self) -> Result<Vec<crate::Entry>> {
        Scan::new(&self.scope).prefix(self.prefix()).stream().try_collect().await
    }

    /// Appends a claim to the queue and starts renewing it.
    async fn claim(self: Arc<Self>) -> Result<Claim> {
        if self.name.is_empty() {
            return Err(Error::foreseen(ServiceError::invalid("name", "is empty")));
        }
        let key = Bytes::from(format!("{}{:016x}", self.prefix(), rand::random::<u64>()));
        let begun = Instant::now();
        // Every claim writes the base key, so a later claim has a higher version even if the claims span shards.
        let batch = Batch::new(&self.scope).put_for(&self.common, "", self.ttl);
        let batch = batch.put_until(&key, self.mode.describe(&self.owner), leased(self.ttl));
        let pending = PendingClaim {
            scope: Arc::clone(&self.scope),
            key: key.clone(),
            write: Some(Box::pin(batch.into_future())),
        };
        let token = match pending.finish().await? {
            BatchResult::Applied { version, .. } => version,
            BatchResult::Refused { .. } => return Err(Error::usage("a batch without conditions was refused")),
        };
        let keep_alive = KeepAlive::new(&self.scope, key.clone(), self.ttl, begun);
        Ok(Claim { lock: self, key, token, keep_alive, ended: false })
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// The write that creates a claim. If the caller does not learn that it was applied, the claim is withdrawn.
struct PendingClaim {
    scope: Arc<Scope>,
    key: Bytes,
    /// None once the caller has the result.
    write: Option<BoxFuture<'static, Result<BatchResult>>>,
}

impl PendingClaim {
    async fn finish(mut self) -> Result<BatchResult> {
        let written = self.write.as_mut().expect("only this method and drop take the write").await;
        self.write = None;
        if written.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown) {
            self.scope.core.pool.spawn_release(withdraw(&self.scope, &self.key));
        }
        written
    }
}

impl Drop for PendingClaim {
    fn drop(&mut self) {
        let Some(write) = self.write.take().filter(|_| Handle::try_current().is_ok()) else { return };
        let withdrawal = withdraw(&self.scope, &self.key);
        self.scope.core.pool.spawn_release(async move {
            // A deletion that did not wait for the write could overtake it.
            if !write.await.is_err_and(|error| error.outcome() == Outcome::NotApplied) {
                withdrawal.await;
            }
        });
    }
}

/// Deletes a claim. If that fails, the claim expires.
fn withdraw(scope: &Arc<Scope>, key: &Bytes) -> impl Future<Output = ()> + use<> {
    let delete = Delete::new(scope, key.into());
    async move { drop(delete.await) }
}

/// This client's entry in the queue of a lock.
#[derive(Debug)]
struct Claim {
    lock: Arc<LockRequest>,
    key: Bytes,
    token: Timestamp,
    keep_alive: KeepAlive,
    ended: bool,
}

impl Claim {
    /// Returns whether the lock was acquired before `given_up` completed. A free lock is always acquired, without a
    /// watch.
    async fn await_turn(&self, given_up: impl Future<Output = ()>) -> Result<bool> {
        let first = self.holds().await;
        if first == Ok(true) {
            return Ok(true);
        }
        tokio::select! {
            biased;
            turn = self.follow() => turn.map(|()| true),
            // Report the lock as taken only after a successful read of the queue.
            () = given_up => if first.is_ok() { first } else { self.holds().await },
        }
    }

    /// Waits until the lock is held. The claim keeps its position during an outage.
    async fn follow(&self) -> Result<()> {
        loop {
            match self.turn().await {
                Err(error) if error.is_transient() => sleep(RETRY_BACKOFF).await,
                ended => return ended,
            }
        }
    }

    /// Waits until the lock is held or a request fails.
    async fn turn(&self) -> Result<()> {
        loop {
            // Watch before reading, so that no change is missed.
            let mut changes = Watch::new(&self.lock.scope).prefix(self.lock.prefix()).keys_only().await?;
            loop {
                if self.holds().await? {
                    return Ok(());
                }
                // Only the deletion of another claim can pass the lock on.
                let ends = |commit: &Commit| commit.events.iter().any(|event| matches!(event, Event::Deleted { .. }));
                let next = loop {
                    match changes.try_next().await {
                        Ok(Some(commit)) if !ends(&commit) => {}
                        next => break next,
                    }
                };
                match next {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) if error.is_position_collected() => break,
                    Err(error) => return Err(error),
                }
            }
        }
    }

    async fn holds(&self) -> Result<bool> {
        let claims = self.lock.claims().await?;
        claims.iter().find(|claim| claim.key == self.key).map(|own| own.holds).ok_or_else(|| {
            Error::foreseen(ServiceError::NotFound {
                what: CLAIM.to_owned(),
                name: format!("of lock {:?}, which expired while it waited", self.lock.name),
            })
        })
    }

    async fn give_up(mut self) -> Result<()> {
        let deleted = Delete::new(&self.lock.scope, (&self.key).into()).await;
        self.ended = true;
        deleted.map(drop)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // Withdraw early if there is a runtime to send the request. Otherwise the claim expires.
        if !self.ended && Handle::try_current().is_ok() {
            self.lock.scope.core.pool.spawn_release(withdraw(&self.lock.scope, &self.key));
        }
    }
}

/// A held lock. It ends when it is released or dropped, or expires because renewals did not arrive in time.
#[derive(Debug)]
pub struct Lock {
    claim: Claim,
}

impl Lock {
    /// Returns the fencing token. Later holders have higher tokens, so an external system can reject a stale holder by
    /// refusing tokens below the highest that it has seen.
    #[must_use]
    pub fn token(&self) -> Timestamp {
        self.claim.token
    }

    /// Adds the condition that this lock is still held to a batch, whose keys may be in any shards. The cluster checks
    /// it at commit.
    pub fn guard(&self, batch: Batch) -> Batch {
        batch.require_version(&self.claim.key, self.claim.token)
    }

    /// Makes a transaction in the lock's keyspace fail with `REFUSED` unless this lock is still held at its commit.
    pub fn guard_transaction(&self, transaction: &Transaction) {
        transaction.require_version(&self.claim.key, self.claim.token);
    }

    /// Returns whether the lock is certainly held now. It may expire right afterwards; see [`Lock::guard`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.claim.keep_alive.lasts()
    }

    /// Waits until the lock is lost or may have expired.
    pub async fn lost(&self) {
        self.claim.keep_alive.lost().await;
    }

    /// Why the last renewal failed; None if the cluster answered it.
    #[must_use]
    pub fn renewal_error(&self) -> Option<Error> {
        self.claim.keep_alive.renewal_error()
    }

    /// Follows the time until which no other client can get the lock.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.claim.keep_alive.validity()
    }

    /// Releases the lock to the next waiter.
    ///
    /// # Errors
    /// If the request fails. The lock then expires after its TTL.
    pub async fn release(self) -> Result<()> {
        self.claim.give_up().await
    }
}
