//! The observed state of the cluster: the status reports of all nodes, condensed as input for the controller's planner.
//!
//! Invariants: if several replicas claim to lead a shard with a quorum, the one with the highest term counts.
//!
//! Not here: polling the nodes (`run`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use kv_proto::levels::FIRST;
use kv_proto::pb::admin::v1::{NodeStatus, Replica, ReplicaStatus, Shard, UnfitCause, Unfitness};
use kv_proto::timestamp::Timestamp;
use kv_raft::types::is_backlogged;

use super::downtime::Downtimes;

/// Entries a learner may be behind and still count as caught up: far less than a second of a busy shard.
pub const CAUGHT_UP_ENTRIES: u64 = 256;

/// A node counts as reachable if a peer heard from it this recently. Nodes contact each other at every heartbeat.
const HEARD_WITHIN_MS: u64 = 5000;

/// A shard's Raft group, as its leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The leader's node.
    pub leader_node: u64,
    /// The leader's replica id.
    pub leader: u64,
    /// The leader's Raft term.
    pub term: u64,
    /// The voters' replica ids; the union of both configurations during joint consensus.
    pub voters: BTreeSet<u64>,
    /// Whether a change of voters is unfinished. Builds up to 0.1.1 do not report it.
    pub is_joint: bool,
    /// The learners' replica ids.
    pub learners: BTreeSet<u64>,
    /// Last index of the leader's log.
    pub last: u64,
    /// Each follower's last durable log index, by replica id.
    pub matched: BTreeMap<u64, u64>,
    /// The followers that lack much data, however few entries hold it.
    pub backlogged: BTreeSet<u64>,
    /// The version of the shard's key range.
    pub range_epoch: u64,
    /// The encoded end key of the shard's range.
    pub range_end: Bytes,
    /// Whether the shard is frozen for a merge, and serves no requests.
    pub frozen: bool,
    /// Whether the shard's timestamps are far ahead of the clocks.
    pub is_ahead: bool,
    /// Absent if the shard has no retention, or its leader runs a build up to 0.1.1.
    pub commits: Option<Commits>,
}

/// The latest commits of a shard with a retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commits {
    /// The last commit, which is the position of a watcher that has all changes.
    pub last: Timestamp,
    /// No key has changed after this timestamp.
    pub last_change: Timestamp,
}

/// The feature levels of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Levels {
    /// The newest level that the node's build supports.
    pub known: u32,
    /// The level persisted in the node's data directory.
    pub noted: u32,
}

/// A node's CPU and disk capacity and use.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Machine {
    /// The cores that the node may use, which its worker threads limit; 0 if the node does not report them.
    pub cores: u32,
    /// Recent CPU use in cores.
    pub cores_used: f64,
    /// Disk size in bytes.
    pub disk_total: u64,
    /// Free disk space in bytes.
    pub disk_free: u64,
    /// Time since the process, and with it the measurements, started.
    pub uptime_seconds: u64,
}

/// The catalog version of a node, which never goes back, and the shards of its running replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reconciled {
    /// The version of the node's catalog.
    pub catalog_version: u64,
    /// The shards that have a replica on the node.
    pub shards: Vec<u64>,
}

/// Why a shard's leader offered no key at which to halve the shard's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitRefusal {
    /// One key, or one hash slot, receives most of the requests.
    HotKey,
    /// Most requests would span the split key, and become transactions or scans of two shards.
    SpanningRequests,
    /// The leader has sampled too few requests, or gave no reason.
    Unknown,
}

/// CPU use in cores, averaged over one minute and over ten.
pub type Cores = [f64; 2];

/// Estimates of a CPU load, in cores.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuLoad {
    /// The load that has lasted for minutes, and still does.
    pub sustained: f64,
    /// The highest sustained load of the past, which fades over hours.
    pub remembered: f64,
    /// The higher of `remembered` and the load in the busiest of the last minutes.
    pub peak: f64,
}

/// The CPU load of a shard's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ShardLoad {
    /// The load on the leader's node.
    pub leader: CpuLoad,
    /// The load on each other replica's node.
    pub follower: CpuLoad,
}

/// The CPU loads that the controller has derived from successive polls.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loads {
    /// By shard.
    pub shards: BTreeMap<u64, ShardLoad>,
    /// The load of each node that its replicas do not cause.
    pub overheads: BTreeMap<u64, CpuLoad>,
}

