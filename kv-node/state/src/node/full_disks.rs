//! Finds the shards that cannot commit, because their voters are a majority only with nodes whose disks refuse log
//! entries. Such voters still answer heartbeats, so Raft sees a quorum while every proposal waits.
//!
//! The leader refuses writes at once. A leader that has not committed an entry of its own term does not know which
//! entries are committed, so it also refuses linearizable reads.
//!
//! Invariants: the refusals and the shard's status come from one decision; no guarantee depends on it; peers are polled
//! only while their heartbeats report a shortage.
//!
//! Not here: measuring the local disk (`disk`); the writes that a leader's own disk refuses (`admission`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use kv_node_base::refusals::not_ready;
use kv_node_catalog::ShardInfo;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{DiskLevel, GetNodeStatusRequest};
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::admission::READ_ONLY_RETRY;
use crate::errors::cause;
use crate::router::{has_quorum, voters};

/// Keeps the disk levels of the peers current until cancelled.
pub(super) async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let transport = shared.host.context().transport();
    let update = async |node: NodeId| {
        if !transport.alive(node) || transport.has_room(node) {
            shared.record_disk_level(node, DiskLevel::Plenty);
        } else if let Ok(status) =
            shared.peers.status(node, GetNodeStatusRequest { brief: true, without_sizes: true }).await
        {
            // An older build reports no level.
            shared.record_disk_level(node, status.disk_level().max(DiskLevel::Low));
        }
    };
    while !cancel.is_cancelled() {
        let round = async {
            ticks::sleep(shared.config.disk_check_interval).await;
            join_all(transport.peers().into_iter().map(|peer| update(peer.node))).await;
        };
        cancel.run_until_cancelled(round).await;
    }
}

/// Returns the followers whose disks keep a shard from committing. `level` returns `None` for a node that is down.
fn blocking_nodes(
    shard: &ShardInfo,
    leader: Option<NodeId>,
    level: impl Fn(NodeId) -> Option<DiskLevel>,
) -> Vec<NodeId> {
    // An unknown leader may be full too, and then its followers use their reserve.
    let uses_reserve = shard.id() == SYSTEM_SHARD || leader.is_none_or(|node| level(node) >= Some(DiskLevel::Low));
    let refuses_from = if uses_reserve { DiskLevel::Exhausted } else { DiskLevel::Critical };
    let runs = |node| level(node).is_some();
    let refuses = |node| Some(node) != leader && level(node) >= Some(refuses_from);
    let is_blocked = has_quorum(shard, runs) && !has_quorum(shard, |node| runs(node) && !refuses(node));
    voters(shard).filter(|node| is_blocked && refuses(*node)).collect()
}

/// Combines the shortage that the last poll of a peer found with its heartbeats. They report the start and the end of a
/// shortage sooner, and followers also decide by them whether their leader may use their reserve.
fn peer_level(polled: Option<DiskLevel>, heartbeat_reports_shortage: bool) -> DiskLevel {
    if heartbeat_reports_shortage { polled.unwrap_or(DiskLevel::Low) } else { DiskLevel::Plenty }
}

impl NodeShared {
    /// Returns the last known level of a node's disk.
    #[must_use]
    pub fn disk_level(&self, node: NodeId) -> DiskLevel {
        let level = self.full_disks.load().get(&node).copied();
        if node == self.node() {
            return level.unwrap_or(DiskLevel::Plenty);
        }
        let transport = self.host.context().transport();
        peer_level(level, transport.alive(node) && !transport.has_room(node))
    }

    pub(super) fn record_disk_level(&self, node: NodeId, level: DiskLevel) {
        let shortage = Some(level).filter(|level| *level != DiskLevel::Plenty);
        if self.full_disks.load().get(&node).copied() != shortage {
            self.full_disks.rcu(|levels| {
                let mut levels = BTreeMap::clone(levels);
                levels.remove(&node);
                levels.extend(shortage.map(|level| (node, level)));
                levels
            });
        }
    }

    fn blocking_nodes(&self, shard: &ShardInfo) -> Vec<NodeId> {
        if self.full_disks.load().is_empty() {
            return Vec::new();
        }
        let level = |node| (!self.locator.is_down(node)).then(|| self.disk_level(node));
        blocking_nodes(shard, self.locator.known_leader(shard.id()), level)
    }

    /// Explains why full disks keep a shard from committing, if they do.
    pub(super) fn lack_of_space(&self, shard: &ShardInfo) -> Option<String> {
        let full = self.blocking_nodes(shard);
        (!full.is_empty()).then(|| cause::no_space(shard, self.node(), &full, |node| !self.locator.is_down(node)))
    }

