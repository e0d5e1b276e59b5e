//! `kvctl apply` is idempotent, validates the whole file before any change, cannot lock out its caller, and warns
//! before it discards data. The tests run against a secure node, and start from the example in docs/apply.md.
//!
//! The unit tests of kvctl cover file formats and the planner.

use std::fs;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;

const PASSWORD: &str = "correct horse battery";
const UNCHANGED: &str = "the cluster matches the file\n";

struct Site {
    cluster: Cluster,
    directory: TempDir,
}

impl Site {
    async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("ann.password"), format!("\u{feff}{PASSWORD}\r\n"))?;
        let settings = Settings::default().nodes(1).shards(1).secure();
        let cluster = Cluster::start(settings.line(format!("backup_folder = {:?}", directory.path()))).await?;
        Ok(Self { cluster, directory })
    }

    /// Applies `text` from standard input, as the operator unless the options name a user. Returns all output.
    async fn apply(&self, text: &str, options: &[&str], code: i32) -> Result<String> {
        let directory = self.directory.path();
        let file = directory.join("input");
        fs::write(&file, text.replace("/mnt/backups", &directory.display().to_string()))?;
        let secured = self.cluster.secured().context("not secure")?;
        let mut command = kvctl::command(&self.cluster.endpoints(), options)?;
        if options.contains(&"--user") {
            command.env("KV_TLS_CA", secured.fingerprint.to_string()).env("KV_PASSWORD_FILE", "ann.password");
        } else {
            command.arg("--cluster-secret").arg(secured.file);
        }
        command.current_dir(directory).env("WEB_PASSWORD", format!("{PASSWORD} staple")).stdin(fs::File::open(file)?);
        let ran = CommandOutput::of(command.args(["apply", "-"]).args(options)).await?;
        ensure!(ran.code == Some(code), "{text}: {ran:?}");
        let output = ran.stdout + &ran.stderr;
        ensure!(!output.contains(PASSWORD), "a password was printed: {output}");
        Ok(output)
    }

    /// Applies `text`, and checks that a second run has nothing to do.
    async fn converge(&self, text: &str, options: &[&str], changes: usize) -> Result<()> {
        let output = self.apply(text, options, 0).await?;
        ensure!(output.contains(&format!("\n{changes} changes applied")), "{output}");
        let again = self.apply(text, options, 0).await?;
        ensure!(again == UNCHANGED, "{again}");
        Ok(())
    }
}

