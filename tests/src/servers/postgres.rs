//! A private PostgreSQL server for one test, on loopback, with password authentication.
//!
//! Not here: the tests of `kvctl mirror` that write to it.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::command_output::CommandOutput;
use crate::ports::free_port;
use crate::wait;

/// The id of the unprivileged user that runs the server when the tests run as root, which PostgreSQL refuses.
const UNPRIVILEGED_ID: u32 = 65_534;

const PASSWORD: &str = "p:\\w";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A PostgreSQL server. Dropping it stops the server and removes its data.
#[derive(Debug)]
pub struct Postgres {
    programs: PathBuf,
    directory: TempDir,
    port: u16,
    fsync: bool,
    server: Option<Child>,
}

/// A row as text, with `None` for NULL.
pub type Row = Vec<Option<String>>;

impl Postgres {
    /// Creates and starts a server. Returns `None`, and reports a skip, where PostgreSQL is not installed.
    pub async fn start() -> Result<Option<Self>> {
        let Some(programs) = programs() else {
            kv_tier::skip("PostgreSQL: run scripts/install --postgresql, or put initdb and postgres on the PATH")?;
            return Ok(None);
        };
        let mut postgres = Self::without_data(programs)?;
        let (data, password) = (postgres.path("data"), postgres.path("password"));
        fs::write(&password, PASSWORD)?;
        let mut create = postgres.command("initdb");
        create.args([
            "--username=kv",
            "--auth=scram-sha-256",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            "--pwfile",
        ]);
        let CommandOutput { code, stderr, .. } =
            CommandOutput::of(create.arg(password).arg("--pgdata").arg(data)).await?;
        ensure!(code == Some(0), "initdb: {stderr}");
        postgres.start_again().await?;
        Ok(Some(postgres))
    }

    fn without_data(programs: PathBuf) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kv-test-postgres-").tempdir()?;
        if geteuid().is_root() {
            chown(directory.path(), Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
        }
        Ok(Self { programs, directory, port: free_port()?, fsync: false, server: None })
    }

    /// Restarts this server, and returns its new standby. Both then sync each commit before it is acknowledged.
    pub async fn add_synchronous_standby(&mut self) -> Result<Self> {
        self.crash().await?;
        self.fsync = true;
        self.start_again().await?;
        let mut standby = Self::without_data(self.programs.clone())?;
        standby.fsync = true;
        let mut copy = standby.command("pg_basebackup");
        copy.args(["--dbname", &self.url(), "--pgdata", &standby.path("data")]);
        let CommandOutput { code, stderr, .. } =
            CommandOutput::of(copy.args(["--write-recovery-conf", "--checkpoint=fast"])).await?;
        ensure!(code == Some(0), "pg_basebackup: {stderr}");
        standby.start_again().await?;
        self.configure(&[("synchronous_standby_names", "*")]).await?;
        wait::until("the standby to be synchronous", START_TIMEOUT, || async {
            let state = self.value("SELECT sync_state FROM pg_stat_replication").await?;
            ensure!(state.as_deref() == Some("sync"), "it is {state:?}");
            Ok(())
        })
        .await?;
        Ok(standby)
    }

    /// A path in the server's directory, which has `data`, `log` and the Unix socket.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// The TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Writes a file that only the server's user can read, and returns its path.
    pub fn write(&self, name: &str, content: &[u8]) -> Result<String> {
        let path = self.path(name);
        fs::write(&path, content)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        if geteuid().is_root() {
            chown(&path, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
        }
        Ok(path)
    }

    /// Changes settings, reloads the server's files, and waits until new connections have the settings.
    pub async fn configure(&self, settings: &[(&str, &str)]) -> Result<()> {
        for (name, value) in settings {
            self.rows(&format!("ALTER SYSTEM SET {name} = '{value}'")).await?;
        }
        self.rows("SELECT pg_reload_conf()").await?;
        wait::until("PostgreSQL to reload its settings", START_TIMEOUT, || async {
            for (name, value) in settings {
                let found = self.value(&format!("SHOW {name}")).await?;
                ensure!(found.as_deref() == Some(*value), "{name} is {found:?}");
            }
            Ok(())
        })
        .await
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory.path()).env("LC_ALL", "C").kill_on_drop(true);
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        command
    }

    /// Starts the server on its existing data.
    pub async fn start_again(&mut self) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.path("log"))?;
        let mut command = self.command("postgres");
        command.args(["-D", &self.path("data"), "-k", &self.path(""), "-p", &self.port.to_string()]);
        command.args(["-c", "listen_addresses=127.0.0.1", "-c", &format!("fsync={}", self.fsync)]);
        command.stdout(log.try_clone()?).stderr(log);
        self.server = Some(command.spawn()?);
        let started = wait::until("PostgreSQL to answer", START_TIMEOUT, || self.rows("SELECT 1")).await;
        started.with_context(|| fs::read_to_string(self.path("log")).unwrap_or_default())?;
        Ok(())
    }

    /// Stops the server without a checkpoint, as if its machine had failed.
    pub async fn crash(&mut self) -> Result<()> {
        let mut server = self.server.take().context("PostgreSQL is not running")?;
        shut_down(&server);
        server.wait().await?;
        Ok(())
    }

    /// The connection URL for `kvctl mirror`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://kv:p%3A%5Cw@127.0.0.1:{}/postgres", self.port)
    }

    /// Runs a statement and returns its rows.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Row>> {
        rows_at(&self.url(), sql).await
    }

    /// Runs a statement and returns the first field of its only row.
    pub async fn value(&self, sql: &str) -> Result<Option<String>> {
        let rows = self.rows(sql).await?;
        let [row] = rows.as_slice() else { bail!("{sql} gives {rows:?}") };
        Ok(row.first().cloned().flatten())
    }
}

/// The rows that a statement returns at this URL.
pub async fn rows_at(url: &str, sql: &str) -> Result<Vec<Row>> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    let query = async {
        let response = client.simple_query(sql).await;
        drop(client);
        response
    };
    let (response, ended) = tokio::join!(query, connection);
    let response = response.with_context(|| sql.to_owned())?;
    ended?;
    let rows = response.into_iter().filter_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        Some((0..row.len()).map(|at| row.get(at).map(str::to_owned)).collect())
    });
    Ok(rows.collect())
}

/// Requests an immediate shutdown. Unlike SIGKILL, this ends the server's child processes and frees its shared memory.
fn shut_down(server: &Child) {
    if let Some(pid) = server.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
        // The server may already have exited.
        let _ = kill_process(pid, Signal::QUIT);
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let Some(mut server) = self.server.take() else { return };
        shut_down(&server);
        for _ in 0..100 {
            if !matches!(server.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// The directory with PostgreSQL's programs: one on the PATH, or else the newest of Debian's.
fn programs() -> Option<PathBuf> {
    let debian = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut known: Vec<PathBuf> = debian.map(|version| version.path().join("bin")).collect();
    known.sort();
    known.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    // A directory on the PATH may have links to only some of the programs.
    let servers = known.into_iter().rev().filter_map(|directory| fs::canonicalize(directory.join("postgres")).ok());
    servers.filter_map(|server| Some(server.parent()?.to_owned())).find(|directory| directory.join("initdb").is_file())
}
