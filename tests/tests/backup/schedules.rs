//! Scheduled backups, which the catalog's leader runs.
//!
//! Backups and the archive continue after that leader fails. A failed backup is reported in the schedule's state and by
//! `kvctl doctor`. A backup on request needs the `manage` permission, and waits for a running one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{
    BackupSchedule, BackupState, CreateBackupScheduleRequest, ListBackupSchedulesRequest, SetBalanceRequest,
};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::http;
use kv_tests::wait;
use kv_tier::{choose, is_long};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

async fn state(cluster: &Cluster, name: &str) -> Result<BackupState> {
    let mut admin = cluster.admin().await?;
    let listed = admin.service().list_backup_schedules(ListBackupSchedulesRequest {}).await?.into_inner().schedules;
    let found = listed.into_iter().find(|schedule| schedule.name == name).context("no such schedule")?;
    Ok(found.state.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_backups_of_a_secure_cluster_continue_after_a_leader_crash() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let backup_directory = dir.path().join("shared");
    std::fs::create_dir(&backup_directory)?;
    // The catalog's leader runs the backups. Rare elections keep a busy machine from replacing it.
    let settings = Settings::default().secure().rare_elections().line(format!("backup_folder = {backup_directory:?}"));
    let mut cluster = Cluster::start(settings).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    client.put("before", "1").await?;
    let refused = kvctl::expect(&endpoints, &["backup", "schedule", "create", "x", "/elsewhere"], 2).await?.stderr;
    ensure!(refused.contains("only below") && refused.contains("backup_folder"), "{refused}");
    // The first backup is due at once. Only the long tier waits for the second, which is due a minute later there.
    let now_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    let schedule = BackupSchedule {
        name: "often".to_owned(),
        target: backup_directory.join("often").display().to_string(),
        first_ms: now_ms - 5_000,
        every_seconds: choose(3600, 60),
        full_every_seconds: 3600,
        keep_seconds: 3600,
        archive: true,
        ..BackupSchedule::default()
    };
    let target = schedule.target.clone();
    let request = CreateBackupScheduleRequest { schedule: Some(schedule), replace: false };
    cluster.admin().await?.service().create_backup_schedule(with_change_timeout(request)).await?;
    wait::until("the first backup", WAIT_TIMEOUT, || async {
        let state = state(&cluster, "often").await?;
        ensure!(!state.done_id.is_empty() && state.archived_ms > 0, "{state:?}");
        Ok(())
    })
    .await?;
    let first = state(&cluster, "often").await?;
    client.put("between", "2").await?;
    let restored = async |keys: &[&str]| {
        // A restore is too costly to be polled without a pause.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let restore = [
            "backup",
            "restore",
            &target,
            "--overwrite",
            "--only",
            "default",
            "--rename",
            "default=again",
            "--at",
            "latest",
        ];
        kvctl::expect(&endpoints, &restore, 0).await?;
        let found = client.keyspace("again").batch_get(keys.iter().copied()).await?;
        ensure!(found.iter().all(Option::is_some), "{found:?}");
        Ok(())
    };
    wait::until("the archive to have the write after the backup", WAIT_TIMEOUT, || restored(&["before", "between"]))
        .await?;
    ensure!(state(&cluster, "often").await?.done_id == first.done_id, "the write may have come from a later backup");
    let leader = cluster.admin().await?.leader(SYSTEM_SHARD.0).await?;
    ensure!(!is_long() || leader == first.node_id, "{first:?} was not made by the leader, node {leader}");
    let number = usize::try_from(leader)?;
    cluster.node_mut(number).kill().await?;
    let successor = cluster.admin().await?.leader(SYSTEM_SHARD.0).await?;
    ensure!(successor != leader, "node {leader} is still the leader after it was killed");
    if is_long() {
        wait::until("a backup by another node", WAIT_TIMEOUT, || async {
            let state = state(&cluster, "often").await?;
            ensure!(state.done_id != first.done_id && state.node_id != leader, "{state:?}");
            Ok(())
        })
        .await?;
    }
    cluster.restart(number).await?;
    let listed = kvctl::expect(&endpoints, &["backup", "list", &target], 0).await?.stdout;
    ensure!(listed.matches("done").count() == choose(1, 2), "{listed}");
    ensure!(!is_long() || listed.contains("BASED ON"), "{listed}");
    client.put("after", "3").await?;
    wait::until("the archive to have the last write", WAIT_TIMEOUT, || restored(&["before", "between", "after"]))
        .await?;
    kvctl::expect(&endpoints, &["backup", "schedule", "delete", "often"], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_scheduled_backup_is_reported_by_its_state_and_by_doctor() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");
    std::fs::write(&file, "")?;
    let settings = Settings::default().nodes(1).line(format!("backup_folder = {:?}", dir.path()));
    let cluster = Cluster::start(settings.expect("a backup failed")).await?;
    let endpoints = cluster.endpoints();
    let target = file.display().to_string();
    kvctl::expect(&endpoints, &["backup", "schedule", "create", "daily", &target], 0).await?;
    wait::until("the failure", WAIT_TIMEOUT, || async {
        let state = state(&cluster, "daily").await?;
        ensure!(state.failure.contains("is a file, not a directory"), "{state:?}");
        Ok(())
    })
    .await?;
    let findings = kvctl::expect(&endpoints, &["-o", "json", "doctor", "--quick"], 5).await?.stdout;
    ensure!(findings.contains("backups-late") && findings.contains("is a file, not a directory"), "{findings}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_names_a_deleted_keyspace_backs_up_and_archives_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let settings = Settings::default().nodes(1).shards(1).line(format!("backup_folder = {:?}", dir.path()));
    // A backup or archive step that is running during the deletion fails once.
    let mut cluster =
        Cluster::start(settings.expect("a backup failed").expect("some changes cannot be archived")).await?;
    let endpoints = cluster.endpoints();
    let target = dir.path().join("named").display().to_string();
    for name in ["orders", "scratch"] {
        kvctl::expect(&endpoints, &["keyspace", "create", name, "--retention", "1h", "--shards", "1"], 0).await?;
    }
    kvctl::expect(&endpoints, &["backup", "create", &target, "--only", "orders,scratch"], 0).await?;
    let schedule = BackupSchedule {
        name: "named".to_owned(),
        target: target.clone(),
        keyspaces: vec!["orders".to_owned(), "scratch".to_owned()],
        every_seconds: 3600,
        archive: true,
        ..BackupSchedule::default()
    };
    let request = CreateBackupScheduleRequest { schedule: Some(schedule), replace: false };
    cluster.admin().await?.service().create_backup_schedule(with_change_timeout(request)).await?;
    // The first backup waits for the archive's first segments, so the deletion and the restart come before it.
    kvctl::expect(&endpoints, &["keyspace", "delete", "scratch", "--yes"], 0).await?;
    cluster.node_mut(1).kill().await?;
    cluster.restart(1).await?;
    cluster.client().await?.keyspace("orders").put("a", "1").await?;
    wait::until("a backup and the archive", WAIT_TIMEOUT, || async {
        let state = state(&cluster, "named").await?;
        ensure!(!state.done_id.is_empty() && state.archived_ms > 0, "{state:?}");
        Ok(())
    })
    .await?;
    wait::until("the finding", WAIT_TIMEOUT, || async {
        let findings = kvctl::expect(&endpoints, &["-o", "json", "doctor", "--quick"], 5).await?.stdout;
        ensure!(findings.contains("skips keyspace scratch"), "{findings}");
        Ok(())
    })
    .await?;
    let mistyped = kvctl::expect(&endpoints, &["backup", "archive", &target, "--only", "orders,scrach"], 1).await?;
    ensure!(mistyped.stderr.contains("no keyspace \"scrach\""), "{}", mistyped.stderr);
    cluster.finish().await
}

/// Runs kvctl and returns its JSON document.
async fn json(cluster: &Cluster, line: &str) -> Result<Value> {
    let words: Vec<&str> = ["-o", "json"].into_iter().chain(line.split(' ')).collect();
    Ok(serde_json::from_str(&kvctl::expect(&cluster.endpoints(), &words, 0).await?.stdout)?)
}

/// Creates a schedule whose first regular backup is an hour away. Returns that time.
async fn create_idle(cluster: &Cluster, name: &str, target: &std::path::Path, bytes_per_second: u64) -> Result<u64> {
    let first_ms = kv_proto::timestamp::now_ms() + 3_600_000;
    let schedule = BackupSchedule {
        name: name.to_owned(),
        target: target.display().to_string(),
        first_ms,
        every_seconds: 86_400,
        bytes_per_second,
        ..BackupSchedule::default()
    };
    let request = CreateBackupScheduleRequest { schedule: Some(schedule), replace: false };
    cluster.admin().await?.service().create_backup_schedule(with_change_timeout(request)).await?;
    Ok(first_ms)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_backup_reports_its_result_and_needs_the_manage_permission() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let settings = Settings::default().nodes(1).shards(1).secure().line(format!("backup_folder = {:?}", dir.path()));
    let cluster = Cluster::start(settings.expect("a backup failed")).await?;
    let endpoints = cluster.endpoints();
    let target = dir.path().join("good");
    let first_ms = create_idle(&cluster, "good", &target, 0).await?;
    let run = json(&cluster, "backup schedule run good").await?;
    let backups = json(&cluster, &format!("backup list {}", target.display())).await?;
    ensure!(run["state"] == "done" && backups["backups"][0]["id"] == run["backup"], "{run} {backups}");
    let schedule = json(&cluster, "backup schedule list").await?["schedules"][0].take();
    ensure!(schedule["last_backup"] == run["backup"] && schedule["next_backup_ms"] == first_ms, "{schedule}");

    let file = dir.path().join("file");
    std::fs::write(&file, "")?;
    create_idle(&cluster, "bad", &file, 0).await?;
    let failure = kvctl::expect(&endpoints, &["backup", "schedule", "run", "bad"], 1).await?.stderr;
    ensure!(failure.contains("is a file, not a directory"), "{failure}");
    let unknown = kvctl::expect(&endpoints, &["backup", "schedule", "run", "absent"], 1).await?.stderr;
    ensure!(unknown.contains("absent"), "{unknown}");

    let token = dir.path().join("token").display().to_string();
    json(&cluster, "role create operator --grant observe --grant operate").await?;
    json(&cluster, "user create operator --role operator --no-password").await?;
    json(&cluster, &format!("api-key create operator --out {token}")).await?;
    let authority = cluster.secured().context("no secret")?.fingerprint.to_string();
    let mut command = kvctl::command(&endpoints, &[])?;
    command.env("KV_TOKEN_FILE", token).env("KV_TLS_CA", authority).args(["backup", "schedule", "run", "good"]);
    let refused = kv_tests::command_output::CommandOutput::of(&mut command).await?;
    ensure!(refused.code != Some(0) && refused.stderr.contains("manage"), "{refused:?}");
    let audit = json(&cluster, "audit query").await?.to_string();
    ensure!(audit.contains("RunBackupSchedule") && audit.contains(r#"name=\"bad\""#), "{audit}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_backup_waits_for_a_running_one_and_outlasts_a_leader_change() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster =
        Cluster::start(Settings::default().shards(1).line(format!("backup_folder = {:?}", dir.path()))).await?;
    // Otherwise the controller may move the leadership back after the transfer.
    cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    // At this rate, each page of 500 keys but the last delays the backup by about a second.
    let client = cluster.client().await?;
    for part in
        (0..1600).fold(client.batch(), |batch, key| batch.put(format!("{key:04}"), "0123456789")).spread().await?
    {
        part.result?;
    }
    create_idle(&cluster, "slow", &dir.path().join("slow"), 7000).await?;
    let leader = cluster.admin().await?.leader(SYSTEM_SHARD.0).await?;
    let successor = leader % 3 + 1;
    let address = cluster.node(usize::try_from(successor)?).http_address();
    let request = async || {
        let answer = http::send(&address, "POST", "/v1/backup-schedules/slow/runs", "{}").await?;
        Ok::<Value, anyhow::Error>(serde_json::from_str(&answer.body)?)
    };
    let first = request().await?;
    let path = format!("/v1/backup-schedules/slow/runs/{}", first["run_id"]);
    wait::until("the backup to start", WAIT_TIMEOUT, || async {
        let (_, run) = http::get(&address, &path).await?;
        ensure!(run.contains(r#""state":"running""#), "{run}");
        Ok(())
    })
    .await?;
    let second = request().await?;
    ensure!(second["state"] == "waiting" && second["run_id"] != first["run_id"], "{second}");
    let transfer = async {
        wait::until("kvctl's request", WAIT_TIMEOUT, || async {
            let audit = json(&cluster, "audit query").await?.to_string();
            ensure!(audit.matches("RunBackupSchedule").count() >= 3, "{audit}");
            Ok(())
        })
        .await?;
        json(&cluster, &format!("shard transfer-leader 1 --to {successor}")).await
    };
    let (run, _) = tokio::try_join!(json(&cluster, "backup schedule run slow"), transfer)?;
    ensure!(run["state"] == "done" && run["node_id"] != leader, "{run}");
    ensure!(http::get(&address, &path).await?.0 == 404, "the new leader knows the run of its predecessor");
    cluster.finish().await
}
