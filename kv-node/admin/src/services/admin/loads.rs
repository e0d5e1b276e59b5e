//! Lists hot shards and hot keys: collects the load from the shard leaders, sorts it, and adds advice for the operator.
//!
//! Invariants: a key is shown only to a caller that may read it; the catalog's keys are never shown.
//!
//! Not here: measuring load (`node::loads`).

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream;
use kv_node_catalog::CatalogView;
use kv_node_catalog::view::layout;
use kv_node_state::node::NodeShared;
use kv_node_state::node::loads::by_load;
use kv_node_state::security::access::caller::{CallerPermissions, KeyScope, NamedKeyspace};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_KEYSPACE, ShardId};
use kv_proto::keys;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{KeyLoad, Keyspace, ListLoadsRequest, ShardLoad};
use kv_proto::pb::raft::v1::FetchLoadsRequest;

use super::gather::CONCURRENT_QUERIES;

/// Default number of shards in a response.
const SHARDS: u32 = 20;

/// The share of a shard's load at which one key dominates, so that a split cannot balance it.
const HOT_KEY_SHARE: f64 = 0.5;

/// Returns the busiest shards, filtered by the caller's permissions. Omits the shards of unreachable leaders.
pub(super) async fn list(
    shared: &Arc<NodeShared>,
    request: &ListLoadsRequest,
    permissions: &CallerPermissions,
) -> Result<Vec<ShardLoad>, ServiceError> {
    let view = shared.view.load_full();
    let missing = || ServiceError::KeyspaceNotFound { name: request.keyspace.clone() };
    let keyspace = match request.keyspace.as_str() {
        "" => None,
        name => Some(view.keyspace(name).ok_or_else(missing)?.keyspace_id),
    };
    let asked =
        FetchLoadsRequest { keyspace_id: keyspace, limit: if request.limit == 0 { SHARDS } else { request.limit } };
    let members: Vec<NodeId> = view.members().map(|node| NodeId(node.node_id)).collect();
    let ask = |node: NodeId| async move { shared.peers.fetch_loads(node, asked).await };
    let answers: Vec<Result<Vec<ShardLoad>, ServiceError>> =
        stream::iter(members).map(ask).buffer_unordered(CONCURRENT_QUERIES).collect().await;
    let mut shards = busiest(answers.into_iter().flatten().flatten().collect(), asked.limit);
    for shard in &mut shards {
        explain(shard, &view, permissions);
    }
    Ok(shards)
}

/// Returns the busiest shards without duplicates. A deposed leader may still report its shard.
fn busiest(mut shards: Vec<ShardLoad>, limit: u32) -> Vec<ShardLoad> {
    let mut seen = BTreeSet::new();
    shards.sort_by(by_load);
    shards.retain(|shard| seen.insert(shard.shard_id));
    shards.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    shards
}

/// Adds the keyspace name and advice to a leader's report, and removes keys that the caller may not read.
fn explain(shard: &mut ShardLoad, view: &CatalogView, permissions: &CallerPermissions) {
    shard.advice = advice(shard).unwrap_or_default();
    let encoded = std::mem::take(&mut shard.keys);
    let info = view.shard(ShardId(shard.shard_id));
    let Some(keyspace) = info.and_then(|info| view.keyspace_by_id(info.keyspace())) else { return };
    shard.keyspace.clone_from(&keyspace.name);
    shard.keys = encoded.into_iter().filter_map(|load| named(load, keyspace, permissions)).collect();
}

/// Decodes a hot key, if the caller may read it.
fn named(load: KeyLoad, keyspace: &Keyspace, permissions: &CallerPermissions) -> Option<KeyLoad> {
    if keyspace.keyspace_id == SYSTEM_KEYSPACE.0 {
        return None;
    }
    let key = keys::decode(layout(keyspace), &load.key)?;
    let named = NamedKeyspace { id: keyspace.keyspace_id, name: &keyspace.name };
    let may = permissions.may_touch(Verb::Read, named, &KeyScope::Key(&key));
    may.is_ok().then_some(KeyLoad { key, share: load.share })
}

/// Returns advice for a shard whose load a split cannot balance.
fn advice(shard: &ShardLoad) -> Option<String> {
    let share = shard.keys.first().map(|key| key.share).filter(|share| *share >= HOT_KEY_SHARE)?;
    let is_read = shard.load.as_ref().is_some_and(|load| load.reads > load.writes);
    let help = if is_read {
        "read it with bounded staleness, or spread it over several keys"
    } else {
        "spread it over several keys"
    };
    Some(format!("one key takes {:.0} % of shard {}: {help}", share * 100.0, shard.shard_id))
}

