//! The additional check of `/readyz?rejoined`: whether an orchestrator may stop the next node.
//!
//! A node has rejoined once it has links in both directions to a quorum and to every node that those nodes reach, its
//! voters have caught up, and it has taken over the replicas of a lost node at its address.
//!
//! Invariants:
//! - once the check has passed, it never fails again, so a later outage does not make the remaining nodes unready;
//! - it waits only for what the running nodes can achieve. If they cannot form a quorum, because the others are known to
//!   be down, it gives a warning and goes on checking. Otherwise an update could not repair the other nodes;
//! - a full disk fails the check only while the node lacks the replicas of a lost node;
//! - a peer that times out or rejects this node is not known to be down, because the fault may be this node's.
//!
//! Not here: the checks of plain `/readyz` (`catch_up`, `secret_check`, `fitness`), which do not wait for unreachable
//! nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::log;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeState, NodeStatus};
use kv_proto::pb::raft::v1::IntroduceResponse;
use kv_proto::words;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::catch_up::{BACKOFF_MAX, BACKOFF_MIN, CatchUpTargets, own};
use super::quorum;
use super::shared::NodeShared;
use crate::cluster::membership::members::is_rejected;
use crate::cluster::peers::{ProbeError, STATUS_TIMEOUT};
use crate::observe::readiness::Check;
use crate::router::{has_quorum, voters};

/// How long the other nodes must be down before this node stops waiting for them. Nodes that restart together are back
/// sooner.
const DOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a shard with a quorum may be without a leader, whose log tells this node how far it is behind.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Updates the check until it passes.
pub(super) async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let until_rejoined = async {
        let mut progress = Progress::default();
        let mut pause = BACKOFF_MIN;
        loop {
            let check = progress.check(&shared).await;
            shared.readiness.set_rejoined(check.clone());
            if check == Check::Passed {
                log::info!("this node is in contact with the cluster and has caught up");
                return;
            }
            // A new link may complete the quorum.
            let mut alive = shared.host.context().transport().watch_alive();
            let has_changed = tokio::time::timeout(pause, alive.changed()).await.is_ok_and(|changed| changed.is_ok());
            pause = if has_changed { BACKOFF_MIN } else { (pause * 2).min(BACKOFF_MAX) };
        }
    };
    cancel.run_until_cancelled(until_rejoined).await;
}

#[derive(Default)]
struct Progress {
    targets: CatchUpTargets,
    /// Since when this node has been in contact with a quorum.
    in_contact_since: Option<Instant>,
    /// Since when all nodes that it does not reach have been down.
    down_since: Option<Instant>,
}

impl Progress {
    async fn check(&mut self, shared: &NodeShared) -> Check {
        let node = shared.node();
        let linked = quorum::linked(shared);
        let asked = GetNodeStatusRequest { brief: false, without_sizes: true };
        let others = linked.iter().filter(|other| **other != node);
        let statuses = join_all(others.map(|other| shared.peers.status(*other, asked))).await;
        let statuses: Vec<NodeStatus> = statuses.into_iter().flatten().collect();
        self.targets.learn(statuses.iter());
        let view = shared.view.load_full();
        let members: BTreeSet<NodeId> = view.members().map(|member| NodeId(member.node_id)).collect();
        let contact = Contact::new(node, &members, &linked, &statuses);
        let is_alone = contact.reached.len() == 1 && members.len() > 1;
        if view.version() == 0
            || is_alone
            || matches!(quorum::check_reach(&view, node, &contact.reached), Check::Failed(_))
        {
            self.in_contact_since = None;
            return self.without_quorum(shared, &(&members - &contact.reached)).await;
        }
        self.down_since = None;
        if !contact.missed.is_empty() {
            let missed = list(&contact.missed);
            return Check::Failed(format!("it has no link in both directions with {missed}, unlike other nodes"));
        }
        let in_contact_for = self.in_contact_since.get_or_insert_with(Instant::now).elapsed();
        let inherited = || check_inherited(&view, node, &contact.reached);
        if !shared.host.context().takes_entries() {
            return match inherited() {
                Check::Failed(why) => Check::Failed(format!("{why}, and its disk is full")),
                Check::Passed | Check::Warned(_) => {
                    Check::Warned("it cannot catch up, because its disk is full".to_owned())
                }
            };
        }
        let may_elect = |shard: &&Arc<ShardInfo>| has_quorum(shard, |voter| contact.reached.contains(&voter));
        let has_leader = |shard: &Arc<ShardInfo>| {
            self.targets.has_leader(shard.id()) || shared.host.replica(shard.id()).is_some_and(|own| own.is_leader())
        };
        let mut voted_in = view.shards().filter(|shard| is_voter(shard, node)).filter(may_elect);
        if in_contact_for < ELECTION_TIMEOUT
            && let Some(shard) = voted_in.find(|shard| !has_leader(shard))
        {
            return Check::Failed(format!("shard {} has no leader yet", shard.id()));
        }
        let behind = self.targets.missing(view.version(), |shard| own(shared, shard));
        behind.map_or_else(inherited, Check::Failed)
    }

