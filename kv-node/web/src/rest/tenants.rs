//! REST routes for tenants, their quotas and their encryption keys.

use std::sync::Arc;

use kv_proto::pb::access::v1 as pb;
use kv_view::access::{DeletedTenantView, ErasureView, TenantView};

use super::route::{Named, NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/tenants", list_tenants, "ListTenants", "List tenants and their quota usage"),
        route("POST /v1/tenants", create_tenant, "SaveTenant", "Create a tenant"),
        route("PATCH /v1/tenants/{name}", update_tenant, "SaveTenant", "Change a tenant's quotas"),
        route(
            "DELETE /v1/tenants/{name}",
            delete_tenant,
            "DeleteTenant",
            "Delete a tenant without keyspaces, and keep its encryption keys",
        ),
        route(
            "POST /v1/tenants/{name}/rotate",
            rotate_tenant_key,
            "RotateTenantKey",
            "Rotate a tenant's encryption key",
        ),
        route("POST /v1/tenants/{name}/erase", erase_tenant, "EraseTenant", "Destroy a tenant's encryption keys"),
        route(
            "POST /v1/tenants/{name}/export-keys",
            export_tenant_keys,
            "ExportTenantKeys",
            "Export a tenant's encryption keys, protected by a passphrase",
        ),
        route("POST /v1/tenant-keys", import_tenant_keys, "ImportTenantKeys", "Import a tenant's encryption keys"),
    ]
}

inputs! {
    struct Create {
        name: String,
        /// Encrypt the tenant's values at rest with its own keys. This cannot be changed later.
        #[serde(default)]
        sealed: bool,
        /// The rate limit. Like the other quotas, it is cluster-wide, and 0 means unlimited.
        operations_per_second: Option<u64>,
        bytes: Option<u64>,
        connections: Option<u64>,
    }
    struct Update {
        name: String,
        /// The rate limit. Like the other quotas, it is cluster-wide, and 0 means unlimited.
        operations_per_second: Option<u64>,
        bytes: Option<u64>,
        connections: Option<u64>,
    }
    struct Erase {
        name: String,
        /// The tenant name again, as confirmation. The tenant's values become permanently unreadable.
        confirm: String,
    }
    struct Export { name: String, passphrase: String }
    struct Import { keys: String, passphrase: String }
}

outputs! {
    struct Tenants { tenants: Vec<TenantView>, deleted_tenants: Vec<DeletedTenantView> }
    struct ChangedTenant { tenant: String, unreached_nodes: Vec<u64> }
    struct TenantKeys { tenant: String, keys: String }
}

fn changed(tenant: Option<pb::Tenant>, unreached_nodes: Vec<u64>) -> ChangedTenant {
    ChangedTenant { tenant: tenant.unwrap_or_default().name, unreached_nodes }
}

async fn list_tenants(call: Arc<Call>, _: NoInput) -> RestResult<Tenants> {
    let listed = call.ask(pb::ListTenantsRequest {}).await?;
    Ok(Tenants {
        tenants: listed.tenants.iter().map(TenantView::of).collect(),
        deleted_tenants: listed.deleted_tenants.iter().map(DeletedTenantView::of).collect(),
    })
}

async fn create_tenant(call: Arc<Call>, input: Create) -> RestResult<ChangedTenant> {
    let Create { name, sealed, operations_per_second, bytes, connections } = input;
    let request = pb::SaveTenantRequest { name, create: true, sealed, operations_per_second, bytes, connections };
    call.change(request).await.map(|saved| changed(saved.tenant, saved.unreached_node_ids))
}

async fn update_tenant(call: Arc<Call>, input: Update) -> RestResult<ChangedTenant> {
    let Update { name, operations_per_second, bytes, connections } = input;
    let request = pb::SaveTenantRequest { name, operations_per_second, bytes, connections, ..Default::default() };
    call.change(request).await.map(|saved| changed(saved.tenant, saved.unreached_node_ids))
}

async fn delete_tenant(call: Arc<Call>, Named { name }: Named) -> RestResult<ChangedTenant> {
    let gone = call.change(pb::DeleteTenantRequest { name: name.clone() }).await?;
    Ok(ChangedTenant { tenant: name, unreached_nodes: gone.unreached_node_ids })
}

async fn rotate_tenant_key(call: Arc<Call>, Named { name }: Named) -> RestResult<ChangedTenant> {
    let saved = call.change(pb::RotateTenantKeyRequest { name, ..Default::default() }).await?;
    Ok(changed(saved.tenant, saved.unreached_node_ids))
}

async fn erase_tenant(call: Arc<Call>, Erase { name, confirm }: Erase) -> RestResult<ErasureView> {
    if confirm != name {
        return Err(invalid("confirm", "must be the tenant's name: nothing was erased"));
    }
    Ok(ErasureView::of(&name, &call.change(pb::EraseTenantRequest { name: confirm }).await?))
}

async fn export_tenant_keys(call: Arc<Call>, Export { name, passphrase }: Export) -> RestResult<TenantKeys> {
    let keys = call.ask(pb::ExportTenantKeysRequest { name: name.clone(), passphrase }).await?.keys;
    Ok(TenantKeys { tenant: name, keys })
}

async fn import_tenant_keys(call: Arc<Call>, Import { keys, passphrase }: Import) -> RestResult<ChangedTenant> {
    let taken = call.change(pb::ImportTenantKeysRequest { keys, passphrase }).await?;
    Ok(changed(taken.tenant, taken.unreached_node_ids))
}