fn example(language: &str) -> Result<&'static str> {
    let mut blocks = include_str!("../../../docs/apply.md").split("```");
    blocks.find_map(|block| block.strip_prefix(language)).context("the page has no example")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_is_created_updated_and_pruned_idempotently() -> Result<()> {
    let site = Site::start().await?;
    site.apply(example("yaml")?, &["--dry-run", "-o", "json"], 0).await?;
    site.converge(example("yaml")?, &[], 7).await?;
    ensure!(site.apply(example("toml")?, &[], 0).await? == UNCHANGED);
    site.cluster.client().await?.keyspace("orders").put("key", "value").await?;

    let updates = "
        settings: {slow-request: 1000ms}
        tenants: {acme: {ops: 0, bytes: 1GB, connections: 9}}
        keyspaces: {orders: {retention: 2h, max_age: 9d, audit: all, split: off, split_size: 0, leader_zones: [a]}}
        roles: {shop: {grants: ['read:orders:cart/', 'write:default']}}
        users: {web: {roles: [], tenant: '', password_file: ann.password}}
        backup_schedules:
          nightly: {target: /mnt/backups/b, every: 2d, at: '4:05', full_every: 4d, users: true, rate: 1MiB}";
    site.converge(updates, &[], 6).await?;
    let audit = kvctl::expect(&site.cluster.endpoints(), &["-o", "json", "audit", "query"], 0).await?.stdout;
    ensure!(audit.contains("replace=true") && !audit.contains("DeleteBackupSchedule"), "not one edit: {audit}");

    let empty = "{settings: {}, tenants: {}, keyspaces: {}, roles: {}, users: {}, backup_schedules: {}}";
    ensure!(site.apply(empty, &[], 0).await? == UNCHANGED);
    ensure!(site.apply(empty, &["--prune"], 2).await?.contains("add --yes"));
    ensure!(site.apply(empty, &["--prune", "--dry-run"], 0).await?.contains("its encryption keys are kept"));
    site.converge(empty, &["--prune", "--yes"], 7).await?;
    site.cluster.client().await?.put("default", "is kept").await?;
    site.cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_validation_errors_are_reported_before_any_change() -> Result<()> {
    let site = Site::start().await?;
    let file = "
        tenants: {valid: {}}
        settings: {slow_request: soon}
        keyspaces: {wide: {replicas: 3, tenant: valid}, Upper: {}, redis1: {max_age: 1h}, redis2: {kind: range}}
        users: {web: {roles: [missing]}}
        backup_schedules: {often: {target: /mnt/backups/a, every: 1s}}";
    let output = site.apply(file, &[], 2).await?;
    for expected in [
        "line 3: settings.slow_request: ",
        "line 4: keyspaces.wide.replicas: ",
        "line 4: keyspaces.Upper: ",
        "line 4: keyspaces.redis1.max_age: ",
        "line 4: keyspaces.redis2.kind: ",
        "line 5: users.web.roles: ",
        "line 6: backup_schedules.often.every: ",
    ] {
        ensure!(output.contains(expected), "{output}");
    }
    for field in ["password", "password_env"] {
        site.apply(&format!("users:\n  web:\n    {field}: {PASSWORD}"), &[], 2).await?;
    }
    ensure!(site.cluster.admin().await?.catalog().await?.tenants.is_empty());
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_cannot_lock_themselves_out_but_can_change_their_password() -> Result<()> {
    let site = Site::start().await?;
    site.apply("users: {ann: {roles: admin, password_file: ann.password}, old: {}}", &[], 0).await?;
    let options = ["--user", "ann", "--prune", "--yes"];
    for file in ["users: {}", "users: {ann: {roles: []}}"] {
        ensure!(site.apply(file, &options, 2).await?.contains("you would lose the manage permission"));
    }
    let file = "users: {ann: {password_env: WEB_PASSWORD}, new: {}}";
    ensure!(site.apply(file, &options, 0).await?.contains("3 changes applied"));
    ensure!(site.apply(file, &["--prune"], 0).await? == UNCHANGED);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_terminal_a_change_that_discards_data_warns_and_proceeds() -> Result<()> {
    let site = Site::start().await?;
    let file = |retention: &str, keep: &str| {
        format!(
            "keyspaces: {{a: {{retention: {retention}}}, b: {{retention: 2h}}}}\n\
             backup_schedules: {{s: {{target: /mnt/backups/s, keep: {keep}}}}}"
        )
    };
    ensure!(!site.apply(&file("2h", "30d"), &[], 0).await?.contains("discards"));

    let shorter = file("1h", "7d");
    ensure!(site.apply(&shorter, &["--dry-run"], 0).await?.matches("! discards").count() == 2);
    let plan: Value = serde_json::from_str(&site.apply(&shorter, &["--dry-run", "-o", "json"], 0).await?)?;
    let history = &plan["changes"][0]["discards"];
    ensure!(history[0].as_str().is_some_and(|loss| loss.starts_with("versions that")), "{plan}");
    ensure!(plan["changes"][1]["discards"][0].as_str().is_some_and(|loss| loss.contains("7d ago")), "{plan}");
    let applied = site.apply(&shorter, &[], 0).await?;
    ensure!(applied.contains("warning: keyspace a: discards") && applied.contains("2 changes applied"), "{applied}");

    let update = async |retention: &str| {
        let arguments = ["-o", "json", "keyspace", "update", "b", "--retention", retention];
        let mut command = kvctl::command(&site.cluster.endpoints(), &arguments)?;
        CommandOutput::of(
            command.args(arguments).arg("--cluster-secret").arg(site.cluster.secured().context("not secure")?.file),
        )
        .await
    };
    // In whole seconds this is 0, which would discard all history.
    ensure!(update("500ms").await?.code == Some(2));
    for (retention, expected) in [("1h", history), ("3h", &json!([]))] {
        let ran = update(retention).await?;
        ensure!(serde_json::from_str::<Value>(&ran.stdout)?["discards"] == *expected, "{ran:?}");
    }
    site.cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_a_terminal_a_change_that_discards_data_waits_for_yes() -> Result<()> {
    let site = Site::start().await?;
    site.apply("keyspaces: {default: {retention: 2h}}", &[], 0).await?;
    let file = site.directory.path().join("shorter.yaml");
    fs::write(&file, "keyspaces: {default: {retention: 1h}}")?;
    // The second run would not prompt if the first had made the change.
    for (answer, code, result) in [("no\n", 1, "nothing was changed"), ("yes\n", 0, "1 change applied")] {
        let (mut keyboard, terminal) = pty_process::open()?;
        keyboard.write_all(answer.as_bytes()).await?;
        let mut command = kvctl::command(&site.cluster.endpoints(), &[])?;
        command.arg("--cluster-secret").arg(site.cluster.secured().context("not secure")?.file);
        let ran =
            CommandOutput::of(command.arg("apply").arg(&file).stdin(terminal.as_fd().try_clone_to_owned()?)).await?;
        ensure!(ran.code == Some(code) && ran.stderr.contains("Discard this data? Type yes:"), "{ran:?}");
        ensure!(ran.stdout.contains(result) || ran.stderr.contains(result), "{ran:?}");
    }
    site.cluster.finish().await
}
