//! Reads the cluster's current objects, in the fields that a file for `kvctl apply` uses.

use std::collections::{BTreeMap, BTreeSet};

use kv_client::latest::access::{
    GetCallerRequest, GetCallerResponse, ListRolesRequest, ListTenantsRequest, Role, Tenant, User,
};
use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{
    BackupSchedule, Catalog, GetCatalogRequest, GetNodeStatusRequest, Keyspace, KeyspaceListing, KeyspaceState, Node,
};
use kv_proto::pb::v1::KeyspaceIdentity;
use kv_proto::redis_rows;
use kv_view::access::Names;
use kv_view::keyspaces::KeyspaceView;

use super::schema::{ADMIN, Kind, ObjectId};
use super::value::{Fields, Permission, Value};
use crate::commands::backup::schedule::DAY_MS;
use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};

/// The planner's view of the cluster.
#[derive(Default)]
pub(super) struct ClusterState {
    pub(super) objects: BTreeMap<ObjectId, Fields>,
    /// Objects that the cluster or replication creates, which are never pruned.
    pub(super) protected: BTreeSet<ObjectId>,
    /// The caller, whose name is empty unless roles limit its permissions.
    pub(super) caller: GetCallerResponse,
    pub(super) has_cluster_secret: bool,
    /// Whether the cluster keeps the encryption keys of a deleted tenant.
    pub(super) keeps_tenant_keys: bool,
    /// The cluster's feature level, or 0 if the node is too old to report it.
    pub(super) feature_level: u32,
    /// The tenants whose encryption keys were destroyed.
    pub(super) erased_tenants: BTreeSet<String>,
    pub(super) nodes: Vec<Node>,
    /// The keyspaces among `objects`.
    pub(super) identities: BTreeMap<ObjectId, KeyspaceIdentity>,
    /// The keyspaces whose retention of 0 is only the default, which their first consumer group replaces.
    pub(super) default_retentions: BTreeSet<ObjectId>,
}

impl Context {
    /// Reads all objects that a file can declare.
    pub(super) async fn applied_state(&self) -> Result<ClusterState, Failure> {
        let admin = self.admin();
        let failed = |error: kv_client::Error| error.read("read the cluster's configuration");
        let mut catalog = admin.get_catalog(GetCatalogRequest {}).await.map_err(failed)?.catalog.unwrap_or_default();
        // A keyspace that is created before the initial nodes have joined would keep a single replica.
        if catalog.next_shard_id <= SYSTEM_SHARD.0 + 1 {
            let failure = Failure::unavailable("the cluster is still waiting for its initial nodes");
            return Err(failure.advise("try again when kvctl health succeeds"));
        }
        catalog.users = self.users().await?;
        catalog.roles = admin.list_roles(ListRolesRequest {}).await.map_err(failed)?.roles;
        let caller = admin.get_caller(GetCallerRequest {}).await.map_err(failed)?;
        let request = GetNodeStatusRequest { brief: true, without_sizes: true };
        let status = admin.get_node_status(request).await.map_err(failed)?.status.unwrap_or_default();
        let tenants = admin.list_tenants(ListTenantsRequest {}).await.map_err(failed)?;
        Ok(ClusterState {
            caller,
            has_cluster_secret: status.is_secured,
            keeps_tenant_keys: tenants.keeps_deleted_keys(),
            feature_level: tenants.feature_level,
            ..ClusterState::of(&catalog)
        })
    }
}

