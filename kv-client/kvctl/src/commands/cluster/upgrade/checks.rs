//! The decisions of a rolling upgrade: which nodes to restart, when the next restart is safe, and when to stop. No I/O.

use std::collections::BTreeMap;

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{Node, NodeListing, NodeState, NodeStatus, Replica, ReplicaRole, Shard, ShardListing};
use kv_view::assessment::Assessment;
use kv_view::nodes::is_member;
use kv_view::shards::{leader_of, status_of};
use tokio::time::Instant;

/// The fewest voters that keep a quorum while one restarts.
const VOTERS_MIN: usize = 3;

/// The build to upgrade to. The feature level distinguishes builds whose versions omit the commit.
#[derive(Clone, Copy)]
pub(super) struct Build<'a> {
    pub(super) version: &'a str,
    pub(super) level: u32,
}

impl Build<'_> {
    /// Describes how a node's build differs from this one.
    fn mismatch(self, status: &NodeStatus) -> Option<String> {
        if status.version != self.version {
            return Some(format!("version {:?} instead of {:?}", status.version, self.version));
        }
        let level = status.known_feature_level;
        (level < self.level).then(|| format!("a build for feature level {level} instead of {}", self.level))
    }
}

/// A node to restart. Its host is safe to pass to ssh or a remote shell, even without quotes.
pub(super) struct Restart {
    pub(super) node: u64,
    pub(super) address: String,
    pub(super) host: String,
}

impl Restart {
    fn of(node: &Node) -> Result<Self, String> {
        let (host, port) = node.address.rsplit_once(':').unwrap_or_default();
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_plain = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte));
        if !is_plain || host.is_empty() || host.starts_with('-') || port.parse::<u16>().is_err() {
            return Err(format!("node {} advertises {:?}, which is not a plain HOST:PORT", node.node_id, node.address));
        }
        Ok(Self { node: node.node_id, address: node.address.clone(), host: host.to_owned() })
    }
}

/// The state of nodes and shards at some time between `requested` and `received`.
#[derive(Clone)]
pub(super) struct Sample {
    pub(super) nodes: Vec<NodeListing>,
    pub(super) shards: Vec<ShardListing>,
    pub(super) requested: Instant,
    pub(super) received: Instant,
}

impl Sample {
    fn members(&self) -> impl Iterator<Item = (&Node, Option<&NodeStatus>)> {
        let nodes = self.nodes.iter().filter(|listing| is_member(listing));
        nodes.filter_map(|listing| Some((listing.node.as_ref()?, listing.status.as_ref())))
    }

    fn status(&self, id: u64) -> Option<&NodeStatus> {
        self.members().find(|(node, _)| node.node_id == id)?.1
    }

    /// Returns the nodes that do not run `skipped`. The catalog's leader is last, so that the controller moves once.
    pub(super) fn restarts(&self, skipped: Option<Build<'_>>) -> Result<Vec<Restart>, String> {
        let controller = self.shards.iter().filter_map(leader_of).find(|leader| leader.shard_id == SYSTEM_SHARD.0);
        let pending = self
            .members()
            .filter(|(_, status)| skipped.zip(*status).is_none_or(|(build, status)| build.mismatch(status).is_some()));
        let mut restarts = pending.map(|(node, _)| Restart::of(node)).collect::<Result<Vec<_>, _>>()?;
        restarts.sort_by_key(|restart| controller.is_some_and(|leader| leader.node_id == restart.node));
        Ok(restarts)
    }

    /// Fails if one of the restarts would leave a shard without a quorum.
    pub(super) fn check_redundancy(&self, restarts: &[Restart]) -> Result<(), String> {
        let is_restarted = |voter: &&Replica| restarts.iter().any(|restart| restart.node == voter.node_id);
        for shard in self.shards.iter().filter_map(|listing| listing.shard.as_ref()) {
            if voters(shard).count() < VOTERS_MIN
                && let Some(voter) = voters(shard).find(is_restarted)
            {
                return Err(format!(
                    "shard {} has fewer than {VOTERS_MIN} voters and would be unavailable while node {} restarts: pass \
                     --allow-downtime to accept that",
                    shard.shard_id, voter.node_id
                ));
            }
        }
        Ok(())
    }

