//! Backups and archives are encrypted once `encrypt_at_rest` is on. They stay restorable across that switch, a rotation
//! of the cluster secret, and the loss of the cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_client::tls::secret::ClusterSecret;
use kv_tests::clients::kvctl::{command, start};
use kv_tests::clients::secured::{self, ClusterCredentials};
use kv_tests::cluster::Cluster;
use kv_tests::command_output::CommandOutput;
use kv_tests::wait;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::sleep;

use super::markers::{ensure_none, marker, search};
use super::{DISABLE, ENABLED_AT_START, POLL_INTERVAL, TIMEOUT, enable, ensure_readable, fill, one_secure_node, run};

/// Creates a user with the least permissions that a backup needs.
async fn create_backup_user(cluster: &Cluster, token: &Path) -> Result<()> {
    run(cluster, "role create copier --grant observe --grant read", 0).await?;
    run(cluster, "user create copier --role copier --no-password", 0).await?;
    run(cluster, &format!("api-key create copier --out {}", token.display()), 0).await.map(drop)
}

fn as_user(cluster: &Cluster, token: &Path, arguments: &[&str]) -> Result<Command> {
    let mut command = command(&cluster.endpoints(), arguments)?;
    let authority = cluster.secured().context("no secret")?.fingerprint.to_string();
    command.env("KV_TOKEN_FILE", token).env("KV_TLS_CA", authority).args(arguments);
    Ok(command)
}

/// Creates an incremental backup. Returns its id, and whether it builds on another.
async fn back_up(cluster: &Cluster, token: &Path, target: &str) -> Result<(String, bool)> {
    let ran =
        CommandOutput::of(&mut as_user(cluster, token, &["backup", "create", target, "--incremental", "-o", "json"])?)
            .await?;
    ensure!(ran.code == Some(0), "{ran:?}");
    let created: Value = serde_json::from_str(&ran.stdout)?;
    let field = |pointer| created.pointer(pointer).and_then(Value::as_str);
    Ok((field("/backup/id").context("no id")?.to_owned(), field("/backup/base").is_some()))
}

