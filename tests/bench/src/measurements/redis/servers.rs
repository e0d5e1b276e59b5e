//! Runs Valkey, Redis or Kvrocks on loopback, each server in its own directory. Writes are synced by default.
//!
//! Invariants: dropping the servers kills their processes and deletes their data.
//!
//! Not here: sending load (generator).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kv_resp::Reply;
use kv_tests::ports::free_port;
use kv_tests::wait;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::connection::{Connection, Expected, REPLY_TIMEOUT};
use super::loads::LIST;

const HOST: &str = "127.0.0.1";
/// AOF without RDB snapshots, and no delay before a replica's first sync. Other settings are Redis's defaults.
const SETTINGS: [[&str; 2]; 5] = [
    ["--bind", HOST],
    ["--appendonly", "yes"],
    ["--appendfsync", "always"],
    ["--save", ""],
    ["--repl-diskless-sync-delay", "0"],
];

/// A worker of Kvrocks blocks during its sync, so only writes of different workers share one.
const KVROCKS_SETTINGS: [[&str; 2]; 4] =
    [["--bind", HOST], ["--rocksdb.write_options.sync", "yes"], ["--workers", "64"], ["--log-dir", "stdout"]];

/// A write-ahead log without fsync, and one worker for the one connection of a bulk load.
const UNSYNCED_KVROCKS_SETTINGS: [[&str; 2]; 4] =
    [["--bind", HOST], ["--rocksdb.write_options.sync", "no"], ["--workers", "1"], ["--log-dir", "stdout"]];

/// The servers to compare with.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// Valkey or Redis.
    pub(crate) redis: Option<Program>,
    pub(crate) kvrocks: Option<Program>,
}

/// A server binary that runs.
#[derive(Debug)]
pub(crate) struct Program {
    binary: PathBuf,
    settings: &'static [[&'static str; 2]],
    /// Further arguments of the server.
    arguments: Vec<String>,
    /// The library for `LD_PRELOAD`.
    preload: Option<PathBuf>,
    /// The product and its version, such as "Valkey 9.1.0".
    pub(crate) version: String,
}

/// A primary and its replicas.
#[derive(Debug)]
pub(crate) struct Servers {
    children: Vec<Child>,
    address: String,
    directory: TempDir,
}

impl Program {
    /// Checks that the binary runs, and reads its version. `flag` is the option that named it; "none" skips the server.
    pub(crate) async fn find(binary: &str, flag: &str) -> Result<Option<Self>> {
        if binary == "none" {
            return Ok(None);
        }
        let advice = format!("install it, name it with {flag} BINARY, or leave it out with {flag} none");
        let output = Command::new(binary).arg("--version").stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("{binary} cannot be run: {advice}"))?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let (settings, version) = match said.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["kvrocks", "version", version, ..] => (KVROCKS_SETTINGS.as_slice(), format!("Kvrocks {version}")),
            [name, "server", version, ..] => {
                (SETTINGS.as_slice(), format!("{name} {}", version.trim_start_matches("v=")))
            }
            _ => bail!("{binary} printed {:?} instead of a version: {advice}", said.trim()),
        };
        Ok(Some(Self { binary: binary.into(), settings, arguments: Vec::new(), preload: None, version }))
    }

    /// Configures Kvrocks for a bulk load without fsync.
    pub(crate) fn unsynced_kvrocks(self) -> Self {
        Self { settings: &UNSYNCED_KVROCKS_SETTINGS, ..self }
    }

    /// Gives Kvrocks half of `memory_mib` as its block cache and a quarter as write buffers, and preloads a library that
    /// intercepts its reads. Its cursors name a key, so that a scan can start anywhere.
    pub(crate) fn limited_kvrocks(self, memory_mib: u32, preload: PathBuf) -> Self {
        let arguments = [
            ("--rocksdb.block_cache_size", (memory_mib / 2).to_string()),
            ("--rocksdb.write_buffer_size", (memory_mib / 8).to_string()),
            ("--rocksdb.max_write_buffer_number", "2".to_owned()),
            ("--rocksdb.read_options.async_io", "no".to_owned()),
            ("--redis-cursor-compatible", "no".to_owned()),
        ];
        let arguments = arguments.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect();
        Self { arguments, preload: Some(preload), ..self }
    }

    fn spawn(&self, directory: &Path, port: u16, replica_of: Option<u16>) -> Result<Child> {
        fs::create_dir(directory)?;
        let log = File::create(directory.join("log"))?;
        let mut command = Command::new(&self.binary);
        command.args(["--port", &port.to_string()]).arg("--dir").arg(directory).args(self.settings.as_flattened());
        command.args(&self.arguments).envs(self.preload.iter().map(|library| ("LD_PRELOAD", library)));
        if let Some(first) = replica_of {
            command.args(["--replicaof", HOST, &first.to_string()]);
        }
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        command.spawn().with_context(|| format!("starting {}", self.binary.display()))
    }
}

impl Servers {
    /// Starts the servers, and waits until a write reaches all of them.
    pub(crate) async fn start(program: &Program, replicas: usize) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kv-bench-redis-").tempdir()?;
        let port = free_port()?;
        let mut children = vec![program.spawn(&directory.path().join("0"), port, None)?];
        for number in 1..=replicas {
            children.push(program.spawn(&directory.path().join(number.to_string()), free_port()?, Some(port))?);
        }
        let servers = Self { children, address: format!("{HOST}:{port}"), directory };
        let ready = wait::until("Redis to serve", REPLY_TIMEOUT, || servers.serves()).await;
        ready.with_context(|| format!("the log of Redis:\n{}", servers.log()))?;
        Ok(servers)
    }

    async fn serves(&self) -> Result<()> {
        let mut connection = Connection::open(&self.address).await?;
        connection.ask(&["SET", LIST, ""]).await?;
        if self.replicas() == 0 {
            return Ok(());
        }
        let reached = connection.ask(&["WAIT", &self.replicas().to_string(), "1000"]).await?;
        ensure!(reached == Reply::from(self.replicas()), "a write reached {reached:?} replicas");
        Ok(())
    }

    /// Writes each batch to the primary with one `MSET`.
    pub(crate) async fn load(&self, batches: impl Iterator<Item = Vec<(Bytes, Bytes)>>) -> Result<()> {
        let mut connection = Connection::open(&self.address).await?;
        for batch in batches {
            let mut words: Vec<&[u8]> = vec![b"MSET"];
            words.extend(batch.iter().flat_map(|(key, value)| [&**key, &**value]));
            connection.push(&words);
            connection.send().await?;
            if let Err(reason) = connection.verdict(Expected::Ok).await? {
                bail!("MSET failed: {reason}");
            }
        }
        Ok(())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("0/log")).unwrap_or_default()
    }

    /// Returns the primary's HOST:PORT.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn replicas(&self) -> usize {
        self.children.len() - 1
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().filter_map(Child::id).collect()
    }

    /// Kills the servers and waits, so that none writes to the directory during its removal.
    pub(crate) async fn stop(mut self) -> Result<()> {
        for child in &mut self.children {
            child.kill().await?;
        }
        Ok(())
    }
}
