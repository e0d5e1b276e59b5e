//! The state that a snapshot copies: one commit of the shard, which a pin keeps readable.
//!
//! Invariants: only reads renew the pin, so a paused client soon holds no disk space. A pin needs a quorum, but a
//! snapshot does not: without its pin, it succeeds for as long as the shard keeps the commit anyway.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_memory::Charge;
use kv_proto::pb::etcd::etcdserverpb::ResponseHeader;
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, EventPosition, EventsRequest, Refusal, Reply, SnapshotIndex, SnapshotRead};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::window::RECORD_OVERHEAD_BYTES;
use crate::error::Error;
use crate::node::{Caller, PinChange};
use crate::shard::{BACKOFF_MAX, Shard, accepted};

const PIN_TTL_MS: u64 = 60_000;
const PIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// After this time without a leader, a snapshot copies the nearest replica, as etcd always does.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one call waits for a follower to apply the snapshot's revision.
const FOLLOWER_WAIT_MS: u32 = 1000;

const EXPIRED: &str = "the store no longer has the snapshot's revision: save it again, and read it without long pauses";

/// Reads one commit of a store. Dropping it releases the pin.
pub(super) struct Source {
    pub(super) shard: Shard,
    /// Has the commit's revision.
    pub(super) header: ResponseHeader,
    commit: u64,
    pin_id: u64,
    renewed: Instant,
}

impl Source {
    /// Authorizes the caller, and selects the last commit. Also returns the keys that its revision deleted, and adds
    /// them to `charge`. A watch may start at a compacted revision, so etcd needs their tombstones.
    pub(super) async fn open(
        shard: Shard,
        caller: &dyn Caller,
        charge: &mut Charge,
    ) -> Result<(Self, Vec<Box<[u8]>>), Error> {
        let call = Call { serializable: true, ..Kind::Snapshot(SnapshotRead::default()).into() };
        let nearest = match shard.call(caller, &call).await {
            // After UNAVAILABLE, etcdctl would repeat the call at its only endpoint forever.
            Err(Error::Closed(why)) => return Err(Error::Other(Code::FailedPrecondition, why)),
            reply => accepted(reply?)?,
        };
        let pin_id = rand::random_range(1..u64::MAX);
        let mut source = Self { header: shard.header(&nearest), shard, commit: 0, pin_id, renewed: Instant::now() };
        loop {
            let reply = match source.pin_last_commit().await? {
                Some(reply) => reply,
                None => source.shard.follow_up(&call).await?,
            };
            source.header = source.shard.header(&reply);
            source.commit = accepted(reply)?.snapshot.ok_or(Error::IncompleteReply)?.commit;
            match source.deleted_keys(charge).await {
                // A pin keeps versions, but no events.
                Err(Error::Compacted) => charge.set(0),
                deleted => return Ok((source, deleted?)),
            }
            sleep(BACKOFF_MAX).await;
        }
    }

    /// Returns `None` if the shard has no leader.
    async fn pin_last_commit(&self) -> Result<Option<Reply>, Error> {
        // The pin has only one attempt, so this read waits for a leader first.
        let Some(confirmed) = self.read_last_commit().await? else { return Ok(None) };
        self.change_pin(PinChange::Keep { since: 0, ttl_ms: PIN_TTL_MS }).await;
        Ok(Some(self.read_last_commit().await?.unwrap_or(confirmed)))
    }

    /// Makes a linearizable read. Returns `None` if no leader serves it in time, and fails if a leader refuses it.
    async fn read_last_commit(&self) -> Result<Option<Reply>, Error> {
        let mut shard = self.shard.clone();
        let deadline = Instant::now() + LEADER_TIMEOUT;
        shard.limits.deadline = Some(shard.limits.deadline.map_or(deadline, |own| own.min(deadline)));
        match shard.follow_up(&Kind::Snapshot(SnapshotRead::default()).into()).await {
            Err(error) if error.is_transient() && error != Error::TooManyRequests => Ok(None),
            reply => reply.map(Some),
        }
    }

    fn change_pin(&self, change: PinChange) -> impl Future<Output = ()> + Send + use<> {
        let node = Arc::clone(&self.shard.node);
        let store = self.shard.identity;
        let id = self.pin_id;
        async move {
            if let Err(error) = node.pin(store, id, change, LEADER_TIMEOUT).await {
                tracing::debug!(%error, ?change, "cannot change the pin of an etcd snapshot");
            }
        }
    }

    async fn deleted_keys(&self, charge: &mut Charge) -> Result<Vec<Box<[u8]>>, Error> {
        let revision = self.header.revision;
        let mut deleted = Vec::new();
        let mut next = EventPosition { revision, ..EventPosition::default() };
        while next.revision == revision {
            let request = EventsRequest {
                range_end: Bytes::from_static(&[0]),
                start: Some(next),
                is_continuation: true,
                wait_ms: FOLLOWER_WAIT_MS,
                ..EventsRequest::default()
            };
            let mut bytes = charge.bytes();
            let reply = self.shard.read(None, &Kind::Events(request).into(), charge).await?;
            let page = accepted(reply)?.events.ok_or(Error::IncompleteReply)?;
            let deletions = page.events.into_iter().filter(|event| event.r#type() == EventType::Delete);
            for kv in deletions.filter_map(|event| event.kv).filter(|kv| kv.mod_revision == revision) {
                bytes += RECORD_OVERHEAD_BYTES + kv.key.len();
                deleted.push(Box::from(&*kv.key));
            }
            charge.set(bytes);
            next = page.next.ok_or(Error::IncompleteReply)?;
        }
        Ok(deleted)
    }

    /// Lists key names in key order, with their size and the leases unless `keys_only`. The page is not charged, so it
    /// must not be kept across a wait.
    pub(super) async fn index(
        &mut self,
        index_from: Bytes,
        keys_only: bool,
        charge: &mut Charge,
    ) -> Result<SnapshotIndex, Error> {
        let reply = self.read(SnapshotRead { index_from, keys_only, ..SnapshotRead::default() }, charge).await?;
        reply.snapshot.ok_or(Error::IncompleteReply)
    }

    /// Reads at least the first of these keys, and adds the result to `charge`.
    pub(super) async fn values(&mut self, keys: Vec<Bytes>, charge: &mut Charge) -> Result<Vec<KeyValue>, Error> {
        let reply = self.read(SnapshotRead { keys, ..SnapshotRead::default() }, charge).await?;
        reply.page.map(|page| page.kvs).filter(|kvs| !kvs.is_empty()).ok_or(Error::IncompleteReply)
    }

    async fn read(&mut self, part: SnapshotRead, charge: &mut Charge) -> Result<Reply, Error> {
        if self.renewed.elapsed() >= PIN_RENEWAL_INTERVAL {
            self.renewed = Instant::now();
            let renewal = self.change_pin(PinChange::Keep { since: self.commit, ttl_ms: PIN_TTL_MS });
            self.shard.node.spawn(Box::pin(renewal));
        }
        let part = SnapshotRead { commit: self.commit, revision: self.header.revision, ..part };
        let mut call = Call::from(Kind::Snapshot(part));
        // A new replica may lack history that the leader has.
        for serializable in [true, false] {
            call.serializable = serializable;
            let reply = self.shard.read(None, &call, charge).await?;
            if reply.refusal() != Refusal::Compacted {
                return accepted(reply);
            }
        }
        Err(Error::Other(Code::Aborted, EXPIRED.to_owned()))
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.shard.node.spawn(Box::pin(self.change_pin(PinChange::Release)));
    }
}
