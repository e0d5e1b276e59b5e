mod identities;
mod lost_nodes;
mod references;
mod retention;

use bytes::Bytes;
use kv_node_catalog::records::Records;
use kv_proto::errors::ServiceError;
use kv_proto::levels::{FAST_FAILOVER, FIRST, REDIS_KEYSPACES, SPLITS};
use kv_proto::pb::access::v1::SecurityMode;
use kv_proto::pb::admin::v1::{
    ChangeVotersRequest, CreateKeyspaceRequest, Keyspace, KeyspaceKind, LeaderZones, MoveReplicaRequest, Node,
    NodeState, SplitMode, UpdateKeyspaceRequest, UpdateNodeRequest,
};
use kv_proto::pb::raft::v1::JoinRequest;
use kv_proto::timestamp::Timestamp;

use super::survival::Responders;
use super::{actions, balance, bootstrap, keyspaces, nodes};

fn one_node() -> Records {
    let node = Node { node_id: 1, address: "a:1".into(), instance_id: vec![1; 16].into(), ..active() };
    let sizes = bootstrap::InitialSizes { bootstrap_nodes: 1, default_shards: 2 };
    bootstrap::first_records("c", node, sizes, FIRST, SecurityMode::Open, Vec::new())
        .applied_to(&Records::default(), Timestamp(1))
}

fn active() -> Node {
    Node { state: NodeState::Active.into(), ..Default::default() }
}

fn request(instance: u8, address: &str) -> JoinRequest {
    JoinRequest { instance_id: vec![instance; 16].into(), address: address.into(), ..Default::default() }
}

fn join(records: &Records, instance: u8, address: &str) -> (Records, Node) {
    let (change, node) =
        nodes::join(records, &request(instance, address), &Bytes::new(), &Responders::default(), 7).unwrap();
    (change.applied_to(records, Timestamp(records.version + 1)), node)
}

#[test]
fn joining_twice_gives_the_same_node() {
    let (records, first) = join(&one_node(), 2, "a:2");
    let (change, second) = nodes::join(&records, &request(2, "a:2"), &Bytes::new(), &Responders::default(), 9).unwrap();
    assert_eq!((first.node_id, change.is_empty()), (2, true));
    assert_eq!(first, second);
}

#[test]
fn a_join_sets_only_the_zone_and_weight_that_it_names() {
    let join = |records: &Records, zone: Option<&str>, weight| {
        let request =
            JoinRequest { zone: zone.map(str::to_owned), weight, known_feature_level: SPLITS, ..request(2, "a:2") };
        nodes::join(records, &request, &Bytes::new(), &Responders::default(), 7)
    };
    let placement = |records: &Records, zone: Option<&str>, weight| {
        let (_, node) = join(records, zone, weight).unwrap();
        format!("{}/{}", node.zone, node.weight)
    };
    assert_eq!(placement(&with_keyspace(SPLITS - 1), Some("a"), Some(50)), "/0");
    let records = with_keyspace(SPLITS);
    let (change, _) = join(&records, Some("a"), Some(50)).unwrap();
    let records = change.applied_to(&records, Timestamp(3));
    assert_eq!(placement(&records, None, None), "a/50");
    assert_eq!(placement(&records, Some("b"), None), "b/50");
    assert_eq!(placement(&records, None, Some(200)), "a/200");
    assert!(
        matches!(join(&records, Some("a b"), Some(0)), Err(ServiceError::Invalid { violations }) if violations.len() == 2)
    );
}

#[test]
fn a_node_that_returns_at_another_address_keeps_its_id() {
    let (records, node) = join(&one_node(), 1, "b:1");
    assert_eq!((node.node_id, node.address.as_str()), (1, "b:1"));
    assert_eq!(records.nodes.len(), 1);
}

#[test]
fn a_new_instance_at_the_address_of_another_marks_that_one_lost() {
    let (records, _) = join(&one_node(), 2, "a:2");
    let (records, node) = join(&records, 9, "a:2");
    assert_eq!(node.node_id, 3);
    assert_eq!(records.nodes[&2].state(), NodeState::Lost);
    assert_eq!(records.nodes[&3].state(), NodeState::Active);
}

