//! The table of cluster states, each with the assessment that all outputs must show.

use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::UnfitCause::{HungDisk, NoInboundLinks, NoOutboundLinks, SlowDisk};

use super::cluster::Cluster;

/// One row. Node 1 is the only endpoint, and serves the console.
#[derive(Clone, Copy)]
pub(super) struct State {
    pub(super) name: &'static str,
    pub(super) arrange: fn(&mut Cluster),
    /// The verdict of `kvctl health`.
    pub(super) is_healthy: bool,
    /// The state of the data shard.
    pub(super) shard: &'static str,
    pub(super) sick: &'static [Sick],
    /// Doctor's findings, as `severity problem`, without repetitions.
    pub(super) findings: &'static [&'static str],
    /// Whether doctor suggests giving up a node's data.
    pub(super) gives_up_a_node: bool,
    /// Why a rolling upgrade does not begin.
    pub(super) obstacle: Option<&'static str>,
    /// The findings of the console and the webhook, if they differ because only kvctl can ask a second node.
    pub(super) local_findings: Option<&'static [&'static str]>,
}

/// A sick node.
pub(super) struct Sick {
    pub(super) node: u64,
    /// The cause in JSON.
    pub(super) cause: &'static str,
    /// The cause in a sentence.
    pub(super) text: &'static str,
    /// The cause in a table.
    pub(super) word: &'static str,
}

const fn hung(node: u64) -> Sick {
    Sick { node, cause: "hung_disk", text: "is sick: its disk hangs", word: "disk hangs" }
}

const HEALTHY: State = State {
    name: "healthy",
    arrange: |_| {},
    is_healthy: true,
    shard: "serving",
    sick: &[],
    findings: &[],
    gives_up_a_node: false,
    obstacle: None,
    local_findings: None,
};

const HUNG_FOLLOWER: State = State {
    name: "a follower's disk hangs",
    arrange: |cluster| cluster.make_unfit(3, HungDisk),
    is_healthy: false,
    sick: &[hung(3)],
    findings: &["critical disk-hung"],
    obstacle: Some("node 3 is sick: its disk hangs"),
    ..HEALTHY
};

