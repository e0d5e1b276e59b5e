//! Leases, as in etcd: attached keys exist only while their owner keeps renewing the lease.
//!
//! A lease is itself a key, [`LeaseId::key`]. If it is not renewed within its TTL, the cluster deletes it, and soon
//! afterwards the attached keys. Time during which the cluster is unavailable does not count.
//!
//! Invariants: the client stops considering a lease alive no later than the cluster could expire it.
//!
//! Not here: expiry on the server (kv-raft's `replica`).

pub(crate) mod stored;

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{LEASE_PREFIX, LeaseId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::data::{Entry, TimeToLive};
use crate::error::{Error, Result};
use crate::requests::{Batch, BatchResult, Delete, Expire, GetTimeToLive, Scan, Transaction, leased};
use crate::scope::Scope;

/// The number of renewals per TTL.
const RENEWALS: u32 = 3;

/// The timeout of a renewal, as a share of the TTL. A lease can outlast writes that take up to half of its TTL, and a
/// renewal that fails does so before the lease lapses.
const RENEWAL_TIMEOUT_SHARE: f64 = 0.6;

/// The number of concurrent TTL reads when leases are listed.
const TTL_READS_MAX: usize = 32;

/// Follows the time until which the cluster cannot give a lock to another client. Each renewal extends it.
///
/// Work that a fencing token cannot guard has to end before that time.
#[derive(Clone, Debug)]
pub struct Validity(watch::Receiver<Option<Instant>>);

impl Validity {
    /// The earliest time at which the lock can expire; None if it is known to be lost or released.
    #[must_use]
    pub fn until(&self) -> Option<std::time::Instant> {
        let is_renewed = self.0.has_changed().is_ok();
        self.0.borrow().filter(|_| is_renewed).map(Instant::into_std)
    }

    /// Waits for the next renewal, or until the lock is known to be lost or released. From then on it returns at once.
    pub async fn changed(&mut self) {
        // An error means that the renewals have ended, which `until` reports.
        let _ = self.0.changed().await;
    }
}

/// Renews a leased key in the background, until dropped or until the cluster reports the key gone.
#[derive(Debug)]
pub(crate) struct KeepAlive {
    /// The earliest time at which the key can expire, or `None` once it is gone.
    until: watch::Receiver<Option<Instant>>,
    /// Why the last renewal failed, if it did.
    error: Arc<Mutex<Option<Error>>>,
    _renewing: DropGuard,
}

impl KeepAlive {
    /// Starts renewing a key. `sent` is the time at which the request that created the key was sent.
    pub(crate) fn new(scope: &Arc<Scope>, key: Bytes, ttl: Duration, sent: Instant) -> Self {
        let lasts = watch::Sender::new(Some(sent + ttl));
        let stop = CancellationToken::new();
        let until = lasts.subscribe();
        let stopped = stop.clone();
        let own = Arc::clone(scope);
        let error = Arc::new(Mutex::new(None));
        let last_error = Arc::clone(&error);
        scope.core.pool.spawn(async move {
            stopped.run_until_cancelled(keep(&own, &key, ttl, sent, &lasts, &last_error)).await;
        });
        Self { until, error, _renewing: stop.drop_guard() }
    }

    pub(crate) fn renewal_error(&self) -> Option<Error> {
        self.error.lock().clone()
    }

    /// Returns whether the last successful renewal is still valid.
    pub(crate) fn lasts(&self) -> bool {
        self.until.borrow().is_some_and(|until| Instant::now() < until)
    }

    pub(crate) fn validity(&self) -> Validity {
        Validity(self.until.clone())
    }

    /// Waits until the cluster reports the key gone.
    pub(crate) async fn gone(&self) {
        let mut until = self.until.clone();
        // The sender lives as long as `self`.
        let _ = until.wait_for(Option::is_none).await;
    }

    /// Waits until the key is gone or may have expired.
    pub(crate) async fn lost(&self) {
        let mut until = self.until.clone();
        loop {
            let Some(lasts) = *until.borrow_and_update() else { return };
            tokio::select! {
                changed = until.changed() => if changed.is_err() { return },
                () = sleep_until(lasts) => return,
            }
        }
    }
}

/// The renewal loop. Validity counts from when the last successful renewal was sent. Renewals continue after that
/// lapses, because the cluster does not count its own downtime.
async fn keep(
    scope: &Arc<Scope>,
    key: &Bytes,
    ttl: Duration,
    created: Instant,
    lasts: &watch::Sender<Option<Instant>>,
    error: &Mutex<Option<Error>>,
) {
    let mut next = created + ttl / RENEWALS;
    loop {
        sleep_until(next).await;
        let sent = Instant::now();
        next = sent + ttl / RENEWALS;
        let renewed =
            Expire::new(scope, key.into(), Some(leased(ttl))).timeout(ttl.mul_f64(RENEWAL_TIMEOUT_SHARE)).await;
        *error.lock() = renewed.as_ref().err().cloned();
        match renewed {
            Ok(true) => drop(lasts.send_replace(Some(sent + ttl))),
            Ok(false) => {
                lasts.send_replace(None);
                return;
            }
            Err(_) => {
                let has_lapsed = lasts.borrow().is_some_and(|until| until <= Instant::now());
                if has_lapsed && is_orphaned(scope, Instant::now() + ttl / RENEWALS).await {
                    lasts.send_replace(None);
                    return;
                }
            }
        }
    }
}

/// Whether no node will ever report the lease's end, because its keyspace or its cluster is gone, or the client has no
/// valid token.
async fn is_orphaned(scope: &Scope, deadline: Instant) -> bool {
    // A renewal names its shard, so it only times out. A request for routes reports the cause.
    let Err(error) = scope.routes.refresh(deadline).await else { return false };
    matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. } | ServiceError::Unauthenticated { .. }))
        || scope.core.is_replaced(&scope.routes.addresses())
}

