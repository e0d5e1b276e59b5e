//! A single-node cluster on which the tests run kvctl command lines.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;
use tokio::time::timeout;

/// A cluster, and a directory for backups and other files. `DIR` in a command line stands for that directory.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    pub(super) directory: TempDir,
}

impl Site {
    pub(super) async fn start(settings: impl FnOnce(Settings, &Path) -> Settings) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let cluster = Cluster::start(settings(Settings::default().nodes(1).shards(1), directory.path())).await?;
        Ok(Self { client: cluster.client().await?, cluster, directory })
    }

    pub(super) async fn insecure() -> Result<Self> {
        Self::start(|settings, _| settings).await
    }

    pub(super) async fn secure() -> Result<Self> {
        Self::start(|settings, _| settings.secure()).await
    }

    /// Splits a command line at spaces. `''` is an empty argument.
    pub(super) fn words(&self, line: &str) -> Vec<String> {
        let directory = self.directory.path().to_string_lossy();
        line.split(' ').map(|word| word.replace("DIR", &directory).replace("''", "")).collect()
    }

    /// Runs kvctl without a terminal, and checks its exit code.
    pub(super) async fn expect(&self, line: &str, code: i32) -> Result<CommandOutput> {
        let words = self.words(line);
        let endpoints = self.cluster.endpoints();
        let arguments: Vec<&str> = words.iter().map(String::as_str).collect();
        timeout(HANG_TIMEOUT, kvctl::expect(&endpoints, &arguments, code)).await.context(line.to_owned())?
    }

    pub(super) async fn run(&self, line: &str) -> Result<CommandOutput> {
        self.expect(line, 0).await
    }

    pub(super) async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("-o json {line}")).await?.stdout)?)
    }

    pub(super) async fn refuses(&self, line: &str, code: i32, reason: &str) -> Result<()> {
        let ran = self.expect(line, code).await?;
        ensure!(ran.stderr.contains(reason), "{line}: {ran:?}");
        Ok(())
    }

    pub(super) fn spawn(&self, line: &str) -> Result<Child> {
        kvctl::start(&self.cluster.endpoints(), &self.words(line).iter().map(String::as_str).collect::<Vec<_>>())
    }

    pub(super) async fn has(&self, keyspace: &str, key: &'static str) -> Result<()> {
        ensure!(self.client.keyspace(keyspace).get(key).await?.is_some(), "keyspace {keyspace} lacks {key}");
        Ok(())
    }

    pub(super) async fn rest(&self, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
        let response = http::send(&self.cluster.node(1).http_address(), method, path, body).await?;
        Ok((response.status, response.body))
    }

    /// Writes a key, backs up to `DIR/target`, and returns the backup's ID.
    pub(super) async fn back_up(&self, key: &'static str, options: &str) -> Result<String> {
        self.client.put(key, "v").await?;
        let made = self.json(format!("backup create DIR/target {options}").trim_end()).await?;
        Ok(made.pointer("/backup/id").and_then(Value::as_str).context("a backup has an ID")?.to_owned())
    }

    /// Returns a field of each backup in `DIR/target`, oldest first.
    pub(super) async fn backups(&self, field: &str) -> Result<Value> {
        let listed = self.json("backup list DIR/target").await?;
        let backups = listed.get("backups").and_then(Value::as_array).context("a list of backups")?;
        Ok(backups.iter().map(|backup| backup.get(field).cloned().unwrap_or_default()).collect())
    }

    /// Deletes the keyspace `orders`, and creates an empty one.
    pub(super) async fn recreate_orders(&self) -> Result<()> {
        self.run("keyspace delete orders --yes").await?;
        self.run("keyspace create orders").await.map(drop)
    }

    /// Runs `replicate run` until this cluster is a complete copy of `orders` that has `key`.
    pub(super) async fn replicate(&self, line: &str, key: &'static str) -> Result<()> {
        let running = self.spawn(line)?;
        wait::until("a complete copy", HANG_TIMEOUT, || async {
            self.has("orders", key).await?;
            let status = self.json("replicate status").await?;
            ensure!(status.pointer("/keyspaces/0/state") == Some(&json!("following")), "{status}");
            Ok(())
        })
        .await?;
        ensure!(kvctl::stop(running).await?.success());
        Ok(())
    }
}
