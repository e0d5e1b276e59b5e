//! REST routes that list, create, update and delete keyspaces.

use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::AuditLevel;
use kv_proto::pb::admin::v1 as pb;
use kv_view::keyspaces::KeyspaceView;

use super::route::{Kind, Named, NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/keyspaces", list_keyspaces, "ListKeyspaces", "List keyspaces"),
        route("POST /v1/keyspaces", create_keyspace, "CreateKeyspace", "Create a keyspace").is(Kind::Previewed),
        route("GET /v1/keyspaces/{name}", get_keyspace, "ListKeyspaces", "Show a keyspace"),
        route("PATCH /v1/keyspaces/{name}", update_keyspace, "UpdateKeyspace", "Change a keyspace online")
            .is(Kind::Previewed),
        route("DELETE /v1/keyspaces/{name}", delete_keyspace, "DeleteKeyspace", "Delete a keyspace with all its data")
            .is(Kind::Previewed),
    ]
}

inputs! {
    struct Create {
        name: String,
        /// hash, the default, spreads keys evenly; range keeps them in order.
        kind: Option<Layout>,
        /// Serves the etcd API. Implies the kind range, one shard, and by default a retention of one hour.
        #[serde(default)]
        etcd: bool,
        /// The replication factor: 1, 3, 5 or 7. 0 uses the cluster's default.
        #[serde(default)]
        replicas: u32,
        #[serde(default)]
        shards: u32,
        /// For a range keyspace: the first key of each shard after the first.
        #[serde(default)]
        split_keys: Vec<String>,
        /// How long overwritten versions are kept.
        #[serde(default)]
        retention_seconds: u64,
        /// Keys expire this long after they were written. 0 disables the limit.
        #[serde(default)]
        max_age_seconds: u64,
        #[serde(default)]
        tenant: String,
        audit: Option<Audit>,
        /// Replaces a crashed leader at once; lease reads then take a quorum round. On by default from feature level 24.
        fast_failover: Option<bool>,
    }
    struct Update {
        name: String,
        retention_seconds: Option<u64>,
        max_age_seconds: Option<u64>,
        audit: Option<Audit>,
        split: Option<Split>,
        split_bytes: Option<u64>,
        leader_zones: Option<Vec<String>>,
        /// Voters per shard: 1, 3, 5 or 7. The cluster adds or removes replicas in the background.
        replicas: Option<u32>,
        /// Adds a keyspace that has no tenant to this one, which must not be encrypted.
        tenant: Option<String>,
        /// The only setting of the keyspace `system` that can change.
        fast_failover: Option<bool>,
        /// Refuses the request if the keyspace of this name has another id, as after it was created again.
        keyspace_id: Option<u32>,
        /// The same for its generation. Every keyspace named `default` has the same id.
        generation: Option<u64>,
    }
    struct Delete {
        name: String,
        /// The keyspace name again, as confirmation. Deletion cannot be undone.
        #[serde(default)]
        confirm: String,
        /// Refuses the request if the keyspace of this name has another id, as after it was created again.
        keyspace_id: Option<u32>,
        /// The same for its generation. Every keyspace named `default` has the same id.
        generation: Option<u64>,
    }
    enum Layout { Hash, Range }
    enum Audit { Off, Writes, All }
    enum Split { Auto, Off }
}

outputs! {
    struct Keyspaces { keyspaces: Vec<KeyspaceView> }
    struct OneKeyspace { keyspace: KeyspaceView }
}

fn level(audit: Option<Audit>) -> AuditLevel {
    match audit {
        None => AuditLevel::Unspecified,
        Some(Audit::Off) => AuditLevel::Off,
        Some(Audit::Writes) => AuditLevel::Writes,
        Some(Audit::All) => AuditLevel::All,
    }
}

/// Lists keyspaces to add optional detail to a response. Returns none on an error, such as a missing permission.
pub(super) async fn known(call: &Call) -> Vec<pb::KeyspaceListing> {
    call.ask(pb::ListKeyspacesRequest {}).await.unwrap_or_default().keyspaces
}