/// The result of polling all nodes once.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    /// Wall clock of the controller.
    pub now_ms: u64,
    /// Nodes that responded.
    pub alive: BTreeSet<u64>,
    /// Nodes that responded, or that a responding node has just heard from, unless they are out of service. The others
    /// accumulate downtime.
    pub heard: BTreeSet<u64>,
    /// Nodes that run, but are unfit now. They may be missing from `alive`.
    pub unfit: BTreeMap<u64, UnfitCause>,
    /// How long each node with a slow disk has been unfit, by its own report.
    pub slow_for: BTreeMap<u64, Duration>,
    /// Nodes that have recovered, and must stay fit for longer before they receive leaders or replicas.
    pub on_probation: BTreeSet<u64>,
    /// Nodes that are or recently were unreachable.
    pub silent: Downtimes,
    /// Responding nodes whose disk is nearly full.
    pub full: BTreeSet<u64>,
    /// Each responding node's free bytes above its `disk_free_min`.
    pub room: BTreeMap<u64, u64>,
    /// The size of each shard with a leader, at most a minute old. Absent if the shard's range has changed since.
    pub bytes: BTreeMap<u64, u64>,
    /// The feature levels of the responding nodes.
    pub levels: BTreeMap<u64, Levels>,
    /// Responding nodes that may lead.
    pub may_lead: BTreeSet<u64>,
    /// Nodes that keep restarting, and how much longer each must stay up before the balancer gives it leaders.
    pub held_off: BTreeMap<u64, Duration>,
    /// Replicas that exist, as (shard, replica).
    pub held: BTreeSet<(u64, u64)>,
    /// How far each responding node has followed the catalog.
    pub reconciled: BTreeMap<u64, Reconciled>,
    /// Nodes that an operator has declared lost in a forced recovery.
    pub given_up: BTreeSet<u64>,
    /// How long a leader may serve lease reads after its last contact with a majority, with a margin.
    pub lease_ms: u64,
    /// Quarantined replicas, as (shard, replica).
    pub damaged: BTreeSet<(u64, u64)>,
    /// Groups that have a leader, by shard.
    pub groups: BTreeMap<u64, Group>,
    /// Shards whose leader transfer failed recently. They are skipped so that they do not block other shards.
    pub stuck: BTreeSet<u64>,
    /// Shards in which no split key was found recently.
    pub unsplittable: BTreeSet<u64>,
    /// Shards that could not be split by load recently, and why.
    pub split_refusals: BTreeMap<u64, SplitRefusal>,
    /// Adjacent shards may be merged after staying small for this long; 0 disables merges.
    pub merge_after_ms: u64,
    /// For each shard with a retention, a commit that is at least that retention old.
    pub aged_commits: BTreeMap<u64, Timestamp>,
    /// Whether the cluster has been stable for long enough to balance it.
    pub calm: bool,
    /// The resources of the responding nodes.
    pub machines: BTreeMap<u64, Machine>,
    /// CPU use by (shard, replica). Idle replicas are absent.
    pub costs: BTreeMap<(u64, u64), Cores>,
    /// The load that shards take along when they move.
    pub loads: Arc<Loads>,
}

/// The controller's latest observation; empty on a node whose controller is inactive.
pub type SharedObservation = Arc<ArcSwapOption<Observed>>;

impl Observed {
    /// Condenses status responses, given by node id.
    #[must_use]
    pub fn new(now_ms: u64, answers: &BTreeMap<u64, NodeStatus>) -> Self {
        let mut observed = Self { now_ms, ..Self::default() };
        for (node, status) in answers {
            observed.alive.insert(*node);
            observed.heard.insert(*node);
            let heard = status.peers.iter().filter(|peer| peer.last_heard_ms <= HEARD_WITHIN_MS);
            observed.heard.extend(heard.map(|peer| peer.node_id));
            observed.add_fitness(*node, status.unfitness, status.probation_ms);
            // A node's own status is newer than its heartbeats.
            for peer in status.peers.iter().filter(|peer| !answers.contains_key(&peer.node_id)) {
                observed.add_fitness(peer.node_id, peer.unfitness, peer.probation_ms);
            }
            if status.read_only {
                observed.full.insert(*node);
            }
            observed.room.insert(*node, status.disk_free_bytes.saturating_sub(status.disk_free_min_bytes));
            let machine = Machine {
                cores: if status.worker_threads == 0 { status.cores } else { status.cores.min(status.worker_threads) },
                cores_used: status.cores_used,
                disk_total: status.disk_total_bytes,
                disk_free: status.disk_free_bytes,
                uptime_seconds: status.uptime_seconds,
            };
            observed.machines.insert(*node, machine);
            let [known, noted] = [status.known_feature_level, status.noted_feature_level].map(|level| level.max(FIRST));
            observed.levels.insert(*node, Levels { known, noted });
            if status.may_lead {
                observed.may_lead.insert(*node);
            }
            let shards = status.replicas.iter().map(|replica| replica.shard_id).collect();
            observed.reconciled.insert(*node, Reconciled { catalog_version: status.catalog_version, shards });
            observed.given_up.extend(&status.given_up_node_ids);
            for replica in &status.replicas {
                observed.add(*node, replica);
            }
        }
        observed.heard.retain(|node| observed.unfit.get(node).is_none_or(|cause| !cause.is_out_of_service()));
        observed
    }