    /// Whether a new process serves the node. In a container it has the same PID, so the uptime counts too.
    fn has_restarted(&self, earlier: &Self, node: u64) -> bool {
        let elapsed = self.requested.saturating_duration_since(earlier.received).as_secs();
        self.status(node).zip(earlier.status(node)).is_some_and(|(now, then)| {
            // One second allows for clocks that run at different rates.
            now.pid != then.pid || now.uptime_seconds < then.uptime_seconds.saturating_add(elapsed).saturating_sub(1)
        })
    }

    /// Fails if any node other than `expected` has restarted.
    pub(super) fn check_undisturbed(&self, earlier: &Self, expected: Option<u64>) -> Result<(), String> {
        let mut others = self.members().map(|(node, _)| node.node_id).filter(|node| Some(*node) != expected);
        match others.find(|node| self.has_restarted(earlier, *node)) {
            Some(node) => Err(format!("node {node} restarted unexpectedly: check its log and the restart command")),
            None => Ok(()),
        }
    }

    /// Returns why the restart of a node is not complete yet. Fails if waiting cannot help.
    pub(super) fn check_restart(&self, earlier: &Self, node: u64, build: Build<'_>) -> Result<Option<String>, String> {
        self.check_undisturbed(earlier, Some(node))?;
        let Some(status) = self.status(node) else { return Ok(Some(format!("node {node} does not respond"))) };
        if !self.has_restarted(earlier, node) {
            return Ok(Some(format!("node {node} has not restarted")));
        }
        match build.mismatch(status) {
            Some(other) => Err(format!("the node came back with {other}: install the new build, or pass --to")),
            None => Ok(None),
        }
    }
}

fn voters(shard: &Shard) -> impl Iterator<Item = &Replica> {
    shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter)
}

/// Decides whether all voters have caught up. Under load the lag is never zero, so the target is the commit index that
/// each shard's leader reported first.
#[derive(Default)]
pub(super) struct CatchUp {
    targets: BTreeMap<u64, u64>,
}

impl CatchUp {
    /// Returns why no node may be restarted now.
    pub(super) fn obstacle(&mut self, sample: &Sample) -> Option<String> {
        let assessment = Assessment::of(&sample.nodes, &sample.shards);
        let sick = assessment.sick_nodes().into_iter().next().map(|sick| sick.description);
        sick.or_else(|| sample.members().find_map(|(node, status)| node_obstacle(node, status))).or_else(|| {
            for leader in sample.shards.iter().filter_map(leader_of) {
                self.targets.entry(leader.shard_id).or_insert(leader.committed_index);
            }
            sample.shards.iter().find_map(|listing| self.shard_obstacle(listing, &assessment))
        })
    }

    fn shard_obstacle(&self, listing: &ShardListing, assessment: &Assessment) -> Option<String> {
        let shard = listing.shard.as_ref()?;
        let id = shard.shard_id;
        let Some(target) = self.targets.get(&id).filter(|_| assessment.state(listing).is_available()) else {
            return Some(format!("shard {id} has no leader with a quorum"));
        };
        voters(shard).find_map(|voter| {
            let state = match status_of(listing, voter) {
                None => "is down",
                Some(status) if status.quarantined => "is quarantined",
                Some(status) if status.applied_index < *target => "has not caught up",
                Some(_) => return None,
            };
            Some(format!("the replica of shard {id} on node {} {state}", voter.node_id))
        })
    }
}

