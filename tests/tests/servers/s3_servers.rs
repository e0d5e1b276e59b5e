//! Backups, archives and restores work with real S3 servers, outlast an outage of a minute, and respect object lock.
//!
//! The servers run on loopback: `minio`, `weed` (SeaweedFS) and `rclone`, which `scripts/proof` installs. `curl`
//! creates their buckets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_proto::datetime;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::find_program;
use kv_tests::ports::{free_port, free_ports};
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, seed, skip};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const KEY_ID: &str = "dummy";
const SECRET_KEY: &str = "dummy-secret";
const TARGET: &str = "s3://bucket/manual";
const OUTAGE: Duration = Duration::from_secs(60);

/// A server process with its data.
struct Server {
    command: Command,
    process: Option<Child>,
    port: u16,
    directory: TempDir,
}

impl Server {
    /// Returns `None` if the program is not installed. `configure` receives the data directory and the port of the S3
    /// API.
    async fn start(
        program: &str,
        configure: impl FnOnce(&mut Command, &Path, u16) -> Result<()>,
    ) -> Result<Option<Self>> {
        for program in [program, "curl"] {
            if find_program(program).is_none() {
                skip(format!("{program} is not installed"))?;
                return Ok(None);
            }
        }
        let directory = tempfile::tempdir()?;
        let data = directory.path().join("data");
        fs::create_dir(&data)?;
        let port = free_port()?;
        let mut command = Command::new(program);
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        command.env_clear().env("PATH", search_path).env("HOME", directory.path()).current_dir(directory.path());
        command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
        configure(&mut command, &data, port)?;
        let mut server = Self { command, process: None, port, directory };
        server.resume()?;
        Ok(Some(server))
    }

    async fn minio() -> Result<Option<Self>> {
        Self::start("minio", |command, data, port| {
            command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
            command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CALLHOME_ENABLE", "off")]);
            command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{port}")]).arg(data);
            Ok(())
        })
        .await
    }

    fn resume(&mut self) -> Result<()> {
        self.process = Some(self.command.stderr(File::create(self.directory.path().join("log"))?).spawn()?);
        Ok(())
    }

    async fn kill(&mut self) -> Result<()> {
        Ok(self.process.take().context("the server is not running")?.kill().await?)
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.port)),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
        ]
    }

    /// Sends a signed request for `/bucket` and this suffix. Returns the body of a successful response.
    async fn request(&self, method: &str, suffix: &str, options: &[&str]) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--request", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY_ID}:{SECRET_KEY}")]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(options);
        let ran = CommandOutput::of(curl.arg(format!("http://127.0.0.1:{}/bucket{suffix}", self.port))).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
        Ok(ran.stdout)
    }

    async fn create_bucket(&self, options: &[&str]) -> Result<()> {
        let created = wait::until("the bucket", HANG_TIMEOUT, || self.request("PUT", "", options)).await;
        created.map(drop).with_context(|| fs::read_to_string(self.directory.path().join("log")).unwrap_or_default())
    }

    /// Runs `kvctl backup`, which must succeed.
    async fn backup(&self, cluster: &Cluster, arguments: &[&str]) -> Result<String> {
        let variables = self.variables();
        let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        kvctl::expect_without_secret(&cluster.endpoints(), &variables, &[&["backup"], arguments].concat(), 0).await
    }

    /// Starts `kvctl backup`. Returns the process and the file that receives its standard error.
    fn spawn_backup(&self, cluster: &Cluster, arguments: &[&str]) -> Result<(Child, PathBuf)> {
        let messages = self.directory.path().join(arguments.first().context("a subcommand")?);
        let mut command = kvctl::command(&cluster.endpoints(), arguments)?;
        command.arg("backup").args(arguments).envs(self.variables()).stdout(Stdio::null());
        Ok((command.stderr(File::create(&messages)?).spawn()?, messages))
    }

    /// Kills the server, runs `meanwhile`, and restarts the server after a minute. The job must have waited, and
    /// printed that it retries.
    async fn interrupt(
        &mut self,
        (job, messages): &mut (Child, PathBuf),
        meanwhile: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.kill().await?;
        tokio::join!(meanwhile, sleep(OUTAGE)).0?;
        let messages = fs::read_to_string(messages)?;
        ensure!(job.try_wait()?.is_none() && messages.contains("retrying for up to"), "kvctl did not wait: {messages}");
        eprint!("{messages}");
        self.resume()
    }
}

