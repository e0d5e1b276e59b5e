//! Builds the response of `GetQueryStats` from the statistics of one node or of all.
//!
//! Invariants: a key, prefix or pattern is shown only to a caller that may read it; deleted keyspaces are omitted.
//!
//! Not here: querying the nodes (`activity`); recording (`observe::activity::queries`).

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use kv_node_catalog::CatalogView;
use kv_node_catalog::view::layout;
use kv_node_state::node::NodeShared;
use kv_node_state::observe::activity::queries::{TICK_SECONDS, WINDOW_SECONDS_MAX, merge};
use kv_node_state::security::access::caller::{CallerPermissions, KeyScope, NamedKeyspace};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{KeyspaceId, NodeId};
use kv_proto::keys::Layout;
use kv_proto::levels;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{GetQueryStatsResponse, KeyspaceTraffic, QueryGroup};

/// Validates a requested window, and rounds it up to whole ticks.
pub(super) fn window(seconds: u32) -> Result<u32, ServiceError> {
    match seconds {
        0 => Ok(WINDOW_SECONDS_MAX),
        1..=WINDOW_SECONDS_MAX => Ok(seconds.next_multiple_of(TICK_SECONDS)),
        _ => Err(ServiceError::invalid(
            "window_seconds",
            format!("exceeds the retained statistics: at most {WINDOW_SECONDS_MAX}, ten minutes"),
        )),
    }
}

/// Returns whether a node is known to run a build without query statistics.
pub(super) fn is_older(shared: &NodeShared, node: NodeId) -> bool {
    shared.host.context().transport().known_level(node).is_some_and(|level| level < levels::QUERY_STATS)
}

/// Returns this node's statistics.
pub(super) fn own(shared: &NodeShared, window_seconds: u32) -> GetQueryStatsResponse {
    let view = shared.view.load();
    let parts = shared.activity.queries.lock().groups(window_seconds);
    let mut requests = shared.activity.queries.lock().requests(window_seconds);
    // A keyspace with few requests may have groups but no sample.
    for (keyspace, _) in &parts {
        requests.entry(*keyspace).or_default();
    }
    let named = |(id, group): (KeyspaceId, QueryGroup)| {
        Some(QueryGroup { keyspace: view.keyspace_by_id(id)?.name.clone(), ..group })
    };
    let traffic = |(id, requests): (KeyspaceId, u64)| {
        let keyspace = view.keyspace_by_id(id)?;
        let shards = u32::try_from(view.shards_of(id).len()).unwrap_or(u32::MAX);
        Some(KeyspaceTraffic {
            keyspace: keyspace.name.clone(),
            requests,
            shards,
            hashed: layout(keyspace) == Layout::Hash,
        })
    };
    let is_recent = shared.started.elapsed().as_secs() < u64::from(window_seconds);
    GetQueryStatsResponse {
        window_seconds,
        groups: merge(parts.into_iter().filter_map(named), u32::saturating_add),
        keyspaces: requests.into_iter().filter_map(traffic).collect(),
        node_ids: vec![shared.node().0],
        started_node_ids: Vec::from_iter(is_recent.then_some(shared.node().0)),
        ..Default::default()
    }
}

/// Adds up the statistics of several nodes.
pub(super) fn sum(answers: impl Iterator<Item = GetQueryStatsResponse>) -> GetQueryStatsResponse {
    let mut total = GetQueryStatsResponse::default();
    let mut groups = Vec::new();
    let mut keyspaces = BTreeMap::<String, KeyspaceTraffic>::new();
    for answer in answers {
        groups.extend(answer.groups);
        total.node_ids.extend(answer.node_ids);
        total.started_node_ids.extend(answer.started_node_ids);
        for traffic in answer.keyspaces {
            let known = keyspaces.entry(traffic.keyspace.clone()).or_default();
            *known = KeyspaceTraffic { requests: known.requests.saturating_add(traffic.requests), ..traffic };
        }
    }
    GetQueryStatsResponse {
        groups: merge(groups.into_iter(), u32::max),
        keyspaces: keyspaces.into_values().collect(),
        ..total
    }
}

/// Removes the names that the caller may not read. Grants are prefixes, so a readable prefix, pattern or truncated key
/// reveals nothing about other keys.
pub(super) fn hide_keys(groups: &mut [QueryGroup], view: &CatalogView, permissions: &CallerPermissions) {
    // A fingerprint would confirm a guessed key.
    let secret = RandomState::new();
    for group in groups {
        let id = view.keyspace(&group.keyspace).map_or(0, |keyspace| keyspace.keyspace_id);
        let name: &[u8] = if group.key.is_empty() { &group.pattern } else { &group.key };
        let keyspace = NamedKeyspace { id, name: &group.keyspace };
        if permissions.may_touch(Verb::Read, keyspace, &KeyScope::Key(name)).is_err() {
            group.key.clear();
            group.pattern.clear();
            group.id = secret.hash_one((id, group.id));
            group.hidden = true;
        }
    }
}