#[cfg(test)]
mod tests {
    use kv_node_catalog::access::Access;
    use kv_node_catalog::records::FORMAT;
    use kv_proto::ids::KeyspaceId;
    use kv_proto::keys::Layout;
    use kv_proto::pb::access::v1::{Grant, Role, SecurityMode, User};
    use kv_proto::pb::admin::v1::{Catalog, KeyspaceKind, ReplicaLoad, Shard};

    use super::*;

    fn view() -> CatalogView {
        let keyspace = |id: KeyspaceId, name: &str, kind: KeyspaceKind| Keyspace {
            keyspace_id: id.0,
            name: name.to_owned(),
            kind: kind.into(),
            ..Keyspace::default()
        };
        let keyspaces = vec![
            keyspace(SYSTEM_KEYSPACE, "system", KeyspaceKind::Range),
            keyspace(KeyspaceId(3), "users", KeyspaceKind::Hash),
        ];
        let shards = [(1, SYSTEM_KEYSPACE), (12, KeyspaceId(3))].map(|(id, keyspace)| {
            let range = keys::keyspace_range(keyspace);
            let (start, end) = (range.start().clone(), range.end().clone());
            Shard { shard_id: id, keyspace_id: keyspace.0, start, end, ..Shard::default() }
        });
        let shards = shards.to_vec();
        CatalogView::new(Catalog { format: FORMAT, version: 1, keyspaces, shards, ..Default::default() }).unwrap()
    }

    fn load(shard: u64, cores: f64, keys: &[(&[u8], f64)]) -> ShardLoad {
        let (keyspace, layout) =
            if shard == 1 { (SYSTEM_KEYSPACE, Layout::Range) } else { (KeyspaceId(3), Layout::Hash) };
        let key = |(key, share): &(&[u8], f64)| KeyLoad { key: keys::encode(keyspace, layout, key), share: *share };
        let load = Some(ReplicaLoad { cores, writes: 5.0, ..ReplicaLoad::default() });
        ShardLoad { shard_id: shard, load, keys: keys.iter().map(key).collect(), ..ShardLoad::default() }
    }

    fn reported(permissions: &CallerPermissions, mut shard: ShardLoad) -> Vec<String> {
        explain(&mut shard, &view(), permissions);
        shard.keys.iter().map(|load| load.key.escape_ascii().to_string()).collect()
    }

    #[test]
    fn the_busiest_shards_come_first_and_each_once() {
        let shards =
            vec![load(1, 0.0, &[]), load(12, 0.5, &[]), load(7, 2.0, &[]), load(12, 1.0, &[]), load(3, 0.0, &[])];
        let found: Vec<(u64, f64)> =
            busiest(shards, 3).iter().map(|shard| (shard.shard_id, shard.load.as_ref().unwrap().cores)).collect();
        assert_eq!(found, [(7, 2.0), (12, 1.0), (1, 0.0)]);
    }

    #[test]
    fn keys_are_shown_only_to_permitted_readers_and_never_for_the_catalog() {
        let grants = |verb: Verb, prefix: &'static str| Grant {
            verbs: vec![verb.into()],
            keyspace_id: 3,
            prefix: prefix.into(),
        };
        let role = |grant: Grant| Role { name: "role".into(), grants: vec![grant], role_id: 1 };
        let user = User { name: "ann".into(), user_id: 7, roles: vec!["role".into()], ..User::default() };
        let bound = |grant: Grant| {
            let access = Access::new(SecurityMode::Required, std::slice::from_ref(&user), &[role(grant)]);
            CallerPermissions::Bound(Arc::clone(access.user(7).unwrap()))
        };
        let busy = || load(12, 1.0, &[(b"a:1", 0.3), (b"b:1", 0.2)]);
        assert_eq!(reported(&CallerPermissions::Free, busy()), ["a:1", "b:1"]);
        assert_eq!(reported(&bound(grants(Verb::Read, "a:")), busy()), ["a:1"]);
        assert!(reported(&bound(grants(Verb::Observe, "")), busy()).is_empty());
        assert!(reported(&CallerPermissions::Free, load(1, 1.0, &[(b"user/1", 0.9)])).is_empty());
    }

    #[test]
    fn a_key_with_half_of_the_load_causes_advice_even_for_callers_that_cannot_read_it() {
        let mut hot = load(12, 1.0, &[(b"a", 0.71), (b"b", 0.2)]);
        explain(&mut hot, &view(), &CallerPermissions::Free);
        assert_eq!(
            (hot.keyspace.as_str(), hot.advice.as_str()),
            ("users", "one key takes 71 % of shard 12: spread it over several keys")
        );
        let mut read = load(12, 1.0, &[(b"a", 0.5)]);
        read.load = Some(ReplicaLoad { reads: 9.0, writes: 1.0, ..ReplicaLoad::default() });
        assert!(advice(&read).unwrap().ends_with("read it with bounded staleness, or spread it over several keys"));
        assert_eq!(advice(&load(12, 1.0, &[(b"a", 0.49)])), None);
    }
}
