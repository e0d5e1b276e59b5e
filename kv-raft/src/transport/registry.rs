//! Routes incoming Raft messages to this node's running replicas.
//!
//! Invariants: a shard has at most one registered replica; a message reaches only the replica id that it is addressed
//! to.
//!
//! Not here: deciding which replicas to host (kv-node, `cluster::host`); handling messages (`replica::inbound`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::pb::raft::v1::FrameKind;
use parking_lot::RwLock;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::state_machine::{SnapshotData, SnapshotSink};
use crate::types::{LogId, SnapshotMeta, Vote};

/// The sender of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    pub(crate) replica: ReplicaId,
    /// Whether the sender is a leader that has waived the lease of its term.
    pub(crate) waives_lease: bool,
}

/// A replica's interface for incoming messages.
pub(crate) trait Inbound: Send + Sync + 'static {
    /// Returns the replica's id.
    fn replica(&self) -> ReplicaId;

    /// Handles a message. A stream's frames arrive in order, and the future must pass its frame to Raft on the first
    /// poll. An error means that Raft did not see the message.
    fn handle(self: Arc<Self>, from: Origin, kind: FrameKind, body: Bytes)
    -> BoxFuture<'static, Result<Bytes, String>>;

    /// Returns a token that is cancelled when the replica stops, so that its partial snapshots are discarded.
    fn stopping(&self) -> CancellationToken;

    /// Applies the entries that must not be skipped by a snapshot, which covers the entries `covered`.
    fn prepare_for_snapshot(self: Arc<Self>, vote: Vote, covered: Vec<LogId>)
    -> BoxFuture<'static, Result<(), String>>;

    /// Allocates storage for an incoming snapshot. Blocking.
    fn begin_snapshot(&self, meta: SnapshotMeta) -> Result<SnapshotSink, String>;

    /// Passes a received snapshot to Raft, and returns the replica's vote.
    fn install_snapshot(
        self: Arc<Self>,
        vote: Vote,
        meta: SnapshotMeta,
        data: SnapshotData,
    ) -> BoxFuture<'static, Result<Vote, String>>;
}

/// The replicas held by this node; clones share it.
#[derive(Clone)]
pub struct Registry {
    held: Arc<RwLock<HashMap<ShardId, Arc<dyn Inbound>>>>,
    /// Signals each new registration.
    came: Arc<Notify>,
    /// Limits the messages that wait for a registration.
    waiters: Arc<Semaphore>,
}

/// The maximum messages that wait for a replica, which a local split may be about to create.
const WAITING_MAX: usize = 64;
const REGISTRATION_TIMEOUT: Duration = Duration::from_millis(200);

impl Default for Registry {
    fn default() -> Self {
        let held = Arc::default();
        let came = Arc::default();
        let waiters = Arc::new(Semaphore::new(WAITING_MAX));
        Self { held, came, waiters }
    }
}

impl Registry {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a replica. Returns false if the shard already has one.
    #[must_use]
    pub(crate) fn insert(&self, shard: ShardId, replica: Arc<dyn Inbound>) -> bool {
        let mut held = self.held.write();
        let free = !held.contains_key(&shard);
        if free {
            held.insert(shard, replica);
        }
        drop(held);
        self.came.notify_waiters();
        free
    }

    pub(crate) fn remove(&self, shard: ShardId, replica: ReplicaId) {
        let mut held = self.held.write();
        if held.get(&shard).is_some_and(|held| held.replica() == replica) {
            held.remove(&shard);
        }
    }

    /// Drops all replicas when a simulated process ends.
    #[cfg(feature = "sim")]
    pub(crate) fn clear(&self) {
        let held = std::mem::take(&mut *self.held.write());
        drop(held);
    }

    /// Like [`Registry::find`], but waits briefly for the replica to be registered.
    pub(crate) async fn find_soon(&self, shard: ShardId, replica: ReplicaId) -> Result<Arc<dyn Inbound>, String> {
        let Ok(_permit) = self.waiters.try_acquire() else { return self.find(shard, replica) };
        let until = Instant::now() + REGISTRATION_TIMEOUT;
        loop {
            // Subscribe before checking, so that no registration is missed.
            let came = self.came.notified();
            let found = self.find(shard, replica);
            if found.is_ok() || timeout_at(until, came).await.is_err() {
                return found;
            }
        }
    }

    /// Returns the addressed replica, or the reason why it is not here.
    pub(crate) fn find(&self, shard: ShardId, replica: ReplicaId) -> Result<Arc<dyn Inbound>, String> {
        match self.held.read().get(&shard) {
            None => Err(format!("shard {shard} has no replica here")),
            Some(held) if held.replica() != replica => {
                Err(format!("shard {shard} has replica {} here, not {replica}", held.replica()))
            }
            Some(held) => Ok(Arc::clone(held)),
        }
    }
}