impl ClusterState {
    fn of(catalog: &Catalog) -> Self {
        let tenants: BTreeMap<_, _> = catalog.tenants.iter().map(|tenant| (tenant.tenant_id, &*tenant.name)).collect();
        let tenant_name = |id: u64| tenants.get(&id).copied().unwrap_or_default();
        let mut objects = BTreeMap::new();
        let mut protected = BTreeSet::from([(Kind::Role, ADMIN.to_owned())]);
        let mut keyspaces = Names::new();
        let mut identities = BTreeMap::new();
        let mut default_retentions = BTreeSet::new();
        for setting in &catalog.settings {
            objects.insert((Kind::Setting, setting.name.clone()), Fields([("value", text(&setting.value))].into()));
        }
        for tenant in &catalog.tenants {
            objects.insert((Kind::Tenant, tenant.name.clone()), tenant_fields(tenant));
        }
        for keyspace in &catalog.keyspaces {
            if keyspace.keyspace_id == SYSTEM_KEYSPACE.0
                || keyspace.state() == KeyspaceState::Deleting
                || keyspace.is_staging()
            {
                continue;
            }
            let id = (Kind::Keyspace, keyspace.name.clone());
            let is_created_on_use = redis_rows::database(&keyspace.name).is_some() || keyspace.etcd.is_some();
            if keyspace.name == "default" || is_created_on_use || keyspace.link.is_some() {
                protected.insert(id.clone());
            }
            keyspaces.insert(keyspace.keyspace_id, keyspace.name.clone());
            identities.insert(id.clone(), keyspace.identity());
            if keyspace.has_never_had_retention() {
                default_retentions.insert(id.clone());
            }
            objects.insert(id, keyspace_fields(keyspace, tenant_name(keyspace.tenant_id)));
        }
        for role in &catalog.roles {
            objects.insert((Kind::Role, role.name.clone()), role_fields(role, &keyspaces));
        }
        for user in &catalog.users {
            objects.insert((Kind::User, user.name.clone()), user_fields(user, tenant_name(user.tenant_id)));
        }
        for schedule in &catalog.backup_schedules {
            objects.insert((Kind::Schedule, schedule.name.clone()), schedule_fields(schedule));
        }
        let erased = catalog.tenants.iter().filter(|tenant| tenant.is_erased);
        Self {
            objects,
            identities,
            default_retentions,
            protected,
            erased_tenants: erased.map(|tenant| tenant.name.clone()).collect(),
            nodes: catalog.nodes.clone(),
            ..Self::default()
        }
    }
}

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn names(names: &[String]) -> Value {
    Value::Names(names.iter().cloned().collect())
}

fn tenant_fields(tenant: &Tenant) -> Fields {
    Fields(BTreeMap::from([
        ("ops", Value::Count(tenant.operations_per_second)),
        ("bytes", Value::Size(tenant.bytes)),
        ("connections", Value::Count(tenant.connections)),
        ("encrypted", Value::Flag(tenant.is_sealed)),
    ]))
}

fn keyspace_fields(keyspace: &Keyspace, tenant: &str) -> Fields {
    let view = KeyspaceView::of(&KeyspaceListing { keyspace: Some(keyspace.clone()), shards: 0 });
    Fields(BTreeMap::from([
        ("kind", text(view.kind)),
        ("etcd", Value::Flag(view.etcd)),
        ("replicas", Value::Text(view.replicas.to_string())),
        ("tenant", text(tenant)),
        ("retention", Value::Seconds(view.retention_seconds)),
        ("max_age", Value::Seconds(view.max_age_seconds)),
        ("audit", text(view.audit)),
        ("split", text(view.split)),
        ("split_size", Value::Size(view.split_bytes)),
        ("leader_zones", names(&view.leader_zones)),
        ("fast_failover", Value::Flag(view.fast_failover)),
    ]))
}

/// Omits grants on deleted keyspaces, which no request can name.
fn role_fields(role: &Role, keyspaces: &Names) -> Fields {
    let grants =
        role.grants.iter().filter(|grant| grant.keyspace_id == 0 || keyspaces.contains_key(&grant.keyspace_id));
    let permissions = grants.flat_map(|grant| {
        grant.verbs.iter().map(move |verb| Permission {
            keyspace: keyspaces.get(&grant.keyspace_id).cloned().unwrap_or_default(),
            prefix: grant.prefix.clone(),
            verb: *verb,
        })
    });
    Fields([("grants", Value::Grants(permissions.collect()))].into())
}

fn user_fields(user: &User, tenant: &str) -> Fields {
    Fields(BTreeMap::from([
        ("roles", names(&user.roles)),
        ("tenant", text(tenant)),
        ("ops", Value::Count(user.operations_per_second)),
        ("etcd_keyspace", text(&user.etcd_keyspace)),
    ]))
}

fn schedule_fields(schedule: &BackupSchedule) -> Fields {
    Fields(BTreeMap::from([
        ("target", text(&schedule.target)),
        ("every", Value::Seconds(schedule.every_seconds)),
        ("at", Value::TimeOfDay(schedule.first_ms % DAY_MS / 60_000)),
        ("full_every", Value::Seconds(schedule.full_every_seconds)),
        ("keep", Value::Seconds(schedule.keep_seconds)),
        ("archive", Value::Flag(schedule.archive)),
        ("users", Value::Flag(schedule.users)),
        ("keyspaces", names(&schedule.keyspaces)),
        ("rate", Value::Size(schedule.bytes_per_second)),
    ]))
}
