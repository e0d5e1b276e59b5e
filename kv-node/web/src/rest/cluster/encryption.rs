//! REST routes for encryption at rest. The settings routes turn it on and off.

use std::sync::Arc;

use kv_proto::pb::access::v1::ExportTenantKeysRequest;
use kv_proto::pb::admin::v1 as pb;
use kv_view::encryption::EncryptionView;

use crate::call::Call;
use crate::rest::route::{NoInput, RestResult, Route, inputs, outputs, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/encryption", get_encryption, "GetCatalog ListNodes", "Show the progress of encryption at rest"),
        route("POST /v1/encryption/rotate", rotate_storage_keys, "RotateStorageKeys", "Rotate all storage keys"),
        route(
            "POST /v1/encryption/export-keys",
            export_backup_keys,
            "ExportTenantKeys",
            "Export the backup keys, which are imported like a tenant's keys",
        ),
    ]
}

inputs! {
    struct Passphrase { passphrase: String }
}

outputs! {
    struct KeyGeneration { key_generation: u64 }
    struct BackupKeys { keys: String }
}

async fn get_encryption(call: Arc<Call>, _: NoInput) -> RestResult<EncryptionView> {
    let catalog = call.ask(pb::GetCatalogRequest {}).await?.catalog.unwrap_or_default();
    Ok(EncryptionView::of(catalog.version, &call.ask(pb::ListNodesRequest {}).await?.nodes))
}

async fn rotate_storage_keys(call: Arc<Call>, _: NoInput) -> RestResult<KeyGeneration> {
    Ok(KeyGeneration { key_generation: call.change(pb::RotateStorageKeysRequest {}).await?.key_generation })
}

async fn export_backup_keys(call: Arc<Call>, Passphrase { passphrase }: Passphrase) -> RestResult<BackupKeys> {
    Ok(BackupKeys { keys: call.ask(ExportTenantKeysRequest { name: String::new(), passphrase }).await?.keys })
}