fn node_obstacle(node: &Node, status: Option<&NodeStatus>) -> Option<String> {
    let id = node.node_id;
    match status {
        None => Some(format!("node {id} does not respond")),
        Some(status) if status.read_only => Some(format!("the disk of node {id} is full")),
        Some(status) if !status.may_lead && node.state() == NodeState::Active => {
            Some(format!("node {id} cannot lead shards: {}", status.may_not_lead_reason))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::ReplicaStatus;

    use super::*;

    const NEW: Build<'static> = Build { version: "new", level: 0 };

    /// Three nodes of an old build with one shard, which node 1 leads.
    fn healthy() -> Sample {
        let status = NodeStatus { may_lead: true, uptime_seconds: 100, ..NodeStatus::default() };
        let node = |node_id| NodeListing {
            node: Some(Node { node_id, address: "host:1".into(), ..Node::default() }),
            status: Some(status.clone()),
            ..NodeListing::default()
        };
        let voter = |id| Replica { replica_id: id, node_id: id, role: ReplicaRole::Voter.into() };
        let replica = |id| ReplicaStatus {
            shard_id: 1,
            replica_id: id,
            node_id: id,
            role: if id == 1 { "leader" } else { "follower" }.into(),
            ..ReplicaStatus::default()
        };
        let shard = Some(Shard { shard_id: 1, replicas: (1..=3).map(voter).collect(), ..Shard::default() });
        let shards = vec![ShardListing { shard, replicas: (1..=3).map(replica).collect(), keyspace: String::new() }];
        Sample { nodes: (1..=3).map(node).collect(), shards, requested: Instant::now(), received: Instant::now() }
    }

    #[test]
    fn upgraded_nodes_are_skipped_and_the_controller_is_last() {
        let mut sample = healthy();
        sample.nodes[1].status.as_mut().unwrap().version = "new".into();
        let order = |build| sample.restarts(build).unwrap().iter().map(|restart| restart.node).collect::<Vec<_>>();
        assert_eq!(order(Some(NEW)), [3, 1]);
        assert_eq!(order(Some(Build { level: 1, ..NEW })), [2, 3, 1]);
        assert_eq!(order(None), [2, 3, 1]);
    }

    #[test]
    fn only_plain_addresses_reach_the_command() {
        let host = |address: &str| Restart::of(&Node { address: address.into(), ..Node::default() }).map(|it| it.host);
        assert_eq!(host("kv-1.example:7001").unwrap(), "kv-1.example");
        assert_eq!(host("[::1]:7001").unwrap(), "::1");
        for address in ["a;b:1", "$(a):1", "`a`:1", "a b:1", "-F:1", "[-F]:1", "a\nb:1", "a:1;b", "*:1", ":1", "a"] {
            assert!(host(address).is_err(), "{address}");
        }
    }

    #[test]
    fn a_voter_must_reach_the_first_commit_index_seen() {
        let mut sample = healthy();
        let mut catch_up = CatchUp::default();
        sample.shards[0].replicas[0].committed_index = 50;
        sample.shards[0].replicas[0].applied_index = 50;
        assert_eq!(catch_up.obstacle(&sample).unwrap(), "the replica of shard 1 on node 2 has not caught up");
        sample.shards[0].replicas[0].committed_index = 60;
        sample.shards[0].replicas.iter_mut().for_each(|replica| replica.applied_index = 50);
        assert_eq!(catch_up.obstacle(&sample), None);
        sample.shards[0].replicas[0].no_quorum = true;
        assert_eq!(catch_up.obstacle(&sample).unwrap(), "shard 1 has no leader with a quorum");
    }

    #[test]
    fn only_the_chosen_node_may_restart_and_it_must_run_the_new_build() {
        let before = healthy();
        let mut now = before.clone();
        assert_eq!(now.check_restart(&before, 2, NEW), Ok(Some("node 2 has not restarted".into())));
        now.nodes[1].status.as_mut().unwrap().uptime_seconds = 1;
        assert!(now.check_restart(&before, 2, NEW).unwrap_err().contains("instead of \"new\""));
        now.nodes[1].status.as_mut().unwrap().version = "new".into();
        assert_eq!(now.check_restart(&before, 2, NEW), Ok(None));
        assert!(now.check_restart(&before, 3, NEW).unwrap_err().starts_with("node 2 restarted unexpectedly"));
    }
}