    fn add_fitness(&mut self, node: u64, unfitness: Option<Unfitness>, probation_ms: u64) {
        if let Some(unfitness) = unfitness {
            self.unfit.insert(node, unfitness.cause());
            if unfitness.cause() == UnfitCause::SlowDisk {
                self.slow_for.insert(node, Duration::from_millis(unfitness.duration_ms));
            }
        } else if probation_ms > 0 {
            self.on_probation.insert(node);
        }
    }

    /// Whether a node is neither unfit nor on probation, and so may receive leaders and replicas.
    #[must_use]
    pub fn is_fit(&self, node: u64) -> bool {
        !self.unfit.contains_key(&node) && !self.on_probation.contains(&node)
    }

    /// Whether a node runs, but its replicas cannot work.
    #[must_use]
    pub fn is_out_of_service(&self, node: u64) -> bool {
        self.unfit.get(&node).is_some_and(|cause| cause.is_out_of_service())
    }

    /// Whether a replica runs on a node that is in service.
    pub(super) fn works(&self, shard_id: u64, replica: &Replica) -> bool {
        self.held.contains(&(shard_id, replica.replica_id)) && !self.is_out_of_service(replica.node_id)
    }

    /// Whether most of the shard's replicas on these nodes work.
    pub(super) fn has_majority(&self, shard: &Shard, nodes: &BTreeSet<u64>) -> bool {
        let voters = shard.replicas.iter().filter(|replica| nodes.contains(&replica.node_id));
        voters.filter(|replica| self.works(shard.shard_id, replica)).count() * 2 > nodes.len()
    }

    fn add(&mut self, node: u64, replica: &ReplicaStatus) {
        self.held.insert((replica.shard_id, replica.replica_id));
        if let Some(load) = &replica.load {
            self.costs.insert((replica.shard_id, replica.replica_id), [load.cores, load.cores_long]);
        }
        if replica.quarantined {
            self.damaged.insert((replica.shard_id, replica.replica_id));
        }
        let known = self.groups.get(&replica.shard_id).map_or(0, |group| group.term);
        // A leader without a quorum could not execute any step.
        if replica.role != "leader" || replica.no_quorum || replica.term < known {
            return;
        }
        let traffic = replica.load.as_ref().map_or(0.0, |load| load.bytes);
        let backlogged = replica.followers.iter().filter(|lag| is_backlogged(lag.lag_bytes, traffic));
        let group = Group {
            leader_node: node,
            leader: replica.replica_id,
            term: replica.term,
            voters: replica.voter_replica_ids.iter().copied().collect(),
            is_joint: replica.joint,
            learners: replica.learner_replica_ids.iter().copied().collect(),
            last: replica.last_index,
            matched: replica.followers.iter().map(|lag| (lag.replica_id, lag.matched_index)).collect(),
            backlogged: backlogged.map(|lag| lag.replica_id).collect(),
            range_epoch: replica.range_epoch,
            range_end: replica.range_end.clone(),
            frozen: replica.frozen,
            is_ahead: replica.timestamps_ahead_ms > 0,
            commits: (replica.retention_ms() > 0).then_some(Commits {
                last: Timestamp(replica.last_commit_timestamp),
                last_change: Timestamp(replica.last_change_timestamp),
            }),
        };
        self.groups.insert(replica.shard_id, group);
        self.bytes.insert(replica.shard_id, replica.data_bytes);
    }

    /// Returns the shard sizes for reuse in later rounds.
    #[must_use]
    pub fn sizes(&self) -> Sizes {
        let epoch = |shard: &u64| self.groups.get(shard).map_or(0, |group| group.range_epoch);
        self.bytes.iter().map(|(shard, bytes)| (*shard, (epoch(shard), *bytes))).collect()
    }

    /// Uses sizes that were measured earlier, except for shards whose range has changed since.
    #[must_use]
    pub fn with_sizes(mut self, sizes: &Sizes) -> Self {
        let is_same = |shard: &u64, epoch: u64| self.groups.get(shard).is_some_and(|group| group.range_epoch == epoch);
        let known = sizes.iter().filter(|(shard, (epoch, _))| is_same(shard, *epoch));
        self.bytes = known.map(|(shard, (_, bytes))| (*shard, *bytes)).collect();
        self
    }
}

/// Bytes of each shard, with the range epoch they were measured at.
pub type Sizes = BTreeMap<u64, (u64, u64)>;