    async fn without_quorum(&mut self, shared: &NodeShared, unreached: &BTreeSet<NodeId>) -> Check {
        if unreached.is_empty() {
            return Check::Failed("it does not know the other nodes yet".to_owned());
        }
        let reasons = join_all(unreached.iter().map(|node| why_not_down(shared, *node))).await;
        let nodes = list(unreached);
        if let Some(why) = reasons.into_iter().flatten().next() {
            self.down_since = None;
            return Check::Failed(format!("it has had no contact with {nodes} since it started: {why}"));
        }
        let why = format!("the cluster is down, because no process runs as {nodes}");
        let down_for = self.down_since.get_or_insert_with(Instant::now).elapsed();
        if down_for < DOWN_TIMEOUT { Check::Failed(why) } else { Check::Warned(why) }
    }
}

/// The members with which a node can exchange Raft messages.
#[derive(Debug, PartialEq, Eq)]
struct Contact {
    /// The node itself, and the members that have confirmed a link in each direction.
    reached: BTreeSet<NodeId>,
    /// The members that lack such a link, although another member is connected to them.
    missed: BTreeSet<NodeId>,
}

impl Contact {
    /// `linked` has the nodes to which the link of `own` is up, and `statuses` the responses of those nodes.
    fn new(own: NodeId, members: &BTreeSet<NodeId>, linked: &BTreeSet<NodeId>, statuses: &[NodeStatus]) -> Self {
        let links = |status: &NodeStatus| -> BTreeSet<NodeId> {
            status.peers.iter().filter(|peer| peer.connected).map(|peer| NodeId(peer.node_id)).collect()
        };
        let (mutual, one_way): (Vec<_>, Vec<_>) = statuses.iter().partition(|status| links(status).contains(&own));
        let reached = mutual.iter().map(|status| NodeId(status.node_id)).chain([own]).collect();
        let unlinked = mutual.iter().copied().flat_map(links).filter(|node| !linked.contains(node));
        let missed = unlinked.chain(one_way.iter().map(|status| NodeId(status.node_id)));
        Self { reached, missed: missed.filter(|node| members.contains(node)).collect() }
    }
}

/// Returns `None` if a member is known to be down, and otherwise what this node observes at its address.
async fn why_not_down(shared: &NodeShared, node: NodeId) -> Option<String> {
    let address = shared.peers.address(node).ok()?;
    let instance_id = shared.view.load().node(node)?.instance_id.clone();
    let why = match shared.peers.probe(&address, STATUS_TIMEOUT).await {
        Ok(answer) if shows_absence(&answer, &instance_id) => return None,
        Ok(answer) if answer.instance_id != instance_id => "another node responds there".to_owned(),
        Ok(_) => "it runs, but the links are not up in both directions".to_owned(),
        Err(ProbeError::Dial(error)) if error.is_refused() => return None,
        // A node that cannot resolve its own name either is asking the wrong name server.
        Err(ProbeError::Dial(error))
            if error.is_unknown_host() && !kv_net::names::resolve(&shared.config.advertise).await.is_empty() =>
        {
            return None;
        }
        Err(error) => error.to_string(),
    };
    Some(format!("{address}: {why}"))
}

/// Whether the response at a member's address shows that the member cannot vote: the process there has an empty data
/// directory, or the other nodes reject it.
fn shows_absence(answer: &IntroduceResponse, instance_id: &[u8]) -> bool {
    if answer.instance_id == instance_id { is_rejected(answer) } else { answer.cluster_id.is_empty() }
}

/// Checks that this node has taken over the replicas of the lost nodes that had its address, unless other nodes have.
fn check_inherited(view: &CatalogView, node: NodeId, reached: &BTreeSet<NodeId>) -> Check {
    let Some(own) = view.node(node).filter(|own| own.state() == NodeState::Active) else { return Check::Passed };
    let lost = view.catalog().nodes.iter().filter(|other| other.state() == NodeState::Lost);
    let predecessors: BTreeSet<u64> =
        lost.filter(|other| other.address == own.address).map(|other| other.node_id).collect();
    let is_inherited = |shard: &&Arc<ShardInfo>| {
        !is_voter(shard, node)
            && shard.descriptor.replicas.iter().any(|replica| predecessors.contains(&replica.node_id))
    };
    let due: Vec<_> = view.shards().filter(is_inherited).collect();
    let has_quorum = |shard: &ShardInfo| has_quorum(shard, |voter| reached.contains(&voter));
    let is_controlled = view.shard(SYSTEM_SHARD).is_some_and(|catalog| has_quorum(catalog));
    let copyable = due.iter().filter(|shard| is_controlled && has_quorum(shard)).count();
    match (due.len(), copyable) {
        (0, _) => Check::Passed,
        (due, 0) => Check::Warned(format!("{due} replicas of the node that it replaces have no quorum to copy from")),
        (due, _) => Check::Failed(format!("it still lacks {due} replicas of the node that it replaces")),
    }
}