#[test]
fn a_node_that_moves_to_the_address_of_another_does_not_replace_it() {
    let (records, second) = join(&one_node(), 2, "a:2");
    let (records, moved) = join(&records, 2, "a:1");
    assert_eq!((moved.node_id, moved.address.as_str()), (second.node_id, "a:1"));
    assert_eq!(records.nodes[&1].state(), NodeState::Active, "it may be stopped, and its data is good");
    // A new folder there takes the place of the one that was there last.
    let (records, third) = join(&records, 3, "a:1");
    let states = [1, 2, third.node_id].map(|id| records.nodes[&id].state());
    assert_eq!(states, [NodeState::Active, NodeState::Lost, NodeState::Active]);
}

#[test]
fn a_removed_node_and_a_node_of_another_cluster_cannot_join() {
    let mut records = one_node();
    records.nodes.get_mut(&1).unwrap().set_state(NodeState::Removed);
    assert!(matches!(
        nodes::join(&records, &request(1, "a:1"), &Bytes::new(), &Responders::default(), 7),
        Err(ServiceError::Refused { .. })
    ));
    let foreign = JoinRequest { cluster_id: "other".into(), ..request(3, "a:3") };
    assert!(matches!(
        nodes::join(&records, &foreign, &Bytes::new(), &Responders::default(), 7),
        Err(ServiceError::ClusterMismatch { .. })
    ));
    let nameless = JoinRequest { instance_id: vec![1].into(), ..request(3, "a:3") };
    assert!(matches!(
        nodes::join(&records, &nameless, &Bytes::new(), &Responders::default(), 7),
        Err(ServiceError::Invalid { .. })
    ));
}

#[test]
fn every_fault_of_a_new_keyspace_is_named() {
    let cases = [
        (CreateKeyspaceRequest { name: "No Such".into(), ..Default::default() }, "name"),
        (CreateKeyspaceRequest { name: String::new(), ..Default::default() }, "name"),
        (CreateKeyspaceRequest { name: "system".into(), ..Default::default() }, "name"),
        (CreateKeyspaceRequest { name: "a".into(), replicas: 2, ..Default::default() }, "replicas"),
        (CreateKeyspaceRequest { name: "a".into(), replicas: 3, ..Default::default() }, "replicas"),
        (CreateKeyspaceRequest { name: "a".into(), shards: 5000, ..Default::default() }, "shards"),
        (CreateKeyspaceRequest { name: "a".into(), split_keys: vec!["k".into()], ..Default::default() }, "split_keys"),
        (range(&["b", "a"], 0), "split_keys"),
        (range(&["", "a"], 0), "split_keys"),
        (range(&["a", "b"], 2), "shards"),
        (CreateKeyspaceRequest { name: "a".into(), kind: 77, ..Default::default() }, "kind"),
    ];
    for (request, field) in cases {
        match keyspaces::create(&one_node(), &request, |_| true, 7) {
            Err(ServiceError::Invalid { violations }) => assert_eq!(violations[0].field, field, "{request:?}"),
            other => unreachable!("{request:?}: {other:?}"),
        }
    }
}

