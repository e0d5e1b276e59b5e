//! Backup targets: a malformed address or variable is refused by name, a backup survives a lost response from the
//! store, and local backup files are readable only by their owner.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{BackupSchedule, CreateBackupScheduleRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::servers::bucket::Bucket;

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_store_address_or_variable_is_refused_by_name() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let valid = bucket.variables();
    let valid: Vec<_> = valid.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let endpoints = cluster.endpoints();
    let malformed = [
        ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("AWS_REGION", "eu\ncentral"),
        ("AWS_ACCESS_KEY_ID", "a\nb"),
        ("AWS_SESSION_TOKEN", "a\nb"),
    ];
    for variable in malformed {
        let variables = [valid.as_slice(), &[variable]].concat();
        let output =
            kvctl::expect_without_secret(&endpoints, &variables, &["backup", "list", "s3://bucket/p"], 2).await?;
        ensure!(output.contains(variable.0), "{output}");
    }
    for command in [["backup", "create"].as_slice(), &["backup", "schedule", "create", "nightly"]] {
        let output =
            kvctl::expect_without_secret(&endpoints, &valid, &[command, &["s3://<bucket>/p"]].concat(), 2).await?;
        ensure!(output.contains("invalid bucket name"), "{output}");
    }
    let target = "s3://my backups/p".to_owned();
    let schedule = BackupSchedule { name: "nightly".into(), target, every_seconds: 3600, ..BackupSchedule::default() };
    let request = with_change_timeout(CreateBackupScheduleRequest { schedule: Some(schedule), replace: false });
    let refused = cluster.admin().await?.service().create_backup_schedule(request).await.err();
    let refused = refused.context("the node accepted the schedule")?;
    ensure!(refused.code() == tonic::Code::InvalidArgument, "{refused:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_succeeds_when_the_store_keeps_a_file_and_loses_the_response() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let variables = bucket.variables();
    let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.client().await?.put("a", "one").await?;
    bucket.fail_after_conditional_writes();
    for command in ["create", "verify"] {
        kvctl::expect_without_secret(&cluster.endpoints(), &variables, &["backup", command, "s3://bucket/p"], 0)
            .await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_backup_is_readable_by_its_owner_only() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("new/backups");
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.client().await?.put("a", "one").await?;
    kvctl::expect(&cluster.endpoints(), &["backup", "create", &target.display().to_string(), "--users"], 0).await?;
    let files = files_below(&target)?;
    ensure!(files.len() == 3, "{files:?}");
    for path in files.iter().flat_map(|file| file.ancestors().take_while(|path| *path != directory.path())) {
        let mode = path.metadata()?.permissions().mode() & 0o777;
        ensure!(mode == if path.is_dir() { 0o700 } else { 0o600 }, "{} has mode {mode:o}", path.display());
    }
    cluster.finish().await
}
