//! The parts of the key handlers that use the cluster's backup keys instead of a tenant's keys.
//!
//! Not here: the handlers and their checks of the connection (`keys`); deriving the keys (`security::backup_keys`).

use kv_keys::backup_key::OWNER;
use kv_keys::export::KeyExport;
use kv_keys::key::key_id;
use kv_node_base::refusals::refused;
use kv_node_state::node::key_upkeep::fetch_backup_keys;
use kv_node_state::security::backup_keys::store_derived;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::errors::ServiceError;
use kv_proto::levels::ENCRYPTION_AT_REST;
use kv_proto::pb::access::v1::{ImportTenantKeysRequest, OpenDataKeyRequest, OpenDataKeyResponse};
use kv_proto::pb::raft::v1::TenantKey;
use tonic::Request;

use super::AccessApi;

impl AccessApi {
    /// Stores the backup keys of the node's secrets, and returns the id of the current one.
    pub(super) fn store_backup_keys(&self) -> Result<u32, ServiceError> {
        let shared = self.admin.shared();
        store_derived(&shared.key_store, &shared.keyring.secrets()).map_err(|error| refused(error.to_string()))
    }

    /// Stores all backup keys that the node can derive or fetch.
    async fn collect_backup_keys(&self) -> Result<(), ServiceError> {
        self.store_backup_keys()?;
        fetch_backup_keys(self.admin.shared()).await.map_err(|error| refused(error.to_string()))
    }

    pub(super) fn backup_cipher(&self, id: u32) -> Result<TenantCipher, ServiceError> {
        self.admin.shared().key_store.data_key_cipher(OWNER, &[id]).ok_or_else(|| {
            refused(format!(
                "the backup needs the cluster secret whose fingerprint begins with sha256:{id:08x}: add it as the last \
                 line of every node's cluster_secret_file, or run `kvctl encryption import-keys`"
            ))
        })
    }

    pub(super) async fn open_with_backup_key(
        &self,
        request: &Request<OpenDataKeyRequest>,
    ) -> Result<OpenDataKeyResponse, ServiceError> {
        let shared = self.admin.shared();
        let wrapped = &request.get_ref().sealed_key;
        let invalid = || ServiceError::invalid("sealed_key", "is not a data key of a backup, or was modified");
        let id = key_id(wrapped).ok_or_else(invalid)?;
        if !shared.key_store.has(OWNER, &[id]) && !shared.keyring.secrets().is_empty() {
            self.collect_backup_keys().await?;
        }
        let key = self.backup_cipher(id)?.open_data_key(wrapped).ok_or_else(invalid)?;
        self.record(request, "OpenDataKey", format!("backup_key={id:08x}")).await;
        Ok(OpenDataKeyResponse { key })
    }

    pub(super) async fn backup_export(&self) -> Result<KeyExport, ServiceError> {
        self.collect_backup_keys().await?;
        Ok(KeyExport { tenant: None, keys: self.admin.shared().key_store.of_owner(OWNER) })
    }

    pub(super) async fn import_backup_keys(
        &self,
        request: &Request<ImportTenantKeysRequest>,
        mut keys: Vec<TenantKey>,
    ) -> Result<(), ServiceError> {
        if self.admin.shared().view.load().feature_levels().0 < ENCRYPTION_AT_REST {
            let why = format!("backup keys require feature level {ENCRYPTION_AT_REST}: run `kvctl upgrade finish`");
            return Err(refused(why));
        }
        // An export must displace neither a tenant's key nor the cluster's own backup key.
        let current = self.store_backup_keys()?;
        keys.retain(|key| key.tenant_id == OWNER && key.key_id != current);
        let ids: Vec<String> = keys.iter().map(|key| format!("{:08x}", key.key_id)).collect();
        let event =
            self.admin.call_event(request.extensions(), "ImportTenantKeys", format!("backup_keys={}", ids.join(",")));
        let audited = self.admin.shared().begin_change(event).await?;
        let kept = self.keep(keys).await;
        audited.finish(kept.as_ref().err()).await;
        kept
    }
}
