//! Backups that the cluster makes by itself: whichever node leads, and with a word if they fail.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{BackupSchedule, BackupState, CreateBackupScheduleRequest, ListBackupSchedulesRequest};
use kv_tests::admin::patient;
use kv_tests::cluster::Cluster;
use kv_tests::kvctl;
use kv_tests::settings::Settings;
use kv_tests::wait;
use kv_tier::{choose, is_long};

const PATIENCE: Duration = Duration::from_secs(90);

async fn state(cluster: &Cluster, name: &str) -> Result<BackupState> {
    let mut admin = cluster.admin().await?;
    let listed = admin.service().list_backup_schedules(ListBackupSchedulesRequest {}).await?.into_inner().schedules;
    let found = listed.into_iter().find(|schedule| schedule.name == name).context("no such schedule")?;
    Ok(found.state.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_cluster_backs_itself_up_and_goes_on_when_the_node_that_did_is_gone() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let folder = dir.path().join("shared");
    std::fs::create_dir(&folder)?;
    // The leader of the catalog makes the backups, and a busy machine is not to replace it.
    let settings = Settings::default().closed().rare_elections().line(format!("backup_folder = {folder:?}"));
    let mut cluster = Cluster::start(settings).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    client.put("before", "1").await?;
    let refused = kvctl::expect(&endpoints, &["backup", "schedule", "create", "x", "/elsewhere"], 2).await?.stderr;
    ensure!(refused.contains("only below") && refused.contains("backup_folder"), "{refused}");
    // One is due at once. Only the long tier waits for the next, which is due in a minute there.
    let now_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    let schedule = BackupSchedule {
        name: "often".to_owned(),
        target: folder.join("often").display().to_string(),
        first_ms: now_ms - 5_000,
        every_seconds: choose(3600, 60),
        full_every_seconds: 3600,
        keep_seconds: 3600,
        archive: true,
        ..BackupSchedule::default()
    };
    let target = schedule.target.clone();
    let request = CreateBackupScheduleRequest { schedule: Some(schedule) };
    cluster.admin().await?.service().create_backup_schedule(patient(request)).await?;
    wait::until("the first backup", PATIENCE, || async {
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
    wait::until("the archive to have what came after the backup", PATIENCE, || restored(&["before", "between"]))
        .await?;
    ensure!(state(&cluster, "often").await?.done_id == first.done_id, "it may have come from another backup");
    let leader = cluster.admin().await?.leader(SYSTEM_SHARD.0).await?;
    ensure!(!is_long() || leader == first.node_id, "{first:?} was made elsewhere than on node {leader}");
    let number = usize::try_from(leader)?;
    cluster.node_mut(number).kill().await?;
    let successor = cluster.admin().await?.leader(SYSTEM_SHARD.0).await?;
    ensure!(successor != leader, "node {leader} leads after its death");
    if is_long() {
        wait::until("a backup by another node", PATIENCE, || async {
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
    wait::until("the archive to have the last write", PATIENCE, || restored(&["before", "between", "after"])).await?;
    kvctl::expect(&endpoints, &["backup", "schedule", "delete", "often"], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_fails_says_why_and_doctor_tells() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");
    std::fs::write(&file, "")?;
    let settings = Settings::default().nodes(1).line(format!("backup_folder = {:?}", dir.path()));
    let cluster = Cluster::start(settings.expect("a backup failed")).await?;
    let endpoints = cluster.endpoints();
    let target = file.display().to_string();
    kvctl::expect(&endpoints, &["backup", "schedule", "create", "daily", &target], 0).await?;
    wait::until("the failure", PATIENCE, || async {
        let state = state(&cluster, "daily").await?;
        ensure!(state.failure.contains("is a file, not a directory"), "{state:?}");
        Ok(())
    })
    .await?;
    let told = kvctl::expect(&endpoints, &["-o", "json", "doctor", "--quick"], 5).await?.stdout;
    ensure!(told.contains("backups-late") && told.contains("is a file, not a directory"), "{told}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_names_a_deleted_keyspace_backs_up_and_archives_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let settings = Settings::default().nodes(1).shards(1).line(format!("backup_folder = {:?}", dir.path()));
    // Work that is under way during the deletion fails once.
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
    let request = CreateBackupScheduleRequest { schedule: Some(schedule) };
    cluster.admin().await?.service().create_backup_schedule(patient(request)).await?;
    // The first backup waits for the archive's first segments, so the deletion and the restart come before it.
    kvctl::expect(&endpoints, &["keyspace", "delete", "scratch", "--yes"], 0).await?;
    cluster.node_mut(1).kill().await?;
    cluster.restart(1).await?;
    cluster.client().await?.keyspace("orders").put("a", "1").await?;
    wait::until("a backup and the archive", PATIENCE, || async {
        let state = state(&cluster, "named").await?;
        ensure!(!state.done_id.is_empty() && state.archived_ms > 0, "{state:?}");
        Ok(())
    })
    .await?;
    wait::until("the finding", PATIENCE, || async {
        let findings = kvctl::expect(&endpoints, &["-o", "json", "doctor", "--quick"], 5).await?.stdout;
        ensure!(findings.contains("skips keyspace scratch"), "{findings}");
        Ok(())
    })
    .await?;
    let mistyped = kvctl::expect(&endpoints, &["backup", "archive", &target, "--only", "orders,scrach"], 1).await?;
    ensure!(mistyped.stderr.contains("no keyspace \"scrach\""), "{}", mistyped.stderr);
    cluster.finish().await
}