async fn one(call: &Call, keyspace: Option<pb::Keyspace>) -> RestResult<OneKeyspace> {
    let id = |keyspace: &Option<pb::Keyspace>| keyspace.as_ref().map(|keyspace| keyspace.keyspace_id);
    let shards = known(call)
        .await
        .iter()
        .find(|listing| id(&listing.keyspace) == id(&keyspace))
        .map_or(0, |listing| listing.shards);
    Ok(OneKeyspace { keyspace: KeyspaceView::of(&pb::KeyspaceListing { keyspace, shards }) })
}

async fn list_keyspaces(call: Arc<Call>, _: NoInput) -> RestResult<Keyspaces> {
    Ok(Keyspaces {
        keyspaces: call.ask(pb::ListKeyspacesRequest {}).await?.keyspaces.iter().map(KeyspaceView::of).collect(),
    })
}

async fn get_keyspace(call: Arc<Call>, Named { name }: Named) -> RestResult<OneKeyspace> {
    let found = list_keyspaces(call, NoInput {}).await?.keyspaces.into_iter().find(|keyspace| keyspace.name == name);
    Ok(OneKeyspace { keyspace: found.ok_or(ServiceError::KeyspaceNotFound { name })? })
}

async fn create_keyspace(call: Arc<Call>, input: Create) -> RestResult<OneKeyspace> {
    let Create {
        name,
        kind,
        etcd,
        replicas,
        shards,
        mut split_keys,
        retention_seconds,
        max_age_seconds,
        tenant,
        audit,
        fast_failover,
    } = input;
    split_keys.sort();
    let is_range = kind.map_or(etcd, |kind| matches!(kind, Layout::Range));
    let request = pb::CreateKeyspaceRequest {
        kind: if is_range { pb::KeyspaceKind::Range } else { pb::KeyspaceKind::Hash }.into(),
        shards: if shards == 0 && !split_keys.is_empty() { split_keys.len() as u32 + 1 } else { shards },
        split_keys: split_keys.into_iter().map(Into::into).collect(),
        audit: level(audit).into(),
        name,
        replicas,
        retention_seconds,
        max_age_seconds,
        tenant,
        etcd,
        fast_failover,
        is_restoring: false,
        replaces_keyspace_id: 0,
        is_first_use: false,
        is_redis_copy: false,
    };
    one(&call, call.change(request).await?.keyspace).await
}

async fn update_keyspace(call: Arc<Call>, input: Update) -> RestResult<OneKeyspace> {
    let Update {
        name,
        retention_seconds,
        max_age_seconds,
        audit,
        split,
        split_bytes,
        leader_zones,
        replicas,
        tenant,
        fast_failover,
        keyspace_id,
        generation,
    } = input;
    let split = match split {
        None => pb::SplitMode::Unspecified,
        Some(Split::Auto) => pb::SplitMode::Auto,
        Some(Split::Off) => pb::SplitMode::Off,
    };
    let audit = level(audit).into();
    let split = split.into();
    let leader_zones = leader_zones.map(|zones| pb::LeaderZones { zones });
    let request = pb::UpdateKeyspaceRequest {
        name,
        retention_seconds,
        max_age_seconds,
        audit,
        split,
        split_bytes,
        leader_zones,
        replicas,
        tenant,
        fast_failover,
        keyspace_id,
        generation,
        link: None,
        restored_from_cluster_id: String::new(),
        is_redis_copy: None,
        is_restoring: None,
        pause_for_keyspace_id: None,
        replace_with_keyspace_id: None,
        detach_tenant: None,
        etcd_generation: None,
        is_for_consumers: false,
    };
    one(&call, call.change(request).await?.keyspace).await
}

async fn delete_keyspace(call: Arc<Call>, input: Delete) -> RestResult<OneKeyspace> {
    let Delete { name, confirm, keyspace_id, generation } = input;
    if confirm != name {
        return Err(invalid(
            "confirm",
            "must be the keyspace's name, as in ?confirm=NAME: all its data will be deleted permanently",
        ));
    }
    one(&call, call.change(pb::DeleteKeyspaceRequest { name, keyspace_id, generation }).await?.keyspace).await
}