fn is_voter(shard: &ShardInfo, node: NodeId) -> bool {
    voters(shard).any(|voter| voter == node)
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    words::nodes(&nodes.iter().map(|node| node.0).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Catalog, Node, PeerStatus, Replica, ReplicaRole, Shard};
    use kv_proto::pb::raft::v1::Hello;

    use super::*;

    fn set(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// The contact of node 1 of three. Each response is a node and the nodes to which it is connected.
    fn contact(linked: &[u64], responses: &[(u64, &[u64])]) -> Contact {
        let peer = |node_id: &u64| PeerStatus { node_id: *node_id, connected: true, ..PeerStatus::default() };
        let status = |(node_id, peers): &(u64, &[u64])| NodeStatus {
            node_id: *node_id,
            peers: peers.iter().map(peer).collect(),
            ..NodeStatus::default()
        };
        Contact::new(NodeId(1), &set(&[1, 2, 3]), &set(linked), &responses.iter().map(status).collect::<Vec<_>>())
    }

    #[test]
    fn a_node_needs_links_in_both_directions_with_every_node_that_its_peers_reach() {
        let expect = |reached, missed| Contact { reached: set(reached), missed: set(missed) };
        assert_eq!(contact(&[1, 2, 3], &[(2, &[1, 3]), (3, &[1, 2])]), expect(&[1, 2, 3], &[]));
        assert_eq!(contact(&[1, 2], &[(2, &[1, 9])]), expect(&[1, 2], &[]), "node 3 is down, and 9 was removed");
        assert_eq!(contact(&[1, 2], &[(2, &[1, 3])]), expect(&[1, 2], &[3]));
        assert_eq!(contact(&[1, 2, 3], &[(2, &[1, 3]), (3, &[2])]), expect(&[1, 2], &[3]), "node 3 has stale DNS");
        assert_eq!(contact(&[1, 2, 3], &[(2, &[1, 3])]), expect(&[1, 2], &[]), "node 3 is slow to report");
    }

    #[test]
    fn a_process_without_the_data_of_a_member_shows_that_the_member_is_down() {
        let is_down = |instance_id: &'static str, cluster_id: &str, hello| {
            let cluster_id = cluster_id.to_owned();
            let answer = IntroduceResponse { instance_id: instance_id.into(), cluster_id, hello, seeds: Vec::new() };
            shows_absence(&answer, b"member")
        };
        assert!(is_down("new", "", None) && is_down("member", "x", Some(Hello::default())));
        assert!(!is_down("member", "x", None) && !is_down("other", "x", None));
    }

    /// Node 4 has replaced node 3. The catalog's replicas are on `voters` and `learners`.
    fn inherited(node: u64, voters: &[u64], learners: &[u64], reached: &[u64]) -> Check {
        let member = |(node_id, address, state): (u64, &str, NodeState)| Node {
            node_id,
            address: address.to_owned(),
            state: state.into(),
            ..Node::default()
        };
        let active = NodeState::Active;
        let nodes = [(1, "a:1", active), (2, "b:1", active), (3, "c:1", NodeState::Lost), (4, "c:1", active)];
        let replicas = |nodes: &[u64], role: ReplicaRole| -> Vec<Replica> {
            nodes.iter().map(|node| Replica { replica_id: *node, node_id: *node, role: role.into() }).collect()
        };
        let replicas = [replicas(voters, ReplicaRole::Voter), replicas(learners, ReplicaRole::Learner)].concat();
        let catalog = Catalog {
            format: kv_node_catalog::records::FORMAT,
            version: 1,
            nodes: nodes.map(member).to_vec(),
            shards: vec![Shard { shard_id: SYSTEM_SHARD.0, replicas, ..Shard::default() }],
            ..Catalog::default()
        };
        check_inherited(&CatalogView::new(catalog).unwrap(), NodeId(node), &set(reached))
    }

    #[test]
    fn a_node_with_a_new_volume_waits_for_the_replicas_that_can_be_copied() {
        let all = [1, 2, 4];
        assert!(matches!(inherited(4, &[1, 2, 3], &[], &all), Check::Failed(_)));
        assert!(matches!(inherited(4, &[1, 2, 3], &[4], &all), Check::Failed(_)));
        assert_eq!(inherited(4, &[1, 2, 3, 4], &[], &all), Check::Passed);
        assert_eq!(inherited(4, &[1, 2], &[], &all), Check::Passed, "no replica of node 3 is left");
        assert!(matches!(inherited(4, &[1, 2, 3], &[], &[1, 4]), Check::Warned(_)));
        assert!(matches!(inherited(4, &[3], &[], &all), Check::Warned(_)), "the only copy is lost");
        assert_eq!(inherited(2, &[1, 3], &[], &all), Check::Passed, "node 2 replaces no node");
    }
}