/// Writes a key, and waits until a restore from the given backup and the archive contains it.
async fn archive_and_restore(cluster: &Cluster, target: &str, backup: &str, key: &str, value: &str) -> Result<()> {
    let client = cluster.client().await?;
    client.keyspace("history").put(key.to_owned(), value.to_owned()).await?;
    let options = "--only history --rename history=restored --at latest --overwrite";
    wait::until("the archive to have the key", TIMEOUT, async || {
        sleep(POLL_INTERVAL).await;
        run(cluster, &format!("backup restore {target} --backup {backup} {options}"), 0).await?;
        ensure!(client.keyspace("restored").get(key.to_owned()).await?.is_some_and(|entry| entry.value == value));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_a_running_archiver_of_a_limited_user_follow_the_switch() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let token = directory.path().join("token");
    let root = directory.path().join("target");
    let target = root.display().to_string();
    let cluster = Cluster::start(one_secure_node()).await?;
    fill(&cluster).await?;
    create_backup_user(&cluster, &token).await?;
    let (plain, _) = back_up(&cluster, &token, &target).await?;
    let found = search(&root)?;
    ensure!(found.keys().any(|file| file.ends_with("manifest.json")), "{found:?}");
    ensure!(found.values().any(|labels| labels.contains("value")), "{found:?}");
    let archive = ["backup", "archive", &target, "--only", "history", "--interval", "200ms"];
    let mut archiver = as_user(&cluster, &token, &archive)?.spawn()?;
    archive_and_restore(&cluster, &target, &plain, "before", "1").await?;

    enable(&cluster).await?;
    archive_and_restore(&cluster, &target, &plain, &marker("late key"), &marker("late value")).await?;
    for is_incremental in [false, true] {
        let (id, has_base) = back_up(&cluster, &token, &target).await?;
        ensure!(has_base == is_incremental, "the switch must start one new chain");
        ensure_none(&root.join("backups").join(&id))?;
        archive_and_restore(&cluster, &target, &id, &id, "2").await?;
    }
    let found = search(&root)?;
    ensure!(!found.values().flatten().any(|label| label.starts_with("late")), "{found:?}");
    run(&cluster, &format!("backup verify {target}"), 0).await?;

    run(&cluster, DISABLE, 0).await?;
    archive_and_restore(&cluster, &target, &plain, "after", "3").await?;
    archiver.kill().await?;
    cluster.finish().await
}

/// Restarts the only node with these secrets, and waits until it has wrapped its keys with the first.
async fn use_secrets(cluster: &mut Cluster, secrets: &[&str]) -> Result<()> {
    let file = cluster.secured().context("no secret")?.file;
    cluster.node_mut(1).stop().await?;
    let key_files = ["storage-keys", "tenant-keys"].map(|name| cluster.node(1).data_dir().join(name));
    let before = key_files.each_ref().map(|file| fs::read(file).ok());
    let is_rotation = fs::read_to_string(&file)?.lines().next() != secrets.first().copied();
    fs::write(&file, secrets.join("\n"))?;
    secured::register(cluster.node(1).address(), ClusterCredentials::of_file(&file)?);
    cluster.start_all().await?;
    wait::until("the keys to be wrapped again", TIMEOUT, async || {
        ensure!(!is_rotation || key_files.iter().zip(&before).all(|(file, before)| fs::read(file).ok() != *before));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_latest_state_needs_no_secret_from_before_its_backup() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("target").display().to_string();
    let mut cluster = Cluster::start(one_secure_node().line(ENABLED_AT_START)).await?;
    let file = cluster.secured().context("no secret")?.file;
    let secret = file.display().to_string();
    let archive = ["--cluster-secret", &secret, "backup", "archive", &target, "--interval", "200ms"];
    let back_up_and_archive = async |cluster: &Cluster, key: &'static str| {
        run(cluster, &format!("backup create {target}"), 0).await?;
        let written = cluster.client().await?.put(key, "paid").await?;
        let mut archiver = start(&cluster.endpoints(), &archive)?;
        let row = wait::until("the archive to have the write", TIMEOUT, async || {
            sleep(POLL_INTERVAL).await;
            let listed: Value =
                serde_json::from_str(&run(cluster, &format!("backup list {target} -o json"), 0).await?)?;
            let row = listed.pointer("/clusters/0/restorable/0").cloned();
            row.filter(|row| row["until_ms"].as_u64() >= Some(written.millis())).with_context(|| listed.to_string())
        })
        .await?;
        archiver.kill().await?;
        anyhow::Ok(row)
    };
    run(&cluster, "keyspace update default --retention 1h", 0).await?;
    back_up_and_archive(&cluster, "first").await?;
    let old = fs::read_to_string(&file)?;
    let new = ClusterSecret::generate()?.reveal();
    use_secrets(&mut cluster, &[&new, &old]).await?;
    use_secrets(&mut cluster, &[&new]).await?;
    let row = back_up_and_archive(&cluster, "second").await?;

    let verified = run(&cluster, &format!("backup verify {target} --keys {secret}"), 0).await?;
    ensure!(verified.contains("intact with its archive"), "{verified}");
    let needed = row.pointer("/periods/0/restore_needs/backup_keys").and_then(Value::as_array);
    ensure!(needed.map(Vec::len) == Some(2), "the times since the first backup need both secrets: {row}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_backup_is_restorable_after_secret_rotation_and_cluster_loss() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let root = directory.path().join("target");
    let restore = format!("backup restore {}", root.display());
    let settings = one_secure_node().line(ENABLED_AT_START).line(format!("backup_folder = {:?}", directory.path()));
    let mut cluster = Cluster::start(settings).await?;
    fill(&cluster).await?;
    run(&cluster, &format!("backup schedule create daily {} --every 1d --archive", root.display()), 0).await?;
    wait::until("a backup and an archive", TIMEOUT, async || {
        sleep(POLL_INTERVAL).await;
        run(&cluster, &format!("backup verify {}", root.display()), 0).await?;
        ensure!(root.join("archive").exists());
        Ok(())
    })
    .await?;
    run(&cluster, "backup schedule delete daily", 0).await?;
    ensure_none(&root)?;

    let secured = cluster.secured().context("no secret")?;
    let fingerprint: String = secured.fingerprint.to_string().chars().take("sha256:".len() + 8).collect();
    let old = fs::read_to_string(&secured.file)?;
    let new = ClusterSecret::generate()?.reveal();
    use_secrets(&mut cluster, &[&new, &old]).await?;
    use_secrets(&mut cluster, &[&new]).await?;
    ensure_readable(&cluster).await?;
    run(&cluster, &format!("{restore} --only default --rename default=again"), 0).await?;
    let status = run(&cluster, "encryption status --wait", 0).await?;
    ensure!(status.contains(&fingerprint), "{status}");
    fs::write(directory.path().join("passphrase"), "a long passphrase")?;
    let export = format!("{0}/keys --passphrase-file {0}/passphrase", directory.path().display());
    run(&cluster, &format!("encryption export-keys {export}"), 0).await?;
    cluster.finish().await?;

    for has_export in [true, false] {
        let mut cluster = Cluster::start(one_secure_node()).await?;
        let refusal = run(&cluster, &restore, 1).await?;
        ensure!(refusal.contains(&fingerprint), "{refusal}");
        if has_export {
            run(&cluster, &format!("encryption import-keys {export}"), 0).await?;
        } else {
            let own = fs::read_to_string(cluster.secured().context("no secret")?.file)?;
            use_secrets(&mut cluster, &[&own, &old]).await?;
        }
        run(&cluster, &restore, 0).await?;
        ensure_readable(&cluster).await?;
        cluster.finish().await?;
    }
    Ok(())
}