async fn succeeds((mut job, messages): (Child, PathBuf)) -> Result<()> {
    let status = timeout(2 * HANG_TIMEOUT, job.wait()).await??;
    ensure!(status.success(), "{status}: {}", fs::read_to_string(messages)?);
    Ok(())
}

/// Writes values of 8 KB that do not compress.
async fn fill(client: &Client, prefix: &str, count: usize) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    for number in 0..count {
        let mut value = vec![0_u8; 6000];
        random.fill(value.as_mut_slice());
        client.put(format!("{prefix}{number}"), BASE64_STANDARD.encode(value)).await?;
    }
    Ok(())
}

async fn contents(client: &Client, keyspace: &str) -> Result<BTreeMap<Bytes, Bytes>> {
    let entries: Vec<_> = client.keyspace(keyspace).scan().stream().try_collect().await?;
    Ok(entries.into_iter().map(|entry| (entry.key, entry.value)).collect())
}

async fn cluster_with_retention(settings: Settings) -> Result<Cluster> {
    let cluster = Cluster::start(settings.nodes(1)).await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    Ok(cluster)
}

/// Waits until everything that is committed by now can be restored from a target.
async fn archived(server: &Server, cluster: &Cluster, target: &str) -> Result<()> {
    let now = datetime::format_millis(SystemTime::now());
    let arguments = ["restore", target, "--at", &now, "--rename", "default=trial", "--dry-run"];
    wait::until("the archive to catch up", 2 * HANG_TIMEOUT, || async {
        sleep(Duration::from_secs(1)).await;
        server.backup(cluster, &arguments).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs MinIO, and stops it three times for a minute"]
async fn backup_archive_and_restore_each_outlast_a_minute_without_minio() -> Result<()> {
    const SCHEDULED: &str = "s3://bucket/scheduled";
    let Some(mut minio) = Server::minio().await? else { return Ok(()) };
    minio.create_bucket(&[]).await?;
    let mut cluster =
        cluster_with_retention(Settings::default().shards(8).expect(SCHEDULED).expect("has not advanced")).await?;
    cluster.node_mut(1).set_variables(minio.variables());
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let client = cluster.client().await?;
    fill(&client, "backed up ", 1200).await?;

    // The node's schedule goes through the same outages as kvctl.
    minio
        .backup(
            &cluster,
            &["schedule", "create", "nightly", SCHEDULED, "--every", "1d", "--archive", "--rate", "500KB"],
        )
        .await?;
    let mut create = minio.spawn_backup(&cluster, &["create", TARGET, "--rate", "500KB"])?;
    wait::until("the first part", HANG_TIMEOUT, || async {
        ensure!(minio.request("GET", "?prefix=manual", &[]).await?.contains("/parts/"));
        Ok(())
    })
    .await?;
    minio.interrupt(&mut create, fill(&client, "during the backup ", 100)).await?;
    succeeds(create).await?;

    let mut archive = minio.spawn_backup(&cluster, &["archive", TARGET, "--interval", "1s"])?;
    archived(&minio, &cluster, TARGET).await?;
    let changes = async {
        for number in 0..100 {
            client.delete(format!("backed up {number}")).await?;
        }
        fill(&client, "during the archive ", 300).await
    };
    minio.interrupt(&mut archive, changes).await?;
    fill(&client, "afterwards ", 100).await?;
    archived(&minio, &cluster, TARGET).await?;
    archived(&minio, &cluster, SCHEDULED).await?;
    ensure!(kvctl::stop(archive.0).await?.success());
    let expected = contents(&client, "default").await?;
    ensure!(expected.len() == 1600, "{} keys", expected.len());

    let other = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let restored = other.client().await?;
    let mut restore = minio.spawn_backup(&other, &["restore", TARGET, "--at", "latest", "--rate", "500KB"])?;
    wait::until("the first restored key", 2 * HANG_TIMEOUT, || async {
        ensure!(!contents(&restored, "default").await?.is_empty());
        Ok(())
    })
    .await?;
    minio.interrupt(&mut restore, async { Ok(()) }).await?;
    succeeds(restore).await?;
    ensure!(contents(&restored, "default").await? == expected, "the restored keys differ");
    minio.backup(&other, &["restore", SCHEDULED, "--at", "latest", "--rename", "default=scheduled"]).await?;
    ensure!(contents(&restored, "scheduled").await? == expected, "the keys restored from the schedule differ");
    other.finish().await?;
    cluster.finish().await
}

/// Makes two backups, archives, prunes and restores, and compares the keys.
async fn round_trip(server: &Server) -> Result<()> {
    let cluster = cluster_with_retention(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    for prefix in ["first ", "second "] {
        fill(&client, prefix, 200).await?;
        server.backup(&cluster, &["create", TARGET]).await?;
    }
    let (archive, _) = server.spawn_backup(&cluster, &["archive", TARGET, "--interval", "1s"])?;
    fill(&client, "archived ", 50).await?;
    archived(server, &cluster, TARGET).await?;
    ensure!(kvctl::stop(archive).await?.success());
    let pruned = server.backup(&cluster, &["prune", TARGET, "--keep", "0s"]).await?;
    let listed = server.backup(&cluster, &["list", TARGET]).await?;
    ensure!(pruned.starts_with("1 backup ") && listed.lines().count() == 2, "{pruned}{listed}");
    server.backup(&cluster, &["verify", TARGET]).await?;
    server.backup(&cluster, &["restore", TARGET, "--at", "latest", "--rename", "default=copy"]).await?;
    ensure!(contents(&client, "copy").await? == contents(&client, "default").await?, "the restored keys differ");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs MinIO"]
async fn a_minio_bucket_with_object_lock_retains_pruned_backups() -> Result<()> {
    const RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let Some(minio) = Server::minio().await? else { return Ok(()) };
    minio.create_bucket(&["--header", "x-amz-bucket-object-lock-enabled: true"]).await?;
    minio.request("PUT", "?object-lock=", &["--data-binary", RETENTION]).await?;
    round_trip(&minio).await?;

    let versions = minio.request("GET", "?versions=", &[]).await?;
    let manifests: Vec<&str> = versions
        .split("<Version>")
        .skip(1)
        .filter_map(|version| version.split("</Version>").next())
        .filter(|version| version.contains("manifest.json"))
        .collect();
    ensure!(manifests.len() == 2, "the pruned backup is retained: {versions}");
    let field = |name: &str| manifests.first()?.split(&format!("<{name}>")).nth(1)?.split('<').next();
    let suffix = format!("/{}?versionId={}", field("Key").context("a key")?, field("VersionId").context("a version")?);
    let refused = minio.request("DELETE", &suffix, &[]).await.err().context("a locked version was deleted")?;
    ensure!(refused.to_string().contains("WORM"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs SeaweedFS"]
async fn backups_round_trip_through_seaweedfs() -> Result<()> {
    let configure = |command: &mut Command, data: &Path, port: u16| {
        command.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]);
        command.args(["server", "-ip=127.0.0.1", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false"]);
        command.args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-filer.localSocket=filer.sock",
            "-s3.localSocket=s3.sock",
        ]);
        command.arg(format!("-dir={}", data.display())).arg(format!("-s3.port={port}"));
        let listeners = [
            "master.port",
            "master.port.grpc",
            "volume.port",
            "volume.port.grpc",
            "filer.port",
            "filer.port.grpc",
            "s3.port.grpc",
        ];
        for (listener, port) in listeners.into_iter().zip(free_ports(7)?..) {
            command.arg(format!("-{listener}={port}"));
        }
        Ok(())
    };
    let Some(server) = Server::start("weed", configure).await? else { return Ok(()) };
    server.create_bucket(&[]).await?;
    round_trip(&server).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs rclone"]
async fn backups_round_trip_through_rclone() -> Result<()> {
    let configure = |command: &mut Command, data: &Path, port: u16| {
        command.args(["serve", "s3", "--addr", &format!("127.0.0.1:{port}")]);
        command.args(["--auth-key", &format!("{KEY_ID},{SECRET_KEY}")]).arg(data);
        Ok(())
    };
    let Some(server) = Server::start("rclone", configure).await? else { return Ok(()) };
    server.create_bucket(&[]).await?;
    round_trip(&server).await
}
