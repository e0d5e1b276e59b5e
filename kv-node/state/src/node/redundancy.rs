//! Keeps the nodes of a new cluster from being ready until the cluster survives the failure of one node.
//!
//! The catalog starts with one voter, and gets two more once three nodes have joined. Operators who start each node
//! after the previous one is ready must not deadlock, so a node waits only for nodes that are known to run: members,
//! and the nodes of its seed list.
//!
//! Invariants: once the check has passed without a warning, it never fails again; every wait is bounded, and ends in a
//! warning.
//!
//! Not here: waiting for this node's own replicas (catch_up); adding the voters (controller, repair).

use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_planner::edits::bootstrap::{DEFAULT_NAME, SYSTEM_REPLICAS};
use kv_node_planner::edits::voter_nodes;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{Catalog, KeyspaceState, NodeState};
use tokio::time::{Instant, timeout};

use super::shared::NodeShared;
use crate::observe::readiness::Check;

/// The smallest number of voters whose majority survives the failure of one.
const VOTERS_MIN: usize = SYSTEM_REPLICAS as usize;

/// After this time the node is ready with a warning: other nodes may be unable to reach it until it is ready.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Replaces [`WAIT_MAX`] while too few members are reachable for the catalog to get its voters.
const WAIT_FOR_SILENT_MAX: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How far a cluster has formed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Formation {
    /// The cluster tolerates one failure, or is too small to.
    Complete,
    /// The cluster waits for initial nodes that may be started only after this node is ready.
    AwaitsNodes,
    /// The cluster is forming without operator action. The text names the missing part.
    InProgress(&'static str),
}

impl Formation {
    /// A joint configuration of the catalog also needs a majority of its old voters, which may be a single node.
    fn unless_joint(self, is_joint: bool) -> Self {
        if is_joint && self == Self::Complete {
            Self::InProgress("the catalog has not finished a change of its voters")
        } else {
            self
        }
    }
}

/// Returns once the cluster has formed, and reports its progress under the readiness check `name` until then.
pub(super) async fn formed(shared: &NodeShared, name: &'static str) {
    let mut version = shared.current.watch();
    let mut waiting_since = None;
    let mut silent_since = None;
    let mut has_given_up = false;
    loop {
        let view = shared.view.load_full();
        let is_joint = shared.host.replica(SYSTEM_SHARD).is_some_and(|replica| replica.standing().joint);
        let first_nodes_run =
            seeds_are_first_nodes(&shared.config) || first_nodes_have_joined(&shared.config, view.catalog());
        let formation = formation(view.catalog(), first_nodes_run);
        let check = match formation.unless_joint(is_joint) {
            Formation::Complete => return,
            Formation::AwaitsNodes => {
                waiting_since = None;
                Check::Warned("the cluster waits for its first nodes and has no keyspace yet".to_owned())
            }
            Formation::InProgress(lack) => {
                let transport = shared.host.context().transport();
                let members = active_nodes(view.catalog()).count();
                let answering = active_nodes(view.catalog()).filter(|node| transport.alive(*node)).count();
                let is_stalled = members >= VOTERS_MIN && answering < VOTERS_MIN;
                silent_since = is_stalled.then(|| silent_since.unwrap_or_else(Instant::now));
                has_given_up |= waiting_since.get_or_insert_with(Instant::now).elapsed() >= WAIT_MAX
                    || silent_since.is_some_and(|since| since.elapsed() >= WAIT_FOR_SILENT_MAX);
                let why = format!("the cluster cannot lose a node yet: {lack}");
                if has_given_up { Check::Warned(why) } else { Check::Failed(why) }
            }
        };
        shared.readiness.set(name, check);
        drop(view);
        let _ = timeout(POLL_INTERVAL, version.changed()).await;
    }
}

/// Whether the seed list names all first nodes of a cluster of three or more. They run before the cluster is created.
fn seeds_are_first_nodes(config: &Config) -> bool {
    let expected = config.bootstrap_nodes() as usize;
    let is_name_of_all = matches!(config.join.as_slice(), [only] if *only != config.advertise);
    config.bootstrap && expected >= VOTERS_MIN && (is_name_of_all || config.join.len() >= expected)
}

/// Whether only the controller's next round delays the default keyspace. A node that merely joins cannot tell.
fn first_nodes_have_joined(config: &Config, catalog: &Catalog) -> bool {
    config.bootstrap && active_nodes(catalog).count() >= config.bootstrap_nodes() as usize
}

fn active_nodes(catalog: &Catalog) -> impl Iterator<Item = NodeId> {
    catalog.nodes.iter().filter(|node| node.state() == NodeState::Active).map(|node| NodeId(node.node_id))
}

fn formation(catalog: &Catalog, first_nodes_run: bool) -> Formation {
    let Some(system) = catalog.shards.iter().find(|shard| shard.shard_id == SYSTEM_SHARD.0) else {
        return Formation::InProgress("this node does not know the catalog");
    };
    if active_nodes(catalog).count() >= VOTERS_MIN {
        if voter_nodes(system).len() < VOTERS_MIN && !system.fewer_voters {
            return Formation::InProgress("the catalog has fewer than three voters");
        }
        let default = catalog.keyspaces.iter().find(|keyspace| keyspace.name == DEFAULT_NAME);
        if default.is_some_and(|keyspace| keyspace.state() == KeyspaceState::Creating) {
            return Formation::InProgress("the default keyspace is being created");
        }
    }
    let ever_had_keyspace = catalog.next_shard_id > SYSTEM_SHARD.0 + 1;
    match (ever_had_keyspace, first_nodes_run) {
        (true, _) => Formation::Complete,
        (false, true) => Formation::InProgress("its first nodes are joining"),
        (false, false) => Formation::AwaitsNodes,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Keyspace, Node, Replica, ReplicaRole, Shard};

    use super::*;

    fn catalog(nodes: u64, voters: u64, default: Option<KeyspaceState>) -> Catalog {
        let node = |node_id| Node { node_id, state: NodeState::Active.into(), ..Node::default() };
        let replica = |node_id| {
            let role = if node_id <= voters { ReplicaRole::Voter } else { ReplicaRole::Learner };
            Replica { replica_id: node_id, node_id, role: role.into() }
        };
        let keyspace =
            |state: KeyspaceState| Keyspace { name: DEFAULT_NAME.into(), state: state.into(), ..Keyspace::default() };
        Catalog {
            nodes: (1..=nodes).map(node).collect(),
            shards: vec![Shard { shard_id: 1, replicas: (1..=nodes).map(replica).collect(), ..Shard::default() }],
            keyspaces: default.map(keyspace).into_iter().collect(),
            next_shard_id: if default.is_some() { 5 } else { 2 },
            ..Catalog::default()
        }
    }

    fn waits(catalog: &Catalog, first_nodes_run: bool) -> bool {
        matches!(formation(catalog, first_nodes_run), Formation::InProgress(_))
    }

    #[test]
    fn three_nodes_wait_for_three_catalog_voters_and_the_default_keyspace() {
        for first_nodes_run in [false, true] {
            assert!(waits(&catalog(3, 1, Some(KeyspaceState::Ready)), first_nodes_run));
            assert!(waits(&catalog(3, 3, Some(KeyspaceState::Creating)), first_nodes_run));
            assert_eq!(formation(&catalog(3, 3, Some(KeyspaceState::Ready)), first_nodes_run), Formation::Complete);
        }
    }

    #[test]
    fn three_catalog_voters_are_not_enough_while_their_configuration_is_joint() {
        let formed = formation(&catalog(3, 3, Some(KeyspaceState::Ready)), true);
        assert!(matches!(formed.unless_joint(true), Formation::InProgress(_)));
        assert_eq!(formed.unless_joint(false), Formation::Complete);
    }

    #[test]
    fn a_node_waits_only_for_nodes_that_already_run() {
        for (nodes, voters) in [(1, 1), (2, 1), (4, 3)] {
            assert_eq!(formation(&catalog(nodes, voters, None), false), Formation::AwaitsNodes);
            assert!(waits(&catalog(nodes, voters, None), true));
        }
    }

    #[test]
    fn a_cluster_that_is_not_meant_to_have_three_voters_does_not_wait() {
        let three = || catalog(3, 1, Some(KeyspaceState::Ready));
        let (mut forced, mut draining) = (three(), three());
        forced.shards[0].fewer_voters = true;
        draining.nodes[2].set_state(NodeState::Draining);
        for catalog in [catalog(1, 1, Some(KeyspaceState::Ready)), forced, draining] {
            assert_eq!(formation(&catalog, true), Formation::Complete);
        }
    }

    #[test]
    fn a_single_node_knows_that_all_first_nodes_have_joined() {
        let have_joined = |bootstrap, bootstrap_nodes, nodes| {
            let config = Config { bootstrap, bootstrap_nodes, ..Config::default() };
            first_nodes_have_joined(&config, &catalog(nodes, 1, None))
        };
        assert!(have_joined(true, 0, 1) && have_joined(true, 3, 3));
        assert!(!have_joined(true, 3, 2) && !have_joined(false, 0, 2));
    }

    #[test]
    fn only_a_seed_list_of_all_first_nodes_proves_that_they_run() {
        let run = |bootstrap, bootstrap_nodes, join: &[&str]| {
            let join = join.iter().map(|seed| (*seed).to_owned()).collect();
            seeds_are_first_nodes(&Config {
                bootstrap,
                bootstrap_nodes,
                join,
                advertise: "a:1".into(),
                ..Config::default()
            })
        };
        let three = ["a:1", "b:1", "c:1"];
        assert!(run(true, 0, &three) && run(true, 3, &["all:1"]));
        assert!(!run(true, 3, &[]) && !run(true, 3, &["a:1"]) && !run(true, 5, &three));
        assert!(!run(false, 0, &three) && !run(true, 0, &three[..2]));
    }
}