/// Grants a lease when awaited. The client renews it until it is revoked or dropped.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use std::time::Duration;
///
/// let lease = client.lease(Duration::from_secs(10)).await?;
/// client.put("service/mail/7", "10.0.0.7:25").lease(&lease).await?;
/// // The key is deleted about 10 s after this process stops renewing.
/// lease.lost().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a lease begins when this is awaited"]
pub struct LeaseRequest {
    scope: Arc<Scope>,
    owner: String,
    ttl: Duration,
}

impl LeaseRequest {
    pub(crate) fn new(scope: &Arc<Scope>, ttl: Duration) -> Self {
        let owner = format!("process {}", std::process::id());
        let ttl = ttl.max(Duration::from_secs(1));
        Self { scope: scope.clone(), owner, ttl }
    }

    /// Sets the owner's display name.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// Grants the lease without renewing it in the background. The caller must renew it.
    ///
    /// # Errors
    /// If the request to the cluster fails.
    pub async fn grant(&self) -> Result<LeaseId> {
        // The etcd API has signed ids, and etcdctl would take a negative one for a flag.
        let id = LeaseId(rand::random_range(1..=i64::MAX).cast_unsigned());
        let written = describe(self.ttl, &self.owner);
        let batch = Batch::new(&self.scope).require_absent(id.key()).put_until(id.key(), written, leased(self.ttl));
        match batch.await? {
            BatchResult::Applied { .. } => Ok(id),
            BatchResult::Refused { .. } => {
                Err(Error::foreseen(ServiceError::invalid("lease_id", "is already in use: retry with another id")))
            }
        }
    }

    async fn run(self) -> Result<Lease> {
        let sent = Instant::now();
        let id = self.grant().await?;
        let keep_alive = KeepAlive::new(&self.scope, id.key(), self.ttl, sent);
        Ok(Lease { id, scope: self.scope, keep_alive, ended: false })
    }
}

impl IntoFuture for LeaseRequest {
    type Output = Result<Lease>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A lease that is renewed until it is revoked or dropped, or expires because renewals did not arrive in time.
#[derive(Debug)]
pub struct Lease {
    id: LeaseId,
    scope: Arc<Scope>,
    keep_alive: KeepAlive,
    ended: bool,
}

impl Lease {
    /// Returns the id by which keys and other processes refer to the lease.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Adds the condition that the lease still exists to a batch. The cluster checks it at commit.
    pub fn guard(&self, batch: Batch) -> Batch {
        batch.require_exists(self.id.key())
    }