pub(super) const STATES: &[State] = &[
    HEALTHY,
    State {
        name: "a follower is dead",
        arrange: |cluster| cluster.kill(3),
        findings: &["critical node-down"],
        gives_up_a_node: true,
        obstacle: Some("node 3 does not respond"),
        ..HEALTHY
    },
    State {
        name: "both followers have just died",
        arrange: |cluster| [2, 3].into_iter().for_each(|node| cluster.kill(node)),
        is_healthy: false,
        shard: "no quorum",
        findings: &["critical no-quorum", "critical node-down"],
        gives_up_a_node: true,
        obstacle: Some("node 2 does not respond"),
        ..HEALTHY
    },
    State {
        name: "an election is running",
        arrange: |cluster| cluster.status(1).replicas[1].role = "candidate".into(),
        is_healthy: false,
        shard: "no leader",
        findings: &["critical no-leader"],
        obstacle: Some("shard 4 has no leader with a quorum"),
        ..HEALTHY
    },
    State {
        name: "the leader hears from no majority",
        arrange: |cluster| cluster.status(1).replicas[1].no_quorum = true,
        is_healthy: false,
        shard: "no quorum",
        findings: &["critical no-quorum"],
        obstacle: Some("shard 4 has no leader with a quorum"),
        ..HEALTHY
    },
    State {
        name: "both followers are empty",
        arrange: |cluster| {
            for id in [2, 3] {
                let (shard_id, role) = (4, "learner".into());
                cluster.status(id).replicas[1] =
                    pb::ReplicaStatus { shard_id, replica_id: id, node_id: id, role, ..Default::default() };
            }
        },
        is_healthy: false,
        shard: "no quorum",
        findings: &["critical voters-empty"],
        obstacle: Some("shard 4 has no leader with a quorum"),
        ..HEALTHY
    },
    State {
        name: "all disks are full, on an older build",
        arrange: |cluster| cluster.statuses.values_mut().for_each(|status| status.read_only = true),
        shard: "read-only",
        findings: &["critical disk-full"],
        obstacle: Some("the disk of node 1 is full"),
        ..HEALTHY
    },
    HUNG_FOLLOWER,
    State {
        name: "a disk hangs so that its node reports no status",
        arrange: |cluster| {
            cluster.make_unfit(3, HungDisk);
            cluster.mute(3);
        },
        ..HUNG_FOLLOWER
    },
    State {
        name: "the disks of both followers hang",
        arrange: |cluster| [2, 3].into_iter().for_each(|node| cluster.make_unfit(node, HungDisk)),
        shard: "no quorum",
        sick: &[hung(2), hung(3)],
        findings: &["critical no-quorum", "critical disk-hung"],
        obstacle: Some("node 2 is sick: its disk hangs"),
        ..HUNG_FOLLOWER
    },
    State {
        name: "the leader's disk hangs, on an older build",
        arrange: |cluster| {
            cluster.status(1).storage = Some(pb::StorageStatus { log_sync_us: 30_000_000, ..Default::default() });
        },
        shard: "no quorum",
        sick: &[hung(1)],
        findings: &["critical no-quorum", "critical disk-hung"],
        obstacle: Some("node 1 is sick: its disk hangs"),
        ..HUNG_FOLLOWER
    },
    State {
        name: "a disk is slow",
        arrange: |cluster| cluster.make_unfit(3, SlowDisk),
        sick: &[Sick { node: 3, cause: "slow_disk", text: "is sick: its disk is much slower", word: "slow disk" }],
        findings: &["warning disk-slow"],
        obstacle: Some("node 3 is sick: its disk is much slower"),
        ..HEALTHY
    },
    State {
        name: "connections to a node are dropped",
        arrange: |cluster| {
            cluster.make_unfit(3, NoInboundLinks);
            [1, 2].into_iter().for_each(|from| cluster.cut(from, 3));
        },
        sick: &[Sick { node: 3, cause: "no_inbound_links", text: "cannot connect to it", word: "cut off" }],
        findings: &["critical node-cut-off"],
        obstacle: Some("node 3 is sick: the other nodes cannot connect to it"),
        ..HEALTHY
    },
    State {
        name: "connections from the endpoint are dropped",
        arrange: |cluster| {
            cluster.make_unfit(1, NoOutboundLinks);
            [2, 3].into_iter().for_each(|to| cluster.cut(1, to));
            cluster.status(1).replicas.iter_mut().for_each(|replica| replica.role = "follower".into());
            cluster.status(2).replicas.iter_mut().for_each(|replica| replica.role = "leader".into());
        },
        sick: &[Sick { node: 1, cause: "no_outbound_links", text: "it cannot connect to the", word: "cut off" }],
        findings: &["critical node-cut-off"],
        obstacle: Some("node 1 is sick: it cannot connect"),
        local_findings: Some(&["critical catalog-unreadable", "critical node-cut-off"]),
        ..HEALTHY
    },
    State {
        name: "only the endpoint cannot reach a node",
        arrange: |cluster| cluster.cut(1, 3),
        findings: &["warning link-down"],
        local_findings: Some(&["warning node-unresponsive"]),
        ..HEALTHY
    },
    State {
        name: "a node sends heartbeats, but no status",
        arrange: |cluster| cluster.mute(3),
        sick: &[Sick { node: 3, cause: "unresponsive", text: "does not report its status", word: "unresponsive" }],
        findings: &["warning node-unresponsive"],
        obstacle: Some("node 3 is sick: it sends heartbeats"),
        ..HEALTHY
    },
    State {
        name: "a node has recovered",
        arrange: |cluster| (cluster.status(3).probation_ms, cluster.status(3).may_lead) = (50_000, false),
        findings: &["note node-recovering"],
        obstacle: Some("node 3 cannot lead shards"),
        ..HEALTHY
    },
    State {
        name: "the endpoint's catalog has a shard that was merged away",
        arrange: Cluster::merge_without_node_1,
        local_findings: Some(&["warning catalog-outdated"]),
        ..HEALTHY
    },
    State {
        name: "two voters share a zone",
        arrange: |cluster| {
            cluster.catalog.nodes.iter_mut().zip(["a", "a", "b"]).for_each(|(node, zone)| node.zone = zone.into());
        },
        findings: &["note zone-quorum"],
        ..HEALTHY
    },
    State {
        name: "a standby lags",
        arrange: |cluster| {
            let link = pb::KeyspaceLink { role: pb::LinkRole::Follows.into(), ..Default::default() };
            cluster.catalog.keyspaces[1].link = Some(link);
            cluster.status(1).standbys =
                vec![pb::StandbyStatus { keyspace: "default".into(), reached_ms: Some(1000), lag_ms: 0 }];
        },
        findings: &["warning standby-behind"],
        ..HEALTHY
    },
];
