//! A call of Lock or Campaign: adds its key to the queue, waits for the earlier keys to disappear, and withdraws its
//! key if the call is canceled.
//!
//! Invariants:
//! - a call succeeds only after one linearizable read has found its key, and no earlier key;
//! - a client may repeat a canceled call with the same lease, at any node. The late withdrawal of the first call never
//!   releases a lock that the second has acquired, because the second rewrites a key that has ever had to wait.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request::{self, RequestPut, RequestRange};
use kv_proto::pb::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest};
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::shard::call::Kind;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use super::client::{RecipeClient, created_at, delete, modified_at, oldest, predecessor, queue_key, single};
use crate::access::Permission;
use crate::error::Error;
use crate::shard::BACKOFF_MAX;

/// How long a withdrawal is retried. If it fails, the key remains until its lease ends.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A key at the head of its queue.
pub(super) struct Owner {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    pub(super) create_revision: i64,
    /// The state in which the key was added or found.
    pub(super) enqueued: ResponseHeader,
    /// The state in which the key was seen at the head.
    pub(super) acquired: ResponseHeader,
}

/// The write that a canceled call must undo.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Withdrawal {
    /// A write of this version of the key may have been applied. Another call may have written the same version, so the
    /// key is deleted only while it waits.
    Unconfirmed {
        version: i64,
    },
    Confirmed {
        mod_revision: i64,
    },
}

/// A lease's key in a queue.
struct QueueEntry {
    client: Arc<RecipeClient>,
    name: Bytes,
    key: Bytes,
    _permit: OwnedSemaphorePermit,
}

struct Enqueued {
    header: ResponseHeader,
    create_revision: i64,
    is_first: bool,
}

pub(super) struct Waiter {
    entry: Arc<QueueEntry>,
    lease: i64,
    /// `None` keeps the value of an existing key.
    value: Option<Bytes>,
    withdrawal: Option<Withdrawal>,
}

