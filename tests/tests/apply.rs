//! `kvctl apply` against a secure node, starting from the example in docs/apply.md.
//!
//! Not here: file formats and the planner's cases (kvctl's unit tests).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::kvctl;
use kv_tests::ran::Ran;
use kv_tests::settings::Settings;
use tempfile::TempDir;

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
        let settings = Settings::default().nodes(1).shards(1).closed();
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
        let ran = Ran::of(command.args(["apply", "-"]).args(options)).await?;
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
    let mut blocks = include_str!("../../docs/apply.md").split("```");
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

    let empty = "{settings: {}, tenants: {}, keyspaces: {}, roles: {}, users: {}, backup_schedules: {}}";
    ensure!(site.apply(empty, &[], 0).await? == UNCHANGED);
    ensure!(site.apply(empty, &["--prune"], 2).await?.contains("add --yes"));
    site.converge(empty, &["--prune", "--yes"], 7).await?;
    site.cluster.client().await?.put("default", "is kept").await?;
    site.cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_objections_of_the_cluster_are_reported_before_any_change() -> Result<()> {
    let site = Site::start().await?;
    let file = "
        tenants: {valid: {}}
        settings: {slow_request: soon}
        keyspaces: {wide: {replicas: 3, tenant: valid}, Upper: {}}
        users: {web: {roles: [missing]}}
        backup_schedules: {often: {target: /mnt/backups/a, every: 1s}}";
    let output = site.apply(file, &[], 2).await?;
    for expected in [
        "line 3: settings.slow_request: ",
        "line 4: keyspaces.wide.replicas: ",
        "line 4: keyspaces.Upper: ",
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
