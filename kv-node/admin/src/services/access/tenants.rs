//! Handlers for tenants: quotas, encryption key rotation, and erasure by destroying the keys (crypto-shredding).
//!
//! Invariants: a key becomes active only after every node has stored it durably; an erased tenant's keys are disabled
//! before any is destroyed.

use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::rand;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kv_node_base::refusals::refused;
use kv_node_catalog::Records;
use kv_node_planner::edits::tenants;
use kv_node_state::cluster::peers::Peers;
use kv_node_state::security::access::permission_guard::PermissionGuard;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::pb::access::v1::{
    DeleteTenantRequest, DeleteTenantResponse, EraseTenantRequest, EraseTenantResponse, ListTenantsResponse,
    RotateTenantKeyRequest, RotateTenantKeyResponse, SaveTenantRequest, SaveTenantResponse, Tenant, TenantListing,
};
use kv_proto::pb::raft::v1::TenantKey;
use kv_proto::words;
use tonic::{Request, Response, Status};

use super::{AccessApi, no_randomness, with};
use crate::services::admin::refuse_dry;

impl AccessApi {
    pub(super) fn tenants(&self) -> ListTenantsResponse {
        let shared = self.admin.shared();
        let now = Instant::now();
        let view = shared.view.load();
        let keyspaces = &view.catalog().keyspaces;
        let listing = |tenant: &Arc<Tenant>| {
            let id = tenant.tenant_id;
            let own = keyspaces.iter().filter(|keyspace| keyspace.tenant_id == id);
            TenantListing {
                tenant: Some((**tenant).clone()),
                keyspaces: own.map(|keyspace| keyspace.name.clone()).collect(),
                used_operations_per_second: shared.quotas.operations(id, now),
                used_bytes: shared.quotas.bytes(id, now),
                used_connections: shared.quotas.streams(id, now),
            }
        };
        ListTenantsResponse {
            tenants: view.policies().tenants().map(listing).collect(),
            deleted_tenants: view.catalog().tenants.iter().filter(|tenant| tenant.is_deleted).cloned().collect(),
            feature_level: view.feature_levels().0,
        }
    }

    /// Creates or updates a tenant. A new encrypted tenant gets its first key at once, unless it takes over the keys of a
    /// deleted tenant.
    pub(super) async fn upsert_tenant(
        &self,
        request: Request<SaveTenantRequest>,
    ) -> Result<Response<SaveTenantResponse>, Status> {
        let is_new = request.get_ref().create && request.get_ref().sealed;
        let name = request.get_ref().name.clone();
        if is_new {
            self.admin.audit_refusal(&request, self.check_secrets()).await?;
        }
        // The first key belongs to the creation, so it needs no further permission.
        let mut of_caller = request.extensions().clone();
        of_caller.remove::<PermissionGuard>();
        let decide = |records: &Records, message: &SaveTenantRequest| {
            let (change, tenant) = tenants::save(records, message)?;
            let has_kept_keys = message.create && !tenant.key_ids.is_empty();
            Ok((change, SaveTenantResponse { tenant: Some(tenant), has_kept_keys, ..Default::default() }))
        };
        let mut saved = self.propagate(request, decide).await?;
        // If the request was forwarded, the leader has already created the key.
        if is_new && saved.get_ref().tenant.as_ref().is_some_and(|tenant| tenant.key_ids.is_empty()) {
            let mut rotate = Request::new(RotateTenantKeyRequest { name: name.clone(), ..Default::default() });
            rotate.extensions_mut().clone_from(&of_caller);
            match self.rotated(rotate).await {
                Ok(rotated) => saved.get_mut().tenant = rotated.into_inner().tenant,
                Err(refused) => {
                    let mut delete = Request::new(DeleteTenantRequest { name });
                    *delete.extensions_mut() = of_caller;
                    self.deleted(delete).await?;
                    return Err(refused);
                }
            }
        }
        Ok(saved)
    }

    /// Deletes a tenant that has no keyspaces.
    pub(super) async fn deleted(
        &self,
        request: Request<DeleteTenantRequest>,
    ) -> Result<Response<DeleteTenantResponse>, Status> {
        // Checked here too, because the catalog's leader may run an earlier build.
        let view = self.admin.shared().view.load_full();
        if let Some(tenant) = view.policies().tenants().find(|tenant| tenant.name == request.get_ref().name) {
            let checked = tenants::check_keys_can_be_kept(tenant, view.feature_levels().0);
            self.admin.audit_refusal(&request, checked).await?;
        }
        let decide = |records: &Records, message: &DeleteTenantRequest| {
            let (change, keeps_keys) = tenants::delete(records, &message.name)?;
            Ok((change, DeleteTenantResponse { keeps_keys, ..Default::default() }))
        };
        self.propagate(request, decide).await
    }