    /// Fails if full disks keep the shard from committing.
    pub fn check_commits(&self, shard: &ShardInfo) -> Result<(), ServiceError> {
        self.lack_of_space(shard)
            .map_or(Ok(()), |why| Err(ServiceError::ReadOnly { why, retry_after: READ_ONLY_RETRY }))
    }

    /// Fails if `replica` leads, and full disks have kept it from committing anything since its election.
    pub fn check_reads(&self, shard: &ShardInfo, replica: &Replica) -> Result<(), ServiceError> {
        let why = self.lack_of_space(shard).filter(|_| self.awaits_first_commit(replica));
        why.map_or(Ok(()), |why| Err(not_ready(why, READ_ONLY_RETRY)))
    }

    fn awaits_first_commit(&self, replica: &Replica) -> bool {
        let applied = self.host.context().data().view(replica.shard()).ok().and_then(|view| view.applied());
        let own = replica.leader().filter(|leader| leader.replica == replica.replica());
        own.is_some_and(|own| applied.is_none_or(|applied| applied.leader_id.term < own.term))
    }

    /// Returns whether `replica` leads, and full disks let it serve neither writes nor linearizable reads.
    #[must_use]
    pub fn is_stopped_by_disks(&self, replica: &Replica) -> bool {
        self.view.load().shard(replica.shard()).is_some_and(|shard| self.check_reads(shard, replica).is_err())
    }

    /// Returns whether a leader with a nearly full disk still accepts all writes, because it is transferring its
    /// leadership. Half of the disk's reserve is kept for that.
    #[must_use]
    pub fn is_handing_over(&self, replica: &Replica) -> bool {
        !replica.may_lead() && !self.host.context().refuses_entries()
    }

    /// Returns the nodes whose full disks make `replica` refuse writes as the leader.
    pub(super) fn full_nodes(&self, shard: &ShardInfo, replica: &Replica) -> Vec<u64> {
        if !replica.is_leader() {
            return Vec::new();
        }
        let mut full = self.blocking_nodes(shard);
        if shard.id() != SYSTEM_SHARD && self.is_read_only() && !self.is_handing_over(replica) {
            full = voters(shard).filter(|node| self.disk_level(*node) != DiskLevel::Plenty).collect();
        }
        full.sort_unstable();
        full.into_iter().map(|node| node.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::key_range::KeyRange;
    use kv_proto::pb::admin::v1::{Replica, ReplicaRole, Shard};

    use super::*;

    /// Node 1 leads. `levels` has the first letter of each node's level, or `-` for a node that is down.
    fn blocking(shard_id: u64, levels: &str) -> Vec<u64> {
        let voter = |node_id| Replica { replica_id: node_id, node_id, role: ReplicaRole::Voter.into() };
        let replicas = (1..=levels.len() as u64).map(voter).collect();
        let shard =
            ShardInfo { descriptor: Shard { shard_id, replicas, ..Default::default() }, range: KeyRange::all() };
        let level = |node: NodeId| match levels.as_bytes()[node.0 as usize - 1] {
            b'p' => Some(DiskLevel::Plenty),
            b'l' => Some(DiskLevel::Low),
            b'c' => Some(DiskLevel::Critical),
            b'e' => Some(DiskLevel::Exhausted),
            _ => None,
        };
        blocking_nodes(&shard, Some(NodeId(1)), level).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn full_followers_block_a_shard_only_if_its_majority_needs_them() {
        for levels in ["ppp", "ppe", "pl-", "plc", "pp-cp"] {
            assert!(blocking(2, levels).is_empty(), "{levels}");
        }
        assert_eq!(blocking(2, "pc-"), [2]);
        assert_eq!(blocking(2, "pce"), [2, 3]);
        assert_eq!(blocking(2, "pp--c"), [5]);
        assert!(blocking(2, "pc---").is_empty(), "space would not restore the quorum");
    }

    #[test]
    fn a_heartbeat_starts_and_ends_a_shortage_before_the_next_poll() {
        assert_eq!(peer_level(None, true), DiskLevel::Low);
        assert_eq!(peer_level(Some(DiskLevel::Critical), true), DiskLevel::Critical);
        assert_eq!(peer_level(Some(DiskLevel::Critical), false), DiskLevel::Plenty);
    }

    #[test]
    fn the_catalog_and_a_full_leader_commit_until_the_reserve_is_exhausted() {
        assert!(blocking(1, "pc-").is_empty() && blocking(2, "lc-").is_empty() && blocking(2, "ecc").is_empty());
        assert_eq!([blocking(1, "pe-"), blocking(2, "le-")], [[2], [2]]);
    }
}