fn range(split_keys: &[&'static str], shards: u32) -> CreateKeyspaceRequest {
    let split_keys = split_keys.iter().map(|key| (*key).into()).collect();
    CreateKeyspaceRequest {
        name: "a".into(),
        kind: KeyspaceKind::Range.into(),
        split_keys,
        shards,
        ..Default::default()
    }
}

#[test]
fn keyspace_names_are_unique_and_default_keeps_its_id() {
    let records = one_node();
    let other = CreateKeyspaceRequest { name: "other".into(), ..Default::default() };
    let (change, other) = keyspaces::create(&records, &other, |_| true, 7).unwrap();
    assert_eq!(other.keyspace_id, 3);
    let records = change.applied_to(&records, Timestamp(2));
    let records = keyspaces::create_default(&records, |_| true, 7).unwrap().applied_to(&records, Timestamp(3));
    assert_eq!(records.keyspaces[&2].name, "default");
    for keyspace in [2, 3] {
        let shards = records.shards.values().filter(|shard| shard.keyspace_id == keyspace).count();
        assert_eq!(shards, 2, "as many as the cluster has by default");
    }
    assert_eq!(records.cluster.as_ref().unwrap().bootstrap_nodes, 0, "it is created once");
    let again = CreateKeyspaceRequest { name: "default".into(), ..Default::default() };
    assert!(matches!(keyspaces::create(&records, &again, |_| true, 7), Err(ServiceError::AlreadyExists { .. })));
    assert!(matches!(keyspaces::delete(&records, "system"), Err(ServiceError::Refused { .. })));
    assert!(matches!(keyspaces::delete(&records, "none"), Err(ServiceError::KeyspaceNotFound { .. })));
}

#[test]
fn creating_an_existing_keyspace_reports_whether_its_settings_match() {
    let asked = range(&["g", "p"], 3);
    let (change, _) = keyspaces::create(&one_node(), &asked, |_| true, 7).unwrap();
    let records = change.applied_to(&one_node(), Timestamp(2));
    let what = |request: &CreateKeyspaceRequest| match keyspaces::create(&records, request, |_| true, 7) {
        Err(ServiceError::AlreadyExists { what, .. }) => what,
        other => unreachable!("{other:?}"),
    };
    assert_eq!(what(&asked), "keyspace with these settings");
    assert_eq!(what(&CreateKeyspaceRequest { replicas: 1, ..asked.clone() }), "keyspace with these settings");
    for other in [
        range(&["g"], 0),
        range(&["g", "q"], 0),
        CreateKeyspaceRequest { retention_seconds: 1, ..asked.clone() },
        CreateKeyspaceRequest { name: "a".into(), ..Default::default() },
    ] {
        assert_eq!(what(&other), "keyspace with other settings", "{other:?}");
    }
}

#[test]
fn an_unknown_check_is_refused_with_the_list_of_valid_ones() {
    let error = nodes::drain(&one_node(), 1, &["everything".to_owned()], 7).unwrap_err().to_string();
    assert!(error.contains("no check is named \"everything\"; this call has quorum"), "{error}");
}

#[test]
fn a_move_does_not_begin_once_its_target_drains() {
    let (records, _) = join(&one_node(), 2, "a:2");
    let asked = CreateKeyspaceRequest { name: "a".into(), replicas: 1, shards: 1, ..Default::default() };
    let (change, _) = keyspaces::create(&records, &asked, |node| node == 1, 7).unwrap();
    let mut records = change.applied_to(&records, Timestamp(3));
    records.shards.values_mut().for_each(|shard| shard.creating = false);
    let shard_id = *records.shards.keys().next_back().unwrap();
    let request = MoveReplicaRequest { shard_id, from_node_id: 1, to_node_id: 2, epoch: 0 };
    let (movement, _) = actions::move_replica(&records, &request, 7).unwrap();
    let (drain, ..) = nodes::drain(&records, 2, &[], 7).unwrap();
    let drained = drain.applied_to(&records, Timestamp(4));
    assert_ne!(movement.conditions(&records), movement.conditions(&drained), "it would be applied all the same");
}

#[test]
fn a_build_without_the_feature_level_cannot_join_and_gets_the_reason() {
    let mut records = one_node();
    let cluster = records.cluster.as_mut().unwrap();
    // On its way: the node would end as soon as it heard of it.
    cluster.next_feature_level = FIRST + 1;
    let knows = |known_feature_level| JoinRequest { known_feature_level, ..request(2, "a:2") };
    let refused = nodes::join(&records, &knows(0), &Bytes::new(), &Responders::default(), 7).unwrap_err().to_string();
    assert!(
        refused.contains("supports feature levels up to 1, but the cluster needs 2: start a newer build"),
        "{refused}"
    );
    assert!(nodes::join(&records, &knows(FIRST + 1), &Bytes::new(), &Responders::default(), 7).is_ok());
}

fn with_keyspace(level: u32) -> Records {
    let request = CreateKeyspaceRequest { name: "a".into(), ..Default::default() };
    let (change, _) = keyspaces::create(&one_node(), &request, |_| true, 7).unwrap();
    let mut records = change.applied_to(&one_node(), Timestamp(2));
    records.cluster.as_mut().unwrap().feature_level = level;
    records
}

fn zones(names: &[&str]) -> Option<LeaderZones> {
    Some(LeaderZones { zones: names.iter().map(|name| (*name).to_owned()).collect() })
}

#[test]
fn a_keyspace_configures_how_its_shards_are_split_and_where_they_are_led() {
    let records = with_keyspace(SPLITS);
    let request = |split: SplitMode, split_bytes, leader_zones| UpdateKeyspaceRequest {
        name: "a".into(),
        split: split.into(),
        split_bytes,
        leader_zones,
        ..Default::default()
    };
    let (change, set) =
        keyspaces::update(&records, &request(SplitMode::Off, Some(1 << 20), zones(&["b", "c"])), 7).unwrap();
    assert_eq!((set.split(), set.split_bytes, set.leader_zones.len()), (SplitMode::Off, 1 << 20, 2));
    let records = change.applied_to(&records, Timestamp(3));
    let (change, kept) = keyspaces::update(&records, &request(SplitMode::Unspecified, None, None), 7).unwrap();
    assert_eq!((kept, change.is_empty()), (set, true), "what is not named stays");
    let (_, cleared) = keyspaces::update(&records, &request(SplitMode::Auto, Some(0), zones(&[])), 7).unwrap();
    assert_eq!((cleared.split(), cleared.split_bytes, cleared.leader_zones.len()), (SplitMode::Auto, 0, 0));
    for (request, field) in [
        (request(SplitMode::Unspecified, Some((1 << 20) - 1), None), "split_bytes"),
        (request(SplitMode::Unspecified, None, zones(&["b", ""])), "leader_zones"),
        (request(SplitMode::Unspecified, None, zones(&["b c"])), "leader_zones"),
        (UpdateKeyspaceRequest { split: 9, ..request(SplitMode::Auto, None, None) }, "split"),
    ] {
        match keyspaces::update(&records, &request, 7) {
            Err(ServiceError::Invalid { violations }) => assert_eq!(violations[0].field, field, "{request:?}"),
            other => unreachable!("{request:?}: {other:?}"),
        }
    }
}

#[test]
fn a_redis_database_starts_with_one_shard_unless_the_request_has_more() {
    let shards = |name: &str, shards, is_redis_copy| {
        let request = CreateKeyspaceRequest { name: name.into(), shards, is_redis_copy, ..Default::default() };
        let records = one_node();
        let (change, keyspace) = keyspaces::create(&records, &request, |_| true, 7).unwrap();
        let after = change.applied_to(&records, Timestamp(2));
        after.shards.values().filter(|shard| shard.keyspace_id == keyspace.keyspace_id).count()
    };
    assert_eq!([shards("redis0", 0, false), shards("redis15", 0, false), shards("copy", 0, true)], [1; 3]);
    assert_eq!([shards("redis0", 5, false), shards("copy", 5, true)], [5; 2]);
    assert_eq!([shards("users", 0, false), shards("redis16", 0, false)], [2; 2]);
}

#[test]
fn a_redis_copy_is_marked_only_from_its_feature_level_on() {
    for (level, name, is_marked) in
        [(REDIS_KEYSPACES - 1, "copy", false), (REDIS_KEYSPACES, "copy", true), (REDIS_KEYSPACES, "redis1", false)]
    {
        let request = CreateKeyspaceRequest { name: name.into(), is_redis_copy: true, ..Default::default() };
        let (_, keyspace) = keyspaces::create(&with_keyspace(level), &request, |_| true, 7).unwrap();
        assert_eq!(keyspace.is_redis_copy, is_marked, "{name} at level {level}");
    }
}

#[test]
fn a_new_keyspace_has_fast_failover_from_its_feature_level_on_unless_it_opts_out() {
    for etcd in [false, true] {
        let create = |level, fast_failover| {
            let request = CreateKeyspaceRequest { name: "b".into(), etcd, fast_failover, ..Default::default() };
            keyspaces::create(&with_keyspace(level), &request, |_| true, 7)
                .ok()
                .map(|(_, created)| created.fast_failover)
        };
        let requests = [None, Some(false), Some(true)];
        assert_eq!(requests.map(|value| create(FAST_FAILOVER, value)), [Some(true), Some(false), Some(true)]);
        assert_eq!(requests.map(|value| create(FAST_FAILOVER - 1, value)), [Some(false), Some(false), None]);
    }
}

#[test]
fn an_existing_keyspace_changes_its_failover_only_on_request() {
    let mut records = with_keyspace(FAST_FAILOVER);
    for (fast_failover, expected) in [(None, false), (Some(true), true), (None, true), (Some(false), false)] {
        let request = UpdateKeyspaceRequest { name: "a".into(), fast_failover, ..Default::default() };
        let (change, updated) = keyspaces::update(&records, &request, 7).unwrap();
        assert_eq!(updated.fast_failover, expected);
        records = change.applied_to(&records, Timestamp(3));
    }
}

#[test]
fn fast_failover_is_the_only_mutable_setting_of_the_system_keyspace() {
    let records = with_keyspace(FAST_FAILOVER);
    let request = UpdateKeyspaceRequest { name: "system".into(), fast_failover: Some(true), ..Default::default() };
    let (_, updated) = keyspaces::update(&records, &request, 7).unwrap();
    assert_eq!(updated, Keyspace { fast_failover: true, epoch: 2, ..records.keyspaces[&1].clone() });
    assert!(keyspaces::update(&with_keyspace(FAST_FAILOVER - 1), &request, 7).is_err());
    for fast_failover in [None, Some(true)] {
        let request = UpdateKeyspaceRequest { fast_failover, max_age_seconds: Some(1), ..request.clone() };
        assert!(keyspaces::update(&records, &request, 7).is_err());
    }
}

#[test]
fn fields_that_earlier_builds_would_drop_wait_for_their_feature_level() {
    let records = with_keyspace(SPLITS - 1);
    let placed = UpdateKeyspaceRequest { name: "a".into(), leader_zones: zones(&["b"]), ..Default::default() };
    let node = UpdateNodeRequest { node_id: 1, zone: Some("b".into()), weight: None };
    for refused in [
        keyspaces::update(&records, &placed, 7).unwrap_err(),
        nodes::update(&records, &node).unwrap_err(),
        balance::pause(&records, true).unwrap_err(),
    ] {
        assert!(refused.to_string().contains("`kvctl upgrade finish`"), "{refused}");
    }
}

#[test]
fn a_keyspace_gets_the_replicas_that_it_names_while_a_minority_of_their_nodes_is_away() {
    let (records, _) = join(&join(&one_node(), 2, "a:2").0, 3, "a:3");
    let request = CreateKeyspaceRequest { name: "a".into(), replicas: 3, shards: 4, ..Default::default() };
    assert!(keyspaces::create(&records, &request, |node| node == 1, 7).is_err());
    let (change, _) = keyspaces::create(&records, &request, |node| node != 2, 7).unwrap();
    let made = change.applied_to(&records, Timestamp(4));
    let begins =
        |shard: &kv_proto::pb::admin::v1::Shard| (shard.replicas.len(), shard.preferred_leader_replica_id != 2);
    assert_eq!(made.shards.values().filter(|shard| shard.creating).map(begins).collect::<Vec<_>>(), [(3, true); 4]);
}

#[test]
fn the_default_is_three_replicas_also_while_a_node_is_down_or_draining() {
    let request = CreateKeyspaceRequest { name: "a".into(), ..Default::default() };
    let (two, _) = join(&one_node(), 2, "a:2");
    assert_eq!(keyspaces::create(&two, &request, |_| true, 7).unwrap().1.replicas, 1);
    let (mut three, _) = join(&two, 3, "a:3");
    assert_eq!(keyspaces::create(&three, &request, |node| node != 2, 7).unwrap().1.replicas, 3);
    assert!(keyspaces::create(&three, &request, |node| node == 1, 7).is_err());
    three.nodes.get_mut(&3).unwrap().set_state(NodeState::Draining);
    let refused = keyspaces::create(&three, &request, |_| true, 7).unwrap_err().to_string();
    assert!(refused.contains("3 replicas need as many active, reachable nodes"), "{refused}");
}

#[test]
fn a_forced_voter_change_lowers_the_target_and_cancelling_it_restores_the_target() {
    let (records, _) = join(&join(&one_node(), 2, "a:2").0, 3, "a:3");
    let request = CreateKeyspaceRequest { name: "a".into(), replicas: 3, shards: 1, ..Default::default() };
    let (change, _) = keyspaces::create(&records, &request, |_| true, 7).unwrap();
    let mut records = change.applied_to(&records, Timestamp(4));
    records.shards.values_mut().for_each(|shard| shard.creating = false);
    let shard_id = *records.shards.keys().next_back().unwrap();
    let asked = ChangeVotersRequest { shard_id, node_ids: vec![1, 2], force: vec!["quorum".into()], epoch: 0 };
    let (change, action) = actions::change_voters(&records, &asked, 7).unwrap();
    let forced = change.applied_to(&records, Timestamp(5));
    assert_eq!((forced.shards[&shard_id].fewer_voters, forced.shards[&shard_id].voters), (true, 2));
    let (change, _) = actions::cancel(&forced, action.action_id, 8).unwrap();
    assert_eq!(change.applied_to(&forced, Timestamp(6)).shards[&shard_id], records.shards[&shard_id]);
}

#[test]
fn a_single_replica_is_recorded_as_a_choice_only_if_the_cluster_offered_three() {
    let (two, _) = join(&one_node(), 2, "a:2");
    let request = CreateKeyspaceRequest { name: "a".into(), replicas: 1, shards: 1, ..Default::default() };
    let created = |records: &Records| {
        keyspaces::create(records, &request, |_| true, 7).unwrap().0.applied_to(records, Timestamp(4))
    };
    let is_chosen = |records: &Records| records.shards.values().next_back().unwrap().fewer_voters;
    assert!(is_chosen(&created(&join(&two, 3, "a:3").0)));

    let (mut grown, _) = join(&created(&two), 3, "a:3");
    assert!(!is_chosen(&grown));
    grown.shards.values_mut().for_each(|shard| shard.creating = false);
    let shard_id = *grown.shards.keys().next_back().unwrap();
    let is_chosen_after = |records: &Records, node_ids: &[u64], force: &[&str]| {
        let force = force.iter().map(ToString::to_string).collect();
        let request = ChangeVotersRequest { shard_id, node_ids: node_ids.to_vec(), force, epoch: 0 };
        is_chosen(&actions::change_voters(records, &request, 7).unwrap().0.applied_to(records, Timestamp(9)))
    };
    assert!(!is_chosen_after(&grown, &[3], &[]));
    assert!(is_chosen_after(&grown, &[3], &["quorum"]));
    grown.shards.get_mut(&shard_id).unwrap().fewer_voters = true;
    assert!(is_chosen_after(&grown, &[3], &[]));
    assert!(!is_chosen_after(&grown, &[1, 2, 3], &[]));
}

#[test]
fn settings_that_would_not_work_are_refused_unless_the_keyspace_has_them_already() {
    let field = |checked: Result<(), ServiceError>| match checked {
        Ok(()) => String::new(),
        Err(ServiceError::Invalid { violations }) => violations[0].field.clone(),
        Err(error) => panic!("{error}"),
    };
    let working = Keyspace { name: "redis0".into(), ..Default::default() };
    let blocked = Keyspace { max_age_seconds: 60, ..working.clone() };
    let create = |name: &str, kind: KeyspaceKind, max_age_seconds| CreateKeyspaceRequest {
        name: name.into(),
        kind: kind.into(),
        max_age_seconds,
        ..Default::default()
    };
    for (existing, request, expected) in [
        (None, create("redis0", KeyspaceKind::Range, 0), "kind"),
        (None, create("redis15", KeyspaceKind::Unspecified, 1), "max_age_seconds"),
        (None, CreateKeyspaceRequest { audit: 77, ..create("a", KeyspaceKind::Hash, 0) }, "audit"),
        (None, create("redis0", KeyspaceKind::Hash, 0), ""),
        (None, create("redis16", KeyspaceKind::Range, 1), ""),
        (Some(&blocked), create("redis0", KeyspaceKind::Hash, 60), ""),
    ] {
        assert_eq!(field(keyspaces::check_create(existing, &request)), expected, "{request:?}");
    }
    let update =
        |max_age_seconds| UpdateKeyspaceRequest { name: "redis0".into(), max_age_seconds, ..Default::default() };
    for (existing, request, expected) in [
        (&working, update(Some(1)), "max_age_seconds"),
        (&working, UpdateKeyspaceRequest { audit: 77, ..update(None) }, "audit"),
        (&working, update(Some(0)), ""),
        (&blocked, update(Some(0)), ""),
        (&blocked, update(Some(120)), ""),
        (&blocked, update(None), ""),
    ] {
        assert_eq!(field(keyspaces::check_update(Some(existing), &request)), expected, "{request:?}");
    }
}