    /// Generates a key, stores it on every node, and then activates it.
    pub(super) async fn rotated(
        &self,
        request: Request<RotateTenantKeyRequest>,
    ) -> Result<Response<RotateTenantKeyResponse>, Status> {
        refuse_dry(&request)?;
        let mut message = request.get_ref().clone();
        let stored = self.store_key(&mut message).await;
        self.admin.audit_refusal(&request, stored).await?;
        let decide = |records: &Records, message: &RotateTenantKeyRequest| {
            let tenant_id = tenants::by_name(records, &message.name)?.tenant_id;
            // The name may have passed to another tenant since the nodes stored the key.
            if !self.admin.shared().key_store.has(tenant_id, &[message.key_id]) {
                return Err(refused(format!("tenant {:?} was deleted and created again: retry", message.name)));
            }
            let (change, tenant) = tenants::add_key(records, tenant_id, message.key_id, message.only_opens)?;
            Ok((change, RotateTenantKeyResponse { tenant: Some(tenant), ..Default::default() }))
        };
        self.propagate(with(request, message), decide).await
    }

    /// Generates a key, stores it on every node and sets `key_id`, unless the node that forwarded the request has done so.
    async fn store_key(&self, message: &mut RotateTenantKeyRequest) -> Result<(), ServiceError> {
        let shared = self.admin.shared();
        let view = shared.view.load_full();
        let found = view.policies().tenants().find(|tenant| tenant.name == message.name).cloned();
        let missing = || ServiceError::NotFound { what: "tenant".into(), name: message.name.clone() };
        let tenant = found.ok_or_else(missing)?;
        if message.key_id != 0 && !shared.key_store.has(tenant.tenant_id, &[message.key_id]) {
            return Err(refused("only nodes set key_id, after every node has stored that key"));
        }
        if message.key_id == 0 {
            if !tenant.is_sealed || tenant.is_erased {
                return Err(refused(format!("tenant {:?} has no encryption key to rotate", tenant.name)));
            }
            // The id is random, so that two partly distributed attempts do not give different keys the same id.
            let mut id = [0; 4];
            let mut key = vec![0; 32];
            rand::fill(&mut id).and_then(|()| rand::fill(&mut key)).map_err(|_| no_randomness())?;
            message.key_id = u32::from_be_bytes(id).max(1);
            self.keep(vec![TenantKey { tenant_id: tenant.tenant_id, key_id: message.key_id, key: key.into() }]).await?;
        }
        Ok(())
    }

    /// Stores keys on every node.
    pub(super) async fn keep(&self, keys: Vec<TenantKey>) -> Result<(), ServiceError> {
        let shared = self.admin.shared();
        shared.key_store.keep(&keys, &shared.keyring.secrets()).map_err(|error| refused(error.to_string()))?;
        let keep = |peers: Peers, node| {
            let keys = keys.clone();
            async move { peers.keep_tenant_keys(node, keys).await }.boxed()
        };
        let lacking = self.on_all_peers(keep).await;
        if lacking.is_empty() {
            return Ok(());
        }
        let why = format!(
            "{} did not store the new key, which becomes active only once every node has it",
            words::nodes(&lacking)
        );
        Err(refused(why))
    }

    /// Disables a tenant's keys, then destroys them on every node.
    pub(super) async fn erased(
        &self,
        request: Request<EraseTenantRequest>,
    ) -> Result<Response<EraseTenantResponse>, Status> {
        let decide = |records: &Records, message: &EraseTenantRequest| {
            let (change, tenant) = tenants::erase(records, &message.name)?;
            Ok((change, EraseTenantResponse { tenant: Some(tenant), ..Default::default() }))
        };
        let mut erased = self.propagate(request, decide).await?;
        let answer = erased.get_mut();
        let unnamed = || refused("the leader did not name the erased tenant");
        let tenant = answer.tenant.as_ref().ok_or_else(unnamed)?.tenant_id;
        let shared = self.admin.shared();
        let own = shared.key_store.drop_owner(tenant, &shared.keyring.secrets()).is_ok();
        let destroy = |peers: Peers, node| async move { peers.drop_tenant_keys(node, tenant).await }.boxed();
        let mut lacking = self.on_all_peers(destroy).await;
        lacking.extend((!own).then_some(shared.node().0));
        let members = shared.view.load_full();
        let members = members.members().map(|node| node.node_id);
        answer.confirmed_node_ids = members.filter(|node| !lacking.contains(node)).collect();
        answer.unreached_node_ids = lacking;
        Ok(erased)
    }

    fn check_secrets(&self) -> Result<(), ServiceError> {
        if self.admin.shared().keyring.secrets().is_empty() {
            return Err(refused("encrypted tenants require a cluster secret: see `kvctl cluster-secret`"));
        }
        Ok(())
    }

    /// Runs a call on all other nodes, and returns those on which it failed.
    async fn on_all_peers(
        &self,
        run: impl Fn(Peers, NodeId) -> BoxFuture<'static, Result<(), ServiceError>> + Sync,
    ) -> Vec<u64> {
        let shared = self.admin.shared();
        let view = self.admin.shared().view.load_full();
        let others = view.members().map(|node| NodeId(node.node_id)).filter(|node| *node != shared.node());
        let done = others.map(|node| run(shared.peers.clone(), node).map(move |done| done.is_err().then_some(node.0)));
        let done: Vec<_> = done.collect();
        join_all(done).await.into_iter().flatten().collect()
    }
}
