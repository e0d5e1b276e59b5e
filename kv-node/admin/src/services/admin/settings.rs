//! `kv.admin.v1.SettingsService`: lists settings, changes them cluster-wide without a restart, and rotates the
//! storage keys.
//!
//! Not here: the definitions of the settings (`config`).

use kv_node_base::config::live;
use kv_node_catalog::Records;
use kv_node_planner::edits::settings;
use kv_proto::pb::admin::v1::settings_service_server::SettingsService;
use kv_proto::pb::admin::v1::{
    ListSettingsRequest, ListSettingsResponse, RotateStorageKeysRequest, RotateStorageKeysResponse,
    UpdateSettingsRequest, UpdateSettingsResponse,
};
use tonic::{Request, Response, Status};

use super::AdminApi;

#[tonic::async_trait]
impl SettingsService for AdminApi {
    async fn list_settings(&self, _: Request<ListSettingsRequest>) -> Result<Response<ListSettingsResponse>, Status> {
        let settings = live::list(&self.shared.config, &self.shared.view.load().catalog().settings);
        Ok(Response::new(ListSettingsResponse { node_id: self.shared.node().0, settings }))
    }

    async fn update_settings(
        &self,
        request: Request<UpdateSettingsRequest>,
    ) -> Result<Response<UpdateSettingsResponse>, Status> {
        self.audit_refusal(&request, self.check_encryption(request.get_ref()).await).await?;
        let decide = |records: &Records, message: &UpdateSettingsRequest| {
            settings::update(records, message, &self.shared.config)
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn rotate_storage_keys(
        &self,
        request: Request<RotateStorageKeysRequest>,
    ) -> Result<Response<RotateStorageKeysResponse>, Status> {
        let decide = |records: &Records, _: &RotateStorageKeysRequest| {
            settings::rotate_storage_keys(records, &self.shared.config)
        };
        self.commit_or_dry_run(request, decide).await
    }
}
