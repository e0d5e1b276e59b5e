//! Handlers that create, list and delete backup schedules.
//!
//! Not here: running the backups (`crate::backups`).

use kv_proto::pb::admin::v1::{
    CreateBackupScheduleRequest, CreateBackupScheduleResponse, DeleteBackupScheduleRequest,
    DeleteBackupScheduleResponse, ListBackupSchedulesRequest, ListBackupSchedulesResponse,
};
use tonic::{Request, Response, Status};

use super::AdminApi;
use crate::catalog::Records;
use crate::catalog::edits::backups;
use crate::time::now_ms;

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
            #[cfg(not(kv_sim))]
            crate::backups::target_check::check(&asked.target, &self.shared().config.backup_folder)
                .map_err(|why| kv_proto::errors::ServiceError::invalid("target", why))?;
            let (change, schedule) = backups::create(records, &asked, now_ms())?;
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
}
