//! The commands in `docs/backup.md` and in the restore drill of `docs/encryption.md` work as written.
//!
//! The tests run them in order, and switch to a new cluster where the page assumes that the old one is lost.
//!
//! Not here: the content of a backup (`restore`).

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use kv_proto::datetime;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::servers::node::{NodeProcess, binary};
use kv_tests::source_tree::workspace;
use kv_tests::wait;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

/// The backup target and the recovery time in the page's examples, which the test replaces.
const TARGET: &str = "/mnt/backups";
const EXAMPLE_TIME: &str = "2026-03-01T14:05:00Z";

/// The file in a script's directory that holds the process ID of the command that it left running.
const PID_FILE: &str = "background.pid";

/// Returns the page's shell blocks, each with the heading of its section.
fn blocks(page: &str) -> Vec<(&str, String)> {
    let (mut blocks, mut heading, mut block) = (Vec::new(), "", None::<String>);
    for line in page.lines() {
        match &mut block {
            Some(text) if line == "```" => {
                blocks.push((heading, std::mem::take(text)));
                block = None;
            }
            Some(text) => *text += &format!("{line}\n"),
            None if line == "```sh" => block = Some(String::new()),
            None => heading = line.strip_prefix('#').map_or(heading, |line| line.trim_start_matches('#').trim()),
        }
    }
    blocks
}

async fn run(endpoints: &[String], directory: &Path, script: &str) -> Result<CommandOutput> {
    let kvctl = binary("kvctl")?;
    let tools = kvctl.parent().context("kvctl has no parent directory")?.display().to_string();
    let path = format!("{tools}:{}", std::env::var("PATH").unwrap_or_default());
    let timeout = kv_tier::HANG_TIMEOUT.as_secs();
    let alias =
        kv_tier::choose(format!("shopt -s expand_aliases\nalias kvctl='kvctl --timeout {timeout}s'\n"), String::new());
    // Background commands outlive the script, so their output is discarded and their process ID is recorded.
    let detached = format!(" > /dev/null 2>&1 & echo $! > {PID_FILE}  ");
    let script = format!("set -eo pipefail\n{alias}{}", script.replace(" &  ", &detached));
    let mut command = Command::new("bash");
    command.arg("-c").arg(script).current_dir(directory).env("PATH", path);
    let ran = CommandOutput::of(command.env("KV_ENDPOINTS", endpoints.join(",")).env_remove("KV_KEYSPACE")).await?;
    ensure!(ran.code == Some(0), "{ran:?}");
    Ok(ran)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_in_the_backup_manual_works_as_documented() -> Result<()> {
    let page = fs::read_to_string(workspace().join("docs/backup.md"))?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("backups").display().to_string();
    let settings = Settings::default().line(format!("backup_folder = {target:?}"));
    let (cluster, new) = (Cluster::start(settings).await?, Cluster::start(Settings::default().nodes(1)).await?);
    let client = cluster.client().await?;
    for user in ["user:ann", "user:bob"] {
        client.put(user, "there").await?;
    }
    let mut lost = false;
    for (heading, block) in blocks(&page) {
        let mut block = block.replace(TARGET, &target);
        if block.contains(EXAMPLE_TIME) {
            let now = datetime::format_millis(SystemTime::now());
            let dry = ["backup", "restore", &target, "--rename", "default=x", "--at", &now, "--dry-run"];
            wait::until("the archive to reach this time", Duration::from_secs(60), || async {
                kvctl::expect(&cluster.endpoints(), &dry, 0).await.map(drop)
            })
            .await?;
            client.delete("user:ann").await?;
            block = block.replace(EXAMPLE_TIME, &now);
        }
        lost |= heading == "The cluster is gone";
        let ran = run(&if lost { &new } else { &cluster }.endpoints(), directory.path(), &block).await;
        ran.with_context(|| format!("under {heading:?}:\n{block}"))?;
    }
    ensure!(lost, "the page has no section about a lost cluster");
    ensure!(
        client.get("user:ann").await?.is_some_and(|entry| entry.value == "there"),
        "the deleted key was not restored"
    );
    ensure!(new.client().await?.get("user:bob").await?.is_some(), "the new cluster is empty");
    let settings = kvctl::expect(&new.endpoints(), &["keyspace", "list"], 0).await?;
    ensure!(settings.stdout.contains("1h 0m"), "the retention was not restored: {settings:?}");
    let archiver = fs::read_to_string(directory.path().join(PID_FILE)).context("no archiver was started")?;
    let archiver = Pid::from_raw(archiver.trim().parse()?).context("the archiver's process ID is 0")?;
    kill_process(archiver, Signal::TERM).context("no archiver was running")?;
    cluster.finish().await?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_restore_drill_succeeds_with_only_the_items_that_backup_create_names() -> Result<()> {
    let page = fs::read_to_string(workspace().join("docs/encryption.md"))?;
    let drill = page.split("\n## ").find(|section| section.starts_with("Restore drill\n"));
    let drill = drill.context("the page has no section with the restore drill")?;
    let (directory, unused) = (tempfile::tempdir()?, tempfile::tempdir()?);
    // This node is never started. It only reserves the ports.
    let ports = NodeProcess::new(1, unused.path(), &[])?;
    let commands: String = blocks(drill).into_iter().map(|(_, block)| block).collect();
    let commands =
        commands.replace("127.0.0.1:7201", &ports.address()).replace("127.0.0.1:7301", &ports.http_address());
    let script = format!("trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n{commands}");
    let ran = run(&[ports.address()], directory.path(), &script).await?;
    ensure!(ran.stdout.ends_with("paidhello") && ran.stdout.contains("decrypt all of it"), "{ran:?}");
    let named: Vec<&str> = ran.stderr.lines().filter_map(|line| line.strip_prefix("  - ")).collect();
    let [secret, tenant] = named[..] else { anyhow::bail!("backup create named {named:?}") };
    ensure!(secret.starts_with("the cluster secret") && tenant.starts_with("the keys of tenant acme"), "{named:?}");
    ensure!(!directory.path().join("cluster").exists(), "the old cluster was not lost");
    Ok(())
}
