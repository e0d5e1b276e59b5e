use kv_node_catalog::Leaders;
use kv_node_state::router::RoutingState;
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::pb::admin::v1::{Catalog, Keyspace, KeyspaceKind, KeyspaceState, Shard};
use kv_proto::pb::v1::ScanRequest;

use super::*;
use crate::requests::scan::cursor;
use crate::requests::scan::ranges::Bounds;
use crate::requests::validate;

/// Two keyspaces in key order: `ours`, and `theirs`, which is split at a key that tells something.
fn view() -> CatalogView {
    let keyspace = |keyspace_id: u32, name: &str| {
        let (kind, state) = (KeyspaceKind::Range.into(), KeyspaceState::Ready.into());
        Keyspace { keyspace_id, name: name.to_owned(), kind, state, replicas: 1, ..Default::default() }
    };
    let shard = |shard_id: u64, keyspace_id: u32, range: &KeyRange| {
        let (start, end) = (range.start().clone(), range.end().clone());
        Shard { shard_id, keyspace_id, start, end, epoch: 1, ..Default::default() }
    };
    let theirs = keys::split_by_keys(KeyspaceId(3), &["salary:ada".into()]).unwrap();
    CatalogView::new(Catalog {
        format: 1,
        version: 7,
        keyspaces: vec![keyspace(2, "ours"), keyspace(3, "theirs")],
        shards: vec![
            shard(2, 2, &keys::keyspace_range(KeyspaceId(2))),
            shard(3, 3, &theirs[0]),
            shard(4, 3, &theirs[1]),
        ],
        ..Default::default()
    })
    .unwrap()
}

/// With an epoch that is out of date the answer shows the bounds of the shard that was found.
#[test]
fn a_forged_cursor_reveals_nothing_of_another_keyspace() {
    let (view, leaders) = (view(), Leaders::default());
    let routing = RoutingState { view: &view, leaders: &leaders, node: NodeId(1) };
    let header = RequestHeader { keyspace: "ours".to_owned(), epoch: 9, ..Default::default() };
    let mut scan = ScanRequest { header: Some(header), page_size: 1, ..Default::default() };
    let space = routing.space(validate::header_of(&scan.header)).unwrap();
    let fingerprint = Bounds::new(space.id, space.layout, &scan).fingerprint();
    let theirs = keys::encode(KeyspaceId(3), space.layout, b"salary");
    scan.cursor = cursor::encode(fingerprint, &theirs);
    let refused = requests::route(&routing, &Request::Scan(scan), &space).map(|(_, shard, _)| shard.id());
    assert_eq!(refused, Err(ServiceError::CursorMismatch));
}

#[test]
fn a_request_for_an_unknown_shard_is_admitted_again_if_the_shard_is_new_or_has_just_arrived() {
    let may_find =
        |(shard_id, epoch)| admit::may_find_shard(&RequestHeader { shard_id, epoch, ..Default::default() }, &view());
    assert_eq!([(9, 1), (4, 1), (9, 0)].map(may_find), [true, true, false]);
}
