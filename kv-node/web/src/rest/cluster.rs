//! REST routes for the whole cluster: health, capacity, settings, balancing, backup schedules and upgrades.

mod disk;
mod encryption;
mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_proto::levels::of_catalog;
use kv_proto::pb::admin::v1 as pb;
use kv_view::access::mode_name;
use kv_view::capacity::{CapacityView, LoadFactor};
use kv_view::doctor::DiagnosisView;
use kv_view::loads::BalanceView;
use kv_view::schedules::{BackupRunView, ScheduleView};
use kv_view::settings::{SettingChangeView, SettingView};

use super::route::{Kind, Named, NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;
use crate::summary::Summary;

pub(super) fn routes() -> Vec<Route> {
    let mut routes = vec![
        route("GET /v1/cluster", get_cluster, "GetCatalog", "Show the cluster's id and feature level"),
        route("GET /v1/doctor", diagnose, "ListNodes ListShards", "Diagnose problems and suggest fixes"),
        route(
            "GET /v1/capacity",
            get_capacity,
            "ListNodes ListShards ListLoads",
            "Show the headroom, and the nodes needed for more load",
        ),
        route("GET /v1/settings", list_settings, "ListSettings", "List this node's settings"),
        route("PATCH /v1/settings", update_settings, "UpdateSettings", "Change settings on all nodes")
            .is(Kind::Previewed),
        route("GET /v1/balance", get_balance, "GetBalance", "Show the load distribution and planned moves"),
        route("PATCH /v1/balance", set_balance, "SetBalance", "Pause or resume balancing").is(Kind::Previewed),
        route("GET /v1/backup-schedules", list_schedules, "ListBackupSchedules", "List backup schedules"),
        route("POST /v1/backup-schedules", create_schedule, "CreateBackupSchedule", "Create a backup schedule")
            .is(Kind::Previewed),
        route(
            "DELETE /v1/backup-schedules/{name}",
            delete_schedule,
            "DeleteBackupSchedule",
            "Delete a backup schedule, keeping its backups",
        )
        .is(Kind::Previewed),
        route(
            "POST /v1/backup-schedules/{name}/runs",
            run_schedule,
            "RunBackupSchedule",
            "Request a backup of a schedule now",
        )
        .is(Kind::Previewed),
        route(
            "GET /v1/backup-schedules/{name}/runs/{id}",
            get_backup_run,
            "GetBackupRun",
            "Show the state of a requested backup",
        ),
        route("POST /v1/upgrade/finish", finish_upgrade, "FinishUpgrade", "Raise the feature level (irreversible)")
            .is(Kind::Previewed),
    ];
    routes.extend(disk::routes());
    routes.extend(encryption::routes());
    routes.extend(webhook::routes());
    routes
}

inputs! {
    struct Update {
        /// New values by setting name, such as {"slow_request": "20ms"}.
        #[serde(default)]
        set: BTreeMap<String, String>,
        /// Settings to reset. Each node reverts to the value that it was started with.
        #[serde(default)]
        reset: Vec<String>,
    }
    struct Growth {
        /// Plan for this many times the present requests, data and connections: 1 to 1000. Defaults to 2.
        times: Option<f64>,
    }
    struct ScheduleRun { name: String, id: u64 }
    struct Pause { paused: bool }
    struct Schedule {
        name: String,
        /// A directory under the setting backup_folder, or s3://BUCKET/PREFIX.
        target: String,
        every_seconds: u64,
        /// The keyspaces to back up. Defaults to all.
        #[serde(default)]
        keyspaces: Vec<String>,
        /// The time of the first backup, as Unix time in milliseconds. 0 means now.
        #[serde(default)]
        first_ms: u64,
        /// The interval between full backups; the others are incremental. 0 makes every backup a full one.
        #[serde(default)]
        full_every_seconds: u64,
        /// How long backups are retained. 0 keeps all of them.
        #[serde(default)]
        keep_seconds: u64,
        #[serde(default)]
        bytes_per_second: u64,
        /// Also archive changes continuously, for point-in-time recovery. Keyspaces without retention get ten minutes.
        #[serde(default)]
        archive: bool,
        /// Also back up users, roles and tenants.
        #[serde(default)]
        users: bool,
    }
}

outputs! {
    struct Cluster {
        cluster_id: String,
        catalog_version: String,
        security: &'static str,
        #[serde(flatten)]
        levels: Levels,
    }
    struct Levels { feature_level: u32, next_feature_level: u32 }
    struct Settings { node: u64, settings: Vec<SettingView> }
    struct SettingChanges { changes: Vec<SettingChangeView> }
    struct Paused { paused: bool }
    struct Schedules { schedules: Vec<ScheduleView> }
    struct DeletedSchedule { deleted: String }
}

async fn get_cluster(call: Arc<Call>, _: NoInput) -> RestResult<Cluster> {
    let catalog = call.ask(pb::GetCatalogRequest {}).await?.catalog.unwrap_or_default();
    let (feature_level, next_feature_level) = of_catalog(catalog.feature_level, catalog.next_feature_level);
    Ok(Cluster {
        security: mode_name(catalog.security()),
        catalog_version: catalog.version.to_string(),
        cluster_id: catalog.cluster_id,
        levels: Levels { feature_level, next_feature_level },
    })
}

async fn diagnose(call: Arc<Call>, _: NoInput) -> RestResult<DiagnosisView> {
    Ok(DiagnosisView::of(&Summary::take(&call, None).await?.findings))
}

async fn get_capacity(call: Arc<Call>, Growth { times }: Growth) -> RestResult<CapacityView> {
    let times = times.map(LoadFactor::try_from).transpose().map_err(|why| invalid("times", why))?;
    Summary::take(&call, None).await?.capacity(&call, times.unwrap_or_default()).await
}

async fn list_settings(call: Arc<Call>, _: NoInput) -> RestResult<Settings> {
    let listed = call.ask(pb::ListSettingsRequest {}).await?;
    Ok(Settings { node: listed.node_id, settings: listed.settings.iter().map(SettingView::of).collect() })
}

async fn update_settings(call: Arc<Call>, Update { set, reset }: Update) -> RestResult<SettingChanges> {
    let set = set.into_iter().map(|(name, value)| pb::Setting { name, value }).collect();
    let done = call.change(pb::UpdateSettingsRequest { set, reset }).await?;
    Ok(SettingChanges { changes: done.changes.iter().map(SettingChangeView::of).collect() })
}

async fn get_balance(call: Arc<Call>, _: NoInput) -> RestResult<BalanceView> {
    Ok(BalanceView::of(&call.ask(pb::GetBalanceRequest {}).await?))
}

async fn set_balance(call: Arc<Call>, Pause { paused }: Pause) -> RestResult<Paused> {
    Ok(Paused { paused: call.change(pb::SetBalanceRequest { paused }).await?.paused })
}

async fn list_schedules(call: Arc<Call>, _: NoInput) -> RestResult<Schedules> {
    let schedules = call.ask(pb::ListBackupSchedulesRequest {}).await?.schedules;
    let catalog = call.ask(pb::GetCatalogRequest {}).await?.catalog.unwrap_or_default();
    let views = schedules.iter().map(|schedule| ScheduleView::of(schedule, &catalog.keyspaces, &catalog.tenants));
    Ok(Schedules { schedules: views.collect() })
}

async fn create_schedule(call: Arc<Call>, input: Schedule) -> RestResult<ScheduleView> {
    let schedule = Some(pb::BackupSchedule {
        name: input.name,
        target: input.target,
        every_seconds: input.every_seconds,
        keyspaces: input.keyspaces,
        first_ms: input.first_ms,
        full_every_seconds: input.full_every_seconds,
        keep_seconds: input.keep_seconds,
        bytes_per_second: input.bytes_per_second,
        archive: input.archive,
        users: input.users,
        ..Default::default()
    });
    let request = pb::CreateBackupScheduleRequest { schedule, replace: false };
    let created = call.change(request).await?.schedule.unwrap_or_default();
    // A new schedule has no ranges yet, and leaves no keyspace out.
    Ok(ScheduleView::of(&created, &[], &[]))
}

async fn delete_schedule(call: Arc<Call>, Named { name }: Named) -> RestResult<DeletedSchedule> {
    call.change(pb::DeleteBackupScheduleRequest { name: name.clone() }).await?;
    Ok(DeletedSchedule { deleted: name })
}

async fn run_schedule(call: Arc<Call>, Named { name }: Named) -> RestResult<BackupRunView> {
    Ok(BackupRunView::of(&call.change(pb::RunBackupScheduleRequest { name }).await?.run.unwrap_or_default()))
}

async fn get_backup_run(call: Arc<Call>, ScheduleRun { name, id }: ScheduleRun) -> RestResult<BackupRunView> {
    Ok(BackupRunView::of(&call.ask(pb::GetBackupRunRequest { name, run_id: id }).await?.run.unwrap_or_default()))
}

async fn finish_upgrade(call: Arc<Call>, _: NoInput) -> RestResult<Levels> {
    let pb::FinishUpgradeResponse { feature_level, next_feature_level } =
        call.change(pb::FinishUpgradeRequest {}).await?;
    Ok(Levels { feature_level, next_feature_level })
}
