//! Handlers that create, list, run and delete backup schedules.
//!
//! Not here: running the backups (`crate::backups`).

use kv_node_base::time::now_ms;
use kv_node_catalog::{Change, Records};
use kv_node_planner::edits::backups;
use kv_node_state::node::backup_runs::waiting_run;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{
    CreateBackupScheduleRequest, CreateBackupScheduleResponse, DeleteBackupScheduleRequest,
    DeleteBackupScheduleResponse, GetBackupRunRequest, GetBackupRunResponse, ListBackupSchedulesRequest,
    ListBackupSchedulesResponse, RunBackupScheduleRequest, RunBackupScheduleResponse,
};
use tonic::{Request, Response, Status};

use super::AdminApi;

type RpcResult<T> = Result<Response<T>, Status>;

impl AdminApi {
    pub(super) fn schedules(&self, _: &ListBackupSchedulesRequest) -> ListBackupSchedulesResponse {
        ListBackupSchedulesResponse { schedules: self.shared().view.load().catalog().backup_schedules.clone() }
    }

    pub(super) async fn schedule(
        &self,
        request: Request<CreateBackupScheduleRequest>,
    ) -> RpcResult<CreateBackupScheduleResponse> {
        let decide = |records: &Records, message: &CreateBackupScheduleRequest| {
            let asked = message.schedule.clone().unwrap_or_default();
            #[cfg(not(feature = "sim"))]
            crate::backups::target_check::check(&asked.target, &self.shared().config.backup_folder)
                .map_err(|why| ServiceError::invalid("target", why))?;
            let edit = if message.replace { backups::replace } else { backups::create };
            let (change, schedule) = edit(records, &asked, now_ms())?;
            Ok((change, CreateBackupScheduleResponse { schedule: Some(schedule) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    pub(super) async fn unschedule(
        &self,
        request: Request<DeleteBackupScheduleRequest>,
    ) -> RpcResult<DeleteBackupScheduleResponse> {
        let decide = |records: &Records, message: &DeleteBackupScheduleRequest| {
            Ok((backups::delete(records, &message.name)?, DeleteBackupScheduleResponse {}))
        };
        self.commit_or_dry_run(request, decide).await
    }

    /// Queues a backup on the catalog leader. The catalog is not changed, so no feature level is needed.
    pub(super) async fn request_backup(
        &self,
        request: Request<RunBackupScheduleRequest>,
    ) -> RpcResult<RunBackupScheduleResponse> {
        let is_dry = self.is_dry(&request)?;
        let decide = |records: &Records, message: &RunBackupScheduleRequest| {
            let schedule = backups::find(records, &message.name)?;
            let node = self.shared().node();
            let run =
                if is_dry { waiting_run(schedule, node) } else { self.shared().backup_runs.request(schedule, node) };
            Ok((Change::default(), RunBackupScheduleResponse { run: Some(run) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    pub(super) async fn backup_run(&self, request: Request<GetBackupRunRequest>) -> RpcResult<GetBackupRunResponse> {
        let decide = |records: &Records, message: &GetBackupRunRequest| {
            let schedule = backups::find(records, &message.name)?;
            let run = self.shared().backup_runs.get(schedule.schedule_id, message.run_id);
            let unknown = || ServiceError::NotFound { what: "backup run".into(), name: message.run_id.to_string() };
            Ok((Change::default(), GetBackupRunResponse { run: Some(run.ok_or_else(unknown)?) }))
        };
        // A dry run is a read on the catalog leader.
        self.dry_run(request, decide).await
    }
}
