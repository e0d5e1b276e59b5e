//! Reserves disk space on the nodes of all replicas before the leader proposes a deletion, so that the deletions which
//! do not fit together are refused (docs/adr/0129).
//!
//! The leader asks the nodes one after another, in the order of their ids. Competing leaders thus meet at the first node
//! that they share, and do not all fail with a part of the space each.
//!
//! Invariants: every promise ends, at the latest by its timeout; safety depends on no promise, because a replica without
//! one waits for the space.
//!
//! Not here: the account (`disk_space::account`); waiting (`disk_waits`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::ids::NodeId;
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::raft::v1::FrameKind;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Replica;
use crate::blocking::spawn_blocking;
use crate::disk_space::account::{CLAIM_BYTES_MIN, Claim, Purpose, SMALL_DELETION_BYTES_MAX, Shortage};
use crate::tasks::SpawnBoxed as _;
use crate::transport::{self, DiskRequest};

/// The longest request, and as long again for a follower to reach its entry.
const PROMISE_TIMEOUT: Duration = Duration::from_millis(2 * TIMEOUT_MS_MAX as u64);

/// The promises of a replica that await their release, by id. A release names the last entry that may be the deletion.
#[derive(Default)]
pub(super) struct Promises(Mutex<BTreeMap<u64, oneshot::Sender<u64>>>);

/// The disk space of one deletion on the nodes of a shard. Drop it when the proposal has its result. Each replica then
/// keeps its share until it has applied the leader's log up to that point.
pub struct DiskPromise<'r> {
    leader: &'r Replica,
    id: u64,
    /// The nodes that were asked, with their replicas.
    asked: Vec<(NodeId, u64)>,
}

impl Drop for DiskPromise<'_> {
    fn drop(&mut self) {
        let leader = self.leader;
        let last_index = leader.log.bounds().last_log_id.map_or(0, |last| last.index);
        for &(node, replica) in &self.asked {
            if replica == leader.replica.0 {
                leader.release_disk(self.id, last_index);
            } else if Handle::try_current().is_ok() {
                let body = transport::encode_disk_request(DiskRequest::Release { id: self.id, last_index });
                let sent = leader.send(node, replica, FrameKind::ReserveDisk, body, leader.context.timing.election_max);
                leader.tasks.spawn_boxed(sent);
            }
        }
    }
}

impl Replica {
    /// Reserves space for a deletion's old versions on the nodes of all replicas, or returns a node that lacks it. Skips
    /// the nodes that do not respond, and those of a release without reservations.
    pub async fn reserve_disk(&self, bytes: u64) -> Result<DiskPromise<'_>, (NodeId, Shortage)> {
        let mut promise = DiskPromise { leader: self, id: 0, asked: Vec::new() };
        if bytes < CLAIM_BYTES_MIN {
            return Ok(promise);
        }
        promise.id = rand::random();
        let transport = &self.context.transport;
        for (node, replica) in self.live_members() {
            // As with other writes, a shard whose leader has space continues without a follower whose disk is full.
            let is_optional =
                bytes <= SMALL_DELETION_BYTES_MAX && !transport.has_room(node) && transport.has_room(transport.node());
            promise.asked.push((node, replica));
            if let Some(shortage) = self.ask_for_disk(node, replica, promise.id, bytes).await
                && !is_optional
            {
                return Err((node, shortage));
            }
        }
        Ok(promise)
    }

    /// Waits until this replica has applied the entries that its log has now, which ends their use of disk space. Also
    /// returns if the replica stops.
    pub async fn wait_log_applied(&self) {
        let last_index = self.log.bounds().last_log_id.map(|last| last.index);
        if let Some(index) = last_index {
            let _ = self.wait_applied(index).await;
        }
    }

    /// Returns the live nodes of the voters and learners in ascending order, each with its replica. Omits hung and
    /// one-way peers, for which every deletion would wait.
    fn live_members(&self) -> Vec<(NodeId, u64)> {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let members = membership.membership().nodes().map(|(replica, member)| (NodeId(member.node), *replica));
        let transport = &self.context.transport;
        let responds = |node: NodeId| node == transport.node() || !transport.fitness(node).prevents_leading();
        let mut members: Vec<_> = members.filter(|(node, _)| transport.alive(*node) && responds(*node)).collect();
        members.sort_unstable();
        members
    }

    /// Returns the shortage if the replica's node refuses.
    async fn ask_for_disk(&self, node: NodeId, replica: u64, id: u64, bytes: u64) -> Option<Shortage> {
        if replica == self.replica.0 {
            return self.promise_disk(id, bytes).await;
        }
        let body = transport::encode_disk_request(DiskRequest::Reserve { id, bytes });
        let response = self.send(node, replica, FrameKind::ReserveDisk, body, self.context.timing.election_max * 2);
        transport::decode_shortage(&response.await.ok()?).ok()?
    }

    /// Handles a leader's request to reserve or release space.
    pub(super) async fn handle_disk_request(&self, body: &[u8]) -> Result<Bytes, String> {
        let shortage = match transport::decode_disk_request(body).map_err(|e| e.to_string())? {
            DiskRequest::Reserve { id, bytes } => self.promise_disk(id, bytes).await,
            DiskRequest::Release { id, last_index } => {
                self.release_disk(id, last_index);
                None
            }
        };
        Ok(transport::encode_shortage(shortage))
    }

    /// Reserves space on this node, or returns the shortage.
    async fn promise_disk(&self, id: u64, bytes: u64) -> Option<Shortage> {
        let replica = self.arc()?;
        let (release, released) = oneshot::channel();
        let (respond, response) = oneshot::channel();
        // The promise is listed before the measurement, which a release may overtake.
        self.promises.0.lock().insert(id, release);
        self.tasks.spawn_boxed(replica.keep_promise(id, bytes, respond, released));
        response.await.ok()
    }

    /// Claims space, and holds it until the deletion is applied. Drops `respond` if the claim is granted.
    async fn keep_promise(
        self: Arc<Self>,
        id: u64,
        bytes: u64,
        respond: oneshot::Sender<Shortage>,
        released: oneshot::Receiver<u64>,
    ) {
        let data = self.context.data.clone();
        let claim = Claim { shard: self.shard, purpose: Purpose::Promise, bytes };
        match spawn_blocking(move || data.claim_disk(claim)).await {
            Ok(Ok(_reservation)) => {
                drop(respond);
                let applied = async { self.wait_applied(released.await.ok()?).await.ok() };
                self.stopping.run_until_cancelled(timeout(PROMISE_TIMEOUT, applied)).await;
            }
            Ok(Err(shortage)) => _ = respond.send(shortage),
            // The runtime is shutting down.
            Err(_) => {}
        }
        self.promises.0.lock().remove(&id);
    }

    fn release_disk(&self, id: u64, last_index: u64) {
        if let Some(release) = self.promises.0.lock().remove(&id) {
            let _ = release.send(last_index);
        }
    }
}
