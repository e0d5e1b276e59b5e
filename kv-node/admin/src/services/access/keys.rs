//! Handlers for encryption keys that leave the cluster: the data keys of encrypted backups, and the export and import
//! of tenant keys and backup keys. An empty tenant name stands for the backup keys.
//!
//! Invariants: keys are sent only over TLS or loopback; every disclosure of a key that decrypts existing data is
//! audited.
//!
//! Not here: API keys (`access`); generating tenant keys (`tenants`).

use aws_lc_rs::rand;
use futures::FutureExt as _;
use kv_keys::export::{self, ExportError, Format, KeyExport};
use kv_node_base::refusals::refused;
use kv_node_state::connections::limits::Peer;
use kv_node_state::security::access::credentials::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN};
use kv_node_state::security::backup_keys;
use kv_proto::errors::ServiceError;
use kv_proto::levels::{KEPT_TENANT_KEYS, SCHEDULES};
use kv_proto::pb::access::v1::{
    CreateDataKeyRequest, CreateDataKeyResponse, ExportTenantKeysRequest, ExportTenantKeysResponse,
    ImportTenantKeysRequest, ImportTenantKeysResponse, OpenDataKeyRequest, OpenDataKeyResponse, RotateTenantKeyRequest,
    Tenant,
};
use kv_proto::pb::raft::v1::TenantKey;
use tonic::{Request, Response, Status};

use super::{AccessApi, no_randomness};
use crate::services::admin::refuse_dry;

impl AccessApi {
    pub(super) async fn new_data_key(
        &self,
        request: &Request<CreateDataKeyRequest>,
    ) -> Result<CreateDataKeyResponse, ServiceError> {
        let shared = self.admin.shared();
        let name = &request.get_ref().tenant;
        let backup_key_id = shared.encryption.is_enabled().then(|| self.store_backup_keys()).transpose()?;
        let metadata_keys = backup_keys::metadata_keys(&shared.key_store, backup_key_id);
        if name.is_empty() && backup_key_id.is_none() {
            // An archiver may still have to read a position from the time when encryption was on.
            let metadata_keys = if require_tls(request).is_ok() { metadata_keys } else { Vec::new() };
            return Ok(CreateDataKeyResponse { metadata_keys, ..Default::default() });
        }
        require_tls(request)?;
        let cipher = match backup_key_id.filter(|_| name.is_empty()) {
            Some(id) => self.backup_cipher(id)?,
            None => {
                let tenant = self.encrypted_tenant(name)?;
                let cipher = shared.data_key_cipher(&tenant)?;
                self.record_backup(&tenant).await;
                cipher
            }
        };
        let mut key = vec![0; 32];
        rand::fill(&mut key).map_err(|_| no_randomness())?;
        let sealed_key = cipher.wrap_data_key(&key).ok_or_else(no_randomness)?;
        Ok(CreateDataKeyResponse { key: key.into(), sealed_key, backup_key_id, metadata_keys })
    }

    pub(super) async fn opened_data_key(
        &self,
        request: &Request<OpenDataKeyRequest>,
    ) -> Result<OpenDataKeyResponse, ServiceError> {
        require_tls(request)?;
        let OpenDataKeyRequest { tenant: name, sealed_key } = request.get_ref();
        if name.is_empty() {
            return self.open_with_backup_key(request).await;
        }
        let cipher = self.admin.shared().data_key_cipher(&self.encrypted_tenant(name)?)?;
        let none = || {
            refused(format!(
                "the data was encrypted with a key of tenant {name:?} that this cluster does not have: import \
                 the original cluster's keys with `kvctl tenant keys import`"
            ))
        };
        let key = cipher.open_data_key(sealed_key).ok_or_else(none)?;
        self.record(request, "OpenDataKey", format!("tenant={name:?}")).await;
        Ok(OpenDataKeyResponse { key })
    }

    pub(super) async fn exported_keys(
        &self,
        request: &Request<ExportTenantKeysRequest>,
    ) -> Result<ExportTenantKeysResponse, ServiceError> {
        require_tls(request)?;
        let ExportTenantKeysRequest { name, passphrase } = request.get_ref().clone();
        if passphrase.chars().count() < PASSWORD_CHARS_MIN || passphrase.len() > PASSWORD_BYTES_MAX {
            let why =
                format!("must have at least {PASSWORD_CHARS_MIN} characters, and at most {PASSWORD_BYTES_MAX} bytes");
            return Err(ServiceError::invalid("passphrase", why));
        }
        let exported = if name.is_empty() { self.backup_export().await? } else { self.tenant_export(&name)? };
        let mut salt = [0; 16];
        rand::fill(&mut salt).map_err(|_| no_randomness())?;
        let (level, _) = self.admin.shared().view.load().feature_levels();
        let format = if level < KEPT_TENANT_KEYS { Format::FixedCosts } else { Format::RecordedCosts };
        let tenant = exported.tenant.clone();
        let text = self.passwords.run(move || export::write(&exported, &passphrase, salt, format)).await?;
        let keys = text.ok_or_else(no_randomness)?;
        self.record(request, "ExportTenantKeys", format!("name={name:?}")).await;
        if let Some(tenant) = tenant {
            self.record_export(&tenant).await;
        }
        Ok(ExportTenantKeysResponse { keys })
    }