impl Waiter {
    pub(super) async fn new(
        client: Arc<RecipeClient>,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Self, Error> {
        let permit = Arc::clone(&client.waiters).try_acquire_owned().map_err(|_| Error::TooManyRequests)?;
        let lease = client.lease_or_default(lease).await?;
        // A slice would keep the whole request in memory during a withdrawal.
        let name = Bytes::copy_from_slice(&name);
        let entry = Arc::new(QueueEntry { client, key: queue_key(&name, lease), name, _permit: permit });
        Ok(Self { entry, lease, value, withdrawal: None })
    }

    /// Waits until the key is the head of its queue. Returns `None` if the key is deleted first.
    pub(super) async fn acquire(mut self) -> Result<Option<Owner>, Error> {
        loop {
            let Enqueued { header, create_revision, is_first } = self.enqueue_with_retries().await?;
            let mut acquired = header;
            if !is_first {
                // The wait's own watches notice the loss of the permission to read.
                let denied = Permission::write(self.entry.key.clone()).lost(Arc::clone(&self.entry.client.caller));
                let waited = tokio::select! {
                    biased;
                    error = denied => return Err(error),
                    waited = self.entry.wait(create_revision) => waited?,
                };
                let Some((header, own)) = waited else {
                    self.withdrawal = None;
                    return Ok(None);
                };
                // A delayed call may have taken the key over, and may still withdraw it.
                if self.withdrawal != Some(Withdrawal::Confirmed { mod_revision: own.mod_revision }) {
                    continue;
                }
                acquired = header;
            }
            self.withdrawal = None;
            let key = self.entry.key.clone();
            return Ok(Some(Owner { key, lease: self.lease, create_revision, enqueued: header, acquired }));
        }
    }

    async fn enqueue_with_retries(&mut self) -> Result<Enqueued, Error> {
        loop {
            let before = self.withdrawal;
            match self.enqueue().await {
                Ok(Some(enqueued)) => return Ok(enqueued),
                Ok(None) => {}
                Err(Error::TimedOut) => sleep(BACKOFF_MAX).await,
                Err(error) => {
                    // This attempt has changed nothing.
                    self.withdrawal = before;
                    return Err(error);
                }
            }
        }
    }

    fn put(&self, previous: Bytes) -> Request {
        let value = self.value.clone().unwrap_or(previous);
        RequestPut(PutRequest { key: self.entry.key.clone(), value, lease: self.lease, ..PutRequest::default() })
    }

    /// Creates the key, or takes it over from an earlier call. Returns `None` if that call has just withdrawn it.
    async fn enqueue(&mut self) -> Result<Option<Enqueued>, Error> {
        let QueueEntry { client, name, key, .. } = &*self.entry;
        let head = || RequestRange(RangeRequest { keys_only: true, ..oldest(name) });
        self.withdrawal.get_or_insert(Withdrawal::Unconfirmed { version: 1 });
        let create = vec![self.put(Bytes::new()), head()];
        let mut result = client.txn(vec![created_at(key, 0)], create, vec![head(), RequestRange(single(key))]).await?;
        let header = result.header;
        let mut create_revision = header.revision;
        if let [_, Some(existing)] = result.found.clone() {
            create_revision = existing.create_revision;
            let keeps_value = self.value.as_ref().is_none_or(|value| *value == existing.value);
            if keeps_value && !self.entry.may_have_waited(create_revision).await? {
                return Ok(Some(Enqueued { header, create_revision, is_first: true }));
            }
            self.withdrawal = Some(Withdrawal::Unconfirmed { version: existing.version + 1 });
            let rewrite = vec![self.put(existing.value), head()];
            result = client.txn(vec![created_at(key, create_revision)], rewrite, vec![]).await?;
        }
        self.withdrawal = result.succeeded.then_some(Withdrawal::Confirmed { mod_revision: result.header.revision });
        let is_first = matches!(&result.found, [Some(head), _] if head.create_revision == create_revision);
        Ok(result.succeeded.then_some(Enqueued { header, create_revision, is_first }))
    }
}

/// A stopping node runs no task, so the key keeps its position for the client's next call at another node.
impl Drop for Waiter {
    fn drop(&mut self) {
        let Some(withdrawal) = self.withdrawal else { return };
        let entry = Arc::clone(&self.entry);
        let attempts = async move {
            while entry.withdraw(withdrawal).await.is_err_and(|error| error.is_transient()) {
                sleep(BACKOFF_MAX).await;
            }
        };
        self.entry.client.shard.node.spawn(timeout(WITHDRAWAL_TIMEOUT, attempts).map(drop).boxed());
    }
}

impl QueueEntry {
    async fn may_have_waited(&self, revision: i64) -> Result<bool, Error> {
        match self
            .client
            .read(vec![RangeRequest { revision, ..predecessor(&self.name, revision) }], &mut self.client.charge())
            .await
        {
            Ok(result) => Ok(matches!(result.found, [Some(_), _])),
            Err(Error::Compacted) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Watches only the key and its predecessor, so that a release wakes one waiter.
    async fn wait(&self, create_revision: i64) -> Result<Option<(ResponseHeader, KeyValue)>, Error> {
        let Self { client, name, key, .. } = self;
        loop {
            let result = client
                .read_with_retries(vec![single(key), predecessor(name, create_revision)], &mut client.charge())
                .await?;
            let [own, earlier] = result.found;
            let earlier = match (own.filter(|own| own.create_revision == create_revision), earlier) {
                (Some(_), Some(earlier)) => earlier,
                (own, _) => return Ok(own.map(|own| (result.header, own))),
            };
            let events = client.events(vec![single(key), single(&earlier.key)], result.header.revision);
            events.any(|event| ready(event.r#type() == EventType::Delete)).await;
        }
    }

    /// Deletes the version of the key that this call has written. If the caller has lost its access since, the node
    /// does so, or the key would block the queue until its lease ends.
    async fn delete_own(&self, mod_revision: i64) -> Result<(), Error> {
        let Self { client, key, .. } = self;
        let compare = vec![modified_at(key, mod_revision)];
        match client.txn(compare.clone(), vec![delete(key)], vec![]).await {
            Err(error) if !error.is_transient() => client.shard.check_identity()?,
            result => return result.map(drop),
        }
        let txn = TxnRequest { compare, success: vec![RequestOp { request: Some(delete(key)) }], failure: vec![] };
        client.shard.follow_up(&Kind::Txn(txn).into()).await.map(drop)
    }

    async fn withdraw(&self, withdrawal: Withdrawal) -> Result<(), Error> {
        let Self { client, name, key, .. } = self;
        let version = match withdrawal {
            Withdrawal::Unconfirmed { version } => version,
            Withdrawal::Confirmed { mod_revision } => return self.delete_own(mod_revision).await,
        };
        loop {
            // The deletion never runs. It sends this read through the log, behind the unconfirmed write.
            let [own, _] = client.txn(vec![], vec![RequestRange(single(key))], vec![delete(key)]).await?.found;
            let Some(own) = own.filter(|own| own.version <= version) else { return Ok(()) };
            let [earlier, _] =
                client.read(vec![predecessor(name, own.create_revision)], &mut client.charge()).await?.found;
            let Some(earlier) = earlier else { return Ok(()) };
            let waits = vec![modified_at(key, own.mod_revision), created_at(&earlier.key, earlier.create_revision)];
            if client.txn(waits, vec![delete(key)], vec![]).await?.succeeded {
                return Ok(());
            }
        }
    }
}
