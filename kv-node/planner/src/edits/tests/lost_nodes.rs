//! The cluster gives up a node only while no shard needs it, and readmits a lost node that a shard needs.

use kv_node_catalog::change::Change;
use kv_proto::pb::admin::v1::{ActionState, KeyspaceState, NodeStatus, Replica, ReplicaRole, ReplicaStatus, Shard};

use super::*;

const SHARD: u64 = 2;

/// Nodes 1 to 4 at `a:1` to `a:4`, the catalog on node 1, and shard 2 with these voters. Replica ids are node ids.
fn cluster(voters: &[u64]) -> Records {
    let request = CreateKeyspaceRequest { name: "shop".into(), shards: 1, ..Default::default() };
    let (change, _) = keyspaces::create(&one_node(), &request, |_| true, 7).unwrap();
    let mut records = change.applied_to(&one_node(), Timestamp(2));
    for instance in 2..=4 {
        records = join(&records, instance, &format!("a:{instance}")).0;
    }
    let voter = |id: &u64| Replica { replica_id: *id, node_id: *id, role: ReplicaRole::Voter.into() };
    let shard = records.shards.get_mut(&SHARD).unwrap();
    *shard = Shard { replicas: voters.iter().map(voter).collect(), creating: false, ..shard.clone() };
    records
}

fn follower(id: u64, voters: &[u64]) -> ReplicaStatus {
    ReplicaStatus {
        shard_id: SHARD,
        replica_id: id,
        node_id: id,
        role: "follower".into(),
        last_index: 9,
        voter_replica_ids: voters.to_vec(),
        ..Default::default()
    }
}

fn reports(replicas: impl IntoIterator<Item = ReplicaStatus>) -> Responders {
    let node =
        |replica: ReplicaStatus| NodeStatus { node_id: replica.node_id, replicas: vec![replica], ..Default::default() };
    Responders::reporting(replicas.into_iter().map(node).collect())
}

/// The voters 2, 3 and 4, of which these respond.
fn responding(nodes: &[u64]) -> Responders {
    reports(nodes.iter().map(|id| follower(*id, &[2, 3, 4])))
}

fn ask(records: &Records, instance: u8, node: u64, responders: &Responders) -> Result<Change, ServiceError> {
    let request = request(instance, &format!("a:{node}"));
    nodes::join(records, &request, &Bytes::new(), responders, 9).map(|(change, _)| change)
}

fn apply(records: &Records, change: Result<Change, ServiceError>) -> Records {
    change.unwrap().applied_to(records, Timestamp(records.version + 1))
}

/// Returns why a new node at the address of node 4 has to wait, and checks that a removal is refused too.
fn why_needed(records: &Records, responders: &Responders) -> String {
    let removal = nodes::remove(records, 4, &["not-drained".to_owned()], responders);
    assert!(matches!(removal, Err(ServiceError::Refused { .. })), "{removal:?}");
    match ask(records, 99, 4, responders) {
        Err(ServiceError::NotReady { why, .. }) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_node_waits_while_a_shard_needs_the_member_at_its_address() {
    let why = why_needed(&cluster(&[2, 3, 4]), &responding(&[2]));
    assert!(why.contains("shard 2 of keyspace shop would keep 1 of 3") && why.contains("unsafe-recover"), "{why}");
    let why = why_needed(&cluster(&[4]), &responding(&[]));
    assert!(why.contains("volume is mounted") && why.contains("delete keyspace shop"), "{why}");
    let catalog = ask(&cluster(&[2]), 11, 1, &responding(&[2])).unwrap_err().to_string();
    assert!(catalog.contains("shard 1 of keyspace system") && !catalog.contains("delete"), "{catalog}");
}

#[test]
fn of_two_new_nodes_only_the_first_replaces_a_voter_even_if_reports_are_stale() {
    let records = cluster(&[2, 3, 4]);
    let records = apply(&records, ask(&records, 13, 3, &responding(&[2, 4])));
    assert_eq!(records.nodes[&3].state(), NodeState::Lost);
    why_needed(&records, &responding(&[2, 3]));
}

#[test]
fn a_voter_without_data_does_not_count_towards_the_majority() {
    let records = cluster(&[2, 3, 4]);
    let sound = || follower(3, &[2, 3, 4]);
    let empty = ReplicaStatus { role: "learner".into(), last_index: 0, ..follower(3, &[]) };
    let absent = ReplicaStatus { shard_id: 9, ..sound() };
    for third in [empty, absent, ReplicaStatus { quarantined: true, ..sound() }] {
        why_needed(&records, &reports([follower(2, &[2, 3, 4]), third]));
    }
}

#[test]
fn the_voters_of_the_raft_group_count_before_the_catalog_shows_them() {
    let mut records = cluster(&[2, 3, 4]);
    let joint = |id| ReplicaStatus { joint: true, ..follower(id, &[2, 3, 4]) };
    assert!(why_needed(&records, &reports([joint(2), joint(3)])).contains("change of its voters"));
    records.shards.get_mut(&SHARD).unwrap().replicas[2].set_role(ReplicaRole::Learner);
    why_needed(&records, &reports([follower(2, &[2, 4]), follower(3, &[2, 4])]));
    assert!(ask(&records, 14, 4, &reports([follower(2, &[2, 3])])).is_ok());
}

#[test]
fn the_shards_of_a_keyspace_that_is_being_deleted_need_no_node() {
    let mut records = cluster(&[4]);
    let keyspace = records.shards[&SHARD].keyspace_id;
    records.keyspaces.get_mut(&keyspace).unwrap().set_state(KeyspaceState::Deleting);
    let (_, node) = nodes::remove(&records, 4, &["not-drained".to_owned()], &responding(&[])).unwrap();
    assert_eq!(node.state(), NodeState::Lost);
    assert!(ask(&records, 14, 4, &responding(&[])).is_ok());
}

#[test]
fn a_lost_node_is_readmitted_only_while_a_shard_needs_it() {
    let records = cluster(&[2, 3, 4]);
    let records = apply(&records, ask(&records, 14, 4, &responding(&[2, 3])));
    let move_away = MoveReplicaRequest { shard_id: SHARD, from_node_id: 4, to_node_id: 5, epoch: 0 };
    let records = apply(&records, actions::move_replica(&records, &move_away, 9).map(|(change, _)| change));
    assert!(matches!(ask(&records, 4, 4, &responding(&[2, 3])), Err(ServiceError::Refused { .. })));

    let request = request(4, "a:4");
    let returned = nodes::join(&records, &request, &Bytes::new(), &responding(&[2]), 20);
    let records = apply(&records, returned.map(|(change, _)| change));
    assert_eq!(records.nodes[&4].state(), NodeState::Active);
    assert!(records.actions.values().all(|action| action.state() == ActionState::Cancelled));
    // It is the member at its address again, although node 5 has joined there later.
    why_needed(&records, &responding(&[2]));
}