    fn tenant_export(&self, name: &str) -> Result<KeyExport, ServiceError> {
        let tenant = self.encrypted_tenant(name)?;
        let shared = self.admin.shared();
        // Fails if this node lacks one of the keys, or the tenant was erased.
        shared.data_key_cipher(&tenant)?;
        let mut keys = shared.key_store.of_owner(tenant.tenant_id);
        keys.retain(|key| tenant.key_ids.contains(&key.key_id));
        Ok(KeyExport { tenant: Some(tenant), keys })
    }

    /// Imports a tenant's keys for decryption. A tenant that does not exist yet is created with a new active key.
    pub(super) async fn imported_keys(
        &self,
        request: Request<ImportTenantKeysRequest>,
    ) -> Result<Response<ImportTenantKeysResponse>, Status> {
        refuse_dry(&request)?;
        require_tls(&request)?;
        let (level, _) = self.admin.shared().view.load().feature_levels();
        if level < SCHEDULES {
            let why = format!(
                "importing keys requires feature level {SCHEDULES}, and the cluster is at {level}: run `kvctl \
                 upgrade finish` once every node runs this build"
            );
            return Err(refused(why).into());
        }
        let ImportTenantKeysRequest { keys, passphrase } = request.get_ref().clone();
        let exported = self.passwords.run(move || export::read(&keys, &passphrase)).await?;
        let KeyExport { tenant, keys } = exported.map_err(|error| match error {
            ExportError::WrongPassphrase => {
                ServiceError::invalid("passphrase", "does not decrypt these keys, or the export was modified")
            }
            ExportError::Malformed | ExportError::NewerFormat => ServiceError::invalid("keys", error.to_string()),
        })?;
        let Some(old) = tenant else {
            self.import_backup_keys(&request, keys).await?;
            return Ok(Response::new(ImportTenantKeysResponse::default()));
        };
        let mut tenant = match self.encrypted_tenant(&old.name) {
            Err(ServiceError::NotFound { .. }) => self.recreate_tenant(&request, &old).await?,
            Ok(deleted) if deleted.is_deleted => self.recreate_tenant(&request, &old).await?,
            known => known?,
        };
        self.admin.shared().data_key_cipher(&tenant)?;
        let id = tenant.tenant_id;
        let mut unreached = Vec::new();
        let new: Vec<TenantKey> = keys.into_iter().filter(|key| !tenant.key_ids.contains(&key.key_id)).collect();
        self.keep(new.iter().map(|key| TenantKey { tenant_id: id, ..key.clone() }).collect()).await?;
        for TenantKey { key_id, .. } in new {
            let message = RotateTenantKeyRequest { name: old.name.clone(), key_id, only_opens: true };
            let added = self.rotated(with_same_caller(&request, message)).boxed().await?.into_inner();
            tenant = added.tenant.unwrap_or(tenant);
            unreached = added.unreached_node_ids;
        }
        Ok(Response::new(ImportTenantKeysResponse { tenant: Some(tenant), unreached_node_ids: unreached }))
    }

    async fn recreate_tenant(
        &self,
        request: &Request<ImportTenantKeysRequest>,
        old: &Tenant,
    ) -> Result<Tenant, Status> {
        let made = self.upsert_tenant(with_same_caller(request, old.create_request())).boxed().await?;
        Ok(made.into_inner().tenant.unwrap_or_default())
    }

    /// Returns the tenant that has the keys of this name. It may be deleted.
    fn encrypted_tenant(&self, name: &str) -> Result<Tenant, ServiceError> {
        let view = self.admin.shared().view.load();
        let named = view.catalog().tenants.iter().filter(|tenant| tenant.name == name);
        match named.max_by_key(|tenant| tenant.is_sealed) {
            Some(tenant) if tenant.is_sealed => Ok(tenant.clone()),
            Some(_) => Err(refused(format!("tenant {name:?} is not encrypted, so it has no keys"))),
            None => Err(ServiceError::NotFound { what: "tenant".into(), name: name.to_owned() }),
        }
    }
}

/// Builds another request on behalf of the same caller.
fn with_same_caller<M, N>(request: &Request<M>, message: N) -> Request<N> {
    let mut asked = Request::new(message);
    *asked.extensions_mut() = request.extensions().clone();
    asked
}

/// Rejects a request for secrets that crosses the network in plaintext.
pub(super) fn require_tls<M>(request: &Request<M>) -> Result<(), ServiceError> {
    if Peer::is_remote_plaintext(request.extensions().get()) {
        return Err(refused("keys are sent only over TLS: connect with TLS"));
    }
    Ok(())
}
