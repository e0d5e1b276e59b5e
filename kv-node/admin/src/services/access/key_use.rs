//! Records in the catalog that a tenant's keys encrypt a backup or were exported, so that `kvctl doctor` can warn about
//! backups that would be lost with the cluster.
//!
//! Invariants: a backup or an export succeeds even if the catalog cannot be changed.

use std::time::Duration;

use kv_node_base::log;
use kv_node_catalog::Records;
use kv_node_planner::edits::tenants;
use kv_node_state::cluster::peers::timed;
use kv_node_state::security::access::caller::Caller;
use kv_proto::levels::KEPT_TENANT_KEYS;
use kv_proto::pb::access::v1::{RecordTenantKeyUseRequest, RecordTenantKeyUseResponse, Tenant};
use tonic::{Request, Response, Status};

use super::AccessApi;
use crate::services::admin::AuditSubject;

/// How long a backup or an export waits for the catalog.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

impl AuditSubject for RecordTenantKeyUseRequest {
    const CALL: &'static str = "RecordTenantKeyUse";

    fn about(&self, _hides_keys: bool) -> String {
        format!("tenant_id={}", self.tenant_id)
    }
}

impl AccessApi {
    pub(super) async fn record_backup(&self, tenant: &Tenant) {
        if !tenant.is_backed_up {
            self.try_to_record(tenant, RecordTenantKeyUseRequest { is_backed_up: true, ..Default::default() }).await;
        }
    }

    pub(super) async fn record_export(&self, tenant: &Tenant) {
        let exported_key_id = tenant.key_ids.last().copied().unwrap_or_default();
        self.try_to_record(tenant, RecordTenantKeyUseRequest { exported_key_id, ..Default::default() }).await;
    }

    async fn try_to_record(&self, tenant: &Tenant, message: RecordTenantKeyUseRequest) {
        if self.admin.shared().view.load().feature_levels().0 < KEPT_TENANT_KEYS {
            return;
        }
        let mut request = timed(RecordTenantKeyUseRequest { tenant_id: tenant.tenant_id, ..message }, RECORD_TIMEOUT);
        request.extensions_mut().insert(Caller::Node);
        if let Err(error) = self.commit_key_use(request).await {
            log::warn!(tenant = tenant.name, error = error.message(), "cannot record the use of the tenant's keys");
        }
    }

    pub(super) async fn commit_key_use(
        &self,
        request: Request<RecordTenantKeyUseRequest>,
    ) -> Result<Response<RecordTenantKeyUseResponse>, Status> {
        let decide = |records: &Records, message: &RecordTenantKeyUseRequest| {
            Ok((tenants::record_key_use(records, message)?, RecordTenantKeyUseResponse {}))
        };
        self.admin.commit_change(request, decide).await
    }
}