impl Group {
    /// Whether the replica is a voter or learner of the group.
    #[must_use]
    pub fn names(&self, replica: u64) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }

    /// Whether a replica has nearly everything the leader has.
    #[must_use]
    pub fn caught_up(&self, replica: u64) -> bool {
        let matched = self.matched.get(&replica).copied().unwrap_or(0);
        let is_near = matched > 0 && matched + CAUGHT_UP_ENTRIES >= self.last;
        replica == self.leader || (is_near && !self.backlogged.contains(&replica))
    }

    /// How much of the leader's log a replica has, 0 to 100.
    #[must_use]
    pub fn percent(&self, replica: u64) -> u32 {
        let matched = self.matched.get(&replica).copied().unwrap_or(0).min(self.last);
        u32::try_from(matched * 100 / self.last.max(1)).unwrap_or(100)
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{PeerStatus, ReplicaLag, ReplicaLoad};

    use super::*;

    fn leader(node_id: u64, term: u64, no_quorum: bool) -> (u64, NodeStatus) {
        let replica = ReplicaStatus {
            shard_id: 7,
            replica_id: node_id,
            term,
            no_quorum,
            role: "leader".into(),
            ..Default::default()
        };
        (node_id, NodeStatus { replicas: vec![replica], ..Default::default() })
    }

    #[test]
    fn a_measured_size_is_discarded_when_the_range_changes() {
        let status = |range_epoch, data_bytes| {
            let (node, mut status) = leader(1, 1, false);
            for replica in &mut status.replicas {
                (replica.range_epoch, replica.data_bytes) = (range_epoch, data_bytes);
            }
            Observed::new(0, &BTreeMap::from([(node, status)]))
        };
        let sizes = status(3, 4096).sizes();
        assert_eq!(status(3, 0).with_sizes(&sizes).bytes, BTreeMap::from([(7, 4096)]));
        assert_eq!(status(4, 0).with_sizes(&sizes).bytes, BTreeMap::new(), "it was cut, and would be cut again");
    }

    #[test]
    fn a_follower_that_lacks_few_but_large_entries_has_not_caught_up() {
        let caught_up = |lag_bytes, bytes_per_second| {
            let (node, mut status) = leader(1, 1, false);
            for replica in &mut status.replicas {
                replica.last_index = 100;
                replica.followers = vec![ReplicaLag { replica_id: 2, matched_index: 50, lag: 50, lag_bytes }];
                replica.load = Some(ReplicaLoad { bytes: bytes_per_second, ..ReplicaLoad::default() });
            }
            Observed::new(0, &BTreeMap::from([(node, status)])).groups[&7].caught_up(2)
        };
        assert!(caught_up(1 << 20, 0.0));
        assert!(!caught_up(50 << 20, 0.0));
        assert!(caught_up(50 << 20, 100e6), "that is half a second of this shard's traffic");
    }

    #[test]
    fn an_unfit_node_accumulates_downtime_unless_its_disk_is_merely_slow() {
        let unfit = |cause: UnfitCause| Some(Unfitness { cause: cause.into(), duration_ms: 7000, sync_ms: 0 });
        let peer = |node_id, cause| PeerStatus { node_id, unfitness: unfit(cause), ..PeerStatus::default() };
        let peers = vec![peer(4, UnfitCause::HungDisk), peer(5, UnfitCause::NoInboundLinks)];
        let statuses = [
            NodeStatus { peers, ..NodeStatus::default() },
            NodeStatus { unfitness: unfit(UnfitCause::HungDisk), ..NodeStatus::default() },
            NodeStatus { unfitness: unfit(UnfitCause::SlowDisk), ..NodeStatus::default() },
            NodeStatus { probation_ms: 1, ..NodeStatus::default() },
        ];
        let observed = Observed::new(0, &(1..).zip(statuses).collect());
        assert_eq!(observed.heard, BTreeSet::from([1, 3, 4]));
        assert_eq!([1, 2, 3, 4, 5].map(|node| observed.is_fit(node)), [true, false, false, false, false]);
        assert_eq!(observed.slow_for, BTreeMap::from([(3, Duration::from_secs(7))]));
        assert_eq!(observed.on_probation, BTreeSet::from([4]));
    }

    fn believed(answers: impl IntoIterator<Item = (u64, NodeStatus)>) -> Option<u64> {
        Observed::new(0, &answers.into_iter().collect()).groups.get(&7).map(|group| group.leader_node)
    }

    #[test]
    fn the_leader_of_the_highest_term_counts_unless_it_has_no_quorum() {
        assert_eq!(believed([leader(1, 3, false), leader(2, 4, false), leader(3, 2, false)]), Some(2));
        assert_eq!(believed([leader(1, 4, true), leader(2, 3, false)]), Some(2));
        assert_eq!(believed([leader(1, 4, true)]), None);
    }
}