    /// Makes a transaction in the lease's keyspace fail with `REFUSED` unless this lease is still alive at its commit.
    pub fn guard_transaction(&self, transaction: &Transaction) {
        transaction.require_exists(self.id.key());
    }

    /// Returns whether the lease is certainly alive now. It may expire right afterwards; see [`Lease::guard`].
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.keep_alive.lasts()
    }

    /// Waits until it is over, its keyspace or cluster is gone, or its TTL has passed without a valid token. This does
    /// not return while the cluster is unreachable: see [`Lease::is_alive`].
    pub async fn lost(&self) {
        self.keep_alive.gone().await;
    }

    /// Why the last renewal failed; None if the cluster answered it.
    #[must_use]
    pub fn renewal_error(&self) -> Option<Error> {
        self.keep_alive.renewal_error()
    }

    /// Revokes the lease. Its keys are deleted within about a second.
    ///
    /// # Errors
    /// If the request fails. The lease then expires after its TTL.
    pub async fn revoke(mut self) -> Result<()> {
        self.ended = true;
        revoke(&self.scope, self.id).await.map(drop)
    }
}

impl From<&Lease> for LeaseId {
    fn from(lease: &Lease) -> Self {
        lease.id
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Revoke early if there is a runtime to send the request. Otherwise the lease expires.
        if !self.ended && Handle::try_current().is_ok() {
            let scope = Arc::clone(&self.scope);
            let id = self.id;
            self.scope.core.pool.spawn_release(async move { drop(revoke(&scope, id).await) });
        }
    }
}

/// A lease in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseInfo {
    /// The lease's id.
    pub id: LeaseId,
    /// The owner's display name.
    pub owner: String,
    /// The TTL that each renewal restores.
    pub ttl: Duration,
    /// The remaining TTL.
    pub left: Duration,
}

/// Lists the leases of a keyspace, ordered by id.
pub(crate) async fn list(scope: &Arc<Scope>) -> Result<Vec<LeaseInfo>> {
    let entries: Vec<Entry> = Scan::new(scope).prefix(LEASE_PREFIX).stream().try_collect().await?;
    let infos = stream::iter(entries.into_iter().map(|entry| async move {
        let Some(id) = LeaseId::of_key(&entry.key) else { return Ok(None) };
        let (ttl, owner) = read(&entry.value);
        Ok(match GetTimeToLive::new(scope, (&entry.key).into()).await? {
            Some(TimeToLive::Left(left)) => Some(LeaseInfo { id, owner, ttl, left }),
            // The lease has just ended, or this is an ordinary key with the same prefix.
            Some(TimeToLive::Forever) | None => None,
        })
    }));
    infos.buffered(TTL_READS_MAX).try_filter_map(|info| async move { Ok(info) }).try_collect().await
}

/// Renews a lease for its original TTL. Returns that TTL, or `None` if the lease does not exist.
pub(crate) async fn renew(scope: &Arc<Scope>, id: LeaseId) -> Result<Option<Duration>> {
    let Some(entry) = crate::requests::Get::new(scope, id.key().into()).await? else { return Ok(None) };
    let (ttl, _) = read(&entry.value);
    let renewed = Expire::new(scope, id.key().into(), Some(leased(ttl))).await?;
    Ok(renewed.then_some(ttl))
}

/// Revokes a lease, and returns whether it existed.
pub(crate) async fn revoke(scope: &Arc<Scope>, id: LeaseId) -> Result<bool> {
    Ok(Delete::new(scope, id.key().into()).await?.existed)
}

/// Encodes the value of a lease's key.
fn describe(ttl: Duration, owner: &str) -> String {
    format!("{} {owner}", ttl.as_millis())
}

/// Decodes the value of a lease's key. A malformed TTL counts as one second.
fn read(value: &[u8]) -> (Duration, String) {
    let text = String::from_utf8_lossy(value);
    let (ttl, owner) = text.split_once(' ').unwrap_or((&text, ""));
    (Duration::from_millis(ttl.parse().unwrap_or(1000)), owner.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_value_records_its_holder_and_ttl() {
        let written = describe(Duration::from_secs(10), "node 7, rack b");
        assert_eq!(read(written.as_bytes()), (Duration::from_secs(10), "node 7, rack b".to_owned()));
        assert_eq!(read(b"something"), (Duration::from_secs(1), String::new()));
    }
}
