//! One real kv-node process on loopback.
//!
//! Invariants: the process dies with the value; its data, log and address stay the same from start to start, unless it is moved.
//!
//! Not here: how nodes form a cluster (cluster).

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::http;
use crate::ports::free_port;
use crate::ran::Ran;
use crate::wait;

/// A graceful stop hands leadership over and flushes; longer is a fault.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// From the start of the process until it answers at all.
const ALIVE_WITHIN: Duration = kv_tier::HANG_TIMEOUT;

/// A kv-node process and all it needs to be started again.
#[derive(Debug)]
pub struct NodeProcess {
    number: usize,
    folder: PathBuf,
    grpc_port: u16,
    http_port: u16,
    preload: Option<PathBuf>,
    open_files: Option<(u64, u64)>,
    advertised: Option<String>,
    binaries: Option<PathBuf>,
    child: Option<Child>,
    failpoints: Option<String>,
    known_level: Option<u32>,
    variables: Vec<(&'static str, String)>,
}

impl NodeProcess {
    /// A node with a folder of its own and ports that are free; not started. `settings` are lines of its file.
    pub fn new(number: usize, below: &Path, settings: &[String]) -> Result<Self> {
        let folder = below.join(format!("node{number}"));
        fs::create_dir_all(&folder)?;
        let node = Self {
            number,
            folder,
            grpc_port: free_port()?,
            http_port: free_port()?,
            preload: None,
            open_files: None,
            advertised: None,
            binaries: None,
            failpoints: None,
            known_level: None,
            variables: Vec::new(),
            child: None,
        };
        node.configure(settings)?;
        Ok(node)
    }

    /// Writes its file anew; counts from the next start.
    pub fn configure(&self, settings: &[String]) -> Result<()> {
        let mut lines = vec![
            format!("data_dir = {:?}", self.data_dir()),
            format!("listen = {:?}", self.address()),
            format!("http_listen = {:?}", self.http_address()),
            "log_format = \"json\"".to_owned(),
        ];
        lines.extend(self.advertised.iter().map(|address| format!("advertise = {address:?}")));
        // Nodes share the machine, and results must not depend on its memory.
        if !settings.iter().any(|line| line.trim_start().starts_with("memory_budget")) {
            lines.push("memory_budget = \"512MiB\"".to_owned());
        }
        lines.extend_from_slice(settings);
        Ok(fs::write(self.folder.join("node.toml"), lines.join("\n") + "\n")?)
    }

    /// Adds a line to its file; counts from the next start.
    pub fn add_line(&self, line: impl AsRef<str>) -> Result<()> {
        let path = self.folder.join("node.toml");
        let text = fs::read_to_string(&path)?;
        Ok(fs::write(path, format!("{text}{}\n", line.as_ref()))?)
    }

    /// A library to load before all others; counts from the next start.
    pub fn preload(&mut self, library: Option<PathBuf>) {
        self.preload = library;
    }

    /// From the next start on it is the program in this folder; None: the one that was built with this program.
    pub fn set_binaries(&mut self, folder: Option<PathBuf>) {
        self.binaries = folder;
    }

    /// How many files the process may open, and allow itself to, from the next start on; None: as many as this one.
    pub fn limit_open_files(&mut self, limits: Option<(u64, u64)>) {
        self.open_files = limits;
    }

    /// From the next start on it is the build with failpoints, with these set (docs/testing/failpoints.md); None: the product.
    pub fn set_failpoints(&mut self, failpoints: Option<String>) {
        self.failpoints = failpoints;
    }

    /// From the next start on it is a build that knows this feature level; None: the product.
    pub fn set_known_level(&mut self, level: Option<u32>) {
        self.known_level = level;
    }

    /// Environment variables for its next starts.
    pub fn set_variables(&mut self, variables: Vec<(&'static str, String)>) {
        self.variables = variables;
    }

    /// The failpoints it came to, over all starts.
    pub fn failpoints_seen(&self) -> Result<BTreeSet<String>> {
        match fs::read_to_string(self.seen()) {
            Ok(names) => Ok(names.lines().map(str::to_owned).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
            Err(error) => Err(error.into()),
        }
    }

    /// As if it had never come to a failpoint.
    pub fn forget_failpoints_seen(&self) -> Result<()> {
        Ok(fs::write(self.seen(), "")?)
    }

    fn seen(&self) -> PathBuf {
        self.folder.join("failpoints-seen")
    }

    /// Starts the process, which may end at any time.
    pub fn start_to_crash(&mut self) -> Result<()> {
        self.spawn()
    }

    /// How the process ended, once it has within this time; None if it still runs.
    pub async fn end_within(&mut self, within: Duration) -> Result<Option<ExitStatus>> {
        let child = self.child.as_mut().with_context(|| format!("node {} is not started", self.number))?;
        let Ok(status) = timeout(within, child.wait()).await else { return Ok(None) };
        self.child = None;
        Ok(Some(status?))
    }

    /// Sends SIGHUP.
    pub fn hang_up(&self) -> Result<()> {
        self.signal(Signal::HUP)
    }

    /// SIGTERM, without waiting for the end.
    pub fn ask_to_stop(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Its place in the cluster, from 1; also its node id unless it was wiped.
    #[must_use]
    pub fn number(&self) -> usize {
        self.number
    }

    /// Gives it new ports, or those another one has or had; counts from the next [`NodeProcess::configure`].
    pub fn move_to(&mut self, place: Option<[u16; 2]>) -> Result<()> {
        [self.grpc_port, self.http_port] = match place {
            Some(ports) => ports,
            None => [free_port()?, free_port()?],
        };
        Ok(())
    }

    /// Its ports, for [`NodeProcess::move_to`].
    #[must_use]
    pub fn place(&self) -> [u16; 2] {
        [self.grpc_port, self.http_port]
    }

    /// Has others reach it by another address than its own; counts from the next [`NodeProcess::configure`].
    pub fn advertise(&mut self, address: String) {
        self.advertised = Some(address);
    }

    /// The gRPC address others reach it by.
    #[must_use]
    pub fn advertised(&self) -> String {
        self.advertised.clone().unwrap_or_else(|| self.address())
    }

    /// Its own gRPC address.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.grpc_port)
    }

    /// HTTP address.
    #[must_use]
    pub fn http_address(&self) -> String {
        format!("127.0.0.1:{}", self.http_port)
    }

    /// Its data folder.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// All it wrote to its outputs, over all starts.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// Whether a process was started and not yet ended by this value.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Its process id while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Starts the process and waits until it answers.
    pub async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        let address = self.http_address();
        let what = format!("node {} to answer", self.number);
        let alive = wait::until(&what, ALIVE_WITHIN, || async {
            let (status, _) = http::get(&address, "/livez").await?;
            ensure!(status == 200, "/livez answers {status}");
            Ok(())
        });
        tokio::select! {
            alive = alive => alive,
            ended = self.ended() => Err(ended),
        }
    }

    /// Starts a process that is meant to refuse; its exit status and what it wrote.
    pub async fn start_refused(&mut self) -> Result<(ExitStatus, String)> {
        let before = fs::metadata(self.log()).map_or(0, |facts| facts.len());
        self.spawn()?;
        let child = self.child.as_mut().context("just spawned")?;
        let status = timeout(ALIVE_WITHIN, child.wait()).await;
        let status = status.with_context(|| format!("node {} still runs after {ALIVE_WITHIN:?}", self.number))??;
        self.child = None;
        let log = fs::read(self.log())?;
        let said = log.get(usize::try_from(before)?..).unwrap_or_default();
        Ok((status, String::from_utf8_lossy(said).into_owned()))
    }

    /// Runs another command of the program to its end, with its file; the node itself may run or not.
    pub async fn run(&self, arguments: &[&str]) -> Result<Ran> {
        let mut command = Command::new(self.program("kv-node")?);
        without_settings(&mut command);
        command.args(arguments).arg("--config").arg(self.folder.join("node.toml"));
        Ran::of(command.stdin(Stdio::null()).kill_on_drop(true)).await
    }

    /// Whether the process ended although nobody stopped it.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(match self.child.as_mut() {
            Some(child) => child.try_wait()?.is_some(),
            None => false,
        })
    }

    /// SIGKILL.
    pub async fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().with_context(|| format!("node {} is not started", self.number))?;
        child.kill().await?;
        Ok(())
    }

    /// SIGTERM; waits for the end.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.ask_to_stop()?;
        self.stopped().await
    }

    /// Sends SIGINT.
    pub fn interrupt(&self) -> Result<()> {
        self.signal(Signal::INT)
    }

    /// Waits for the end of a process that was told to stop.
    pub async fn stopped(&mut self) -> Result<ExitStatus> {
        // It stays ours until it has ended, also if whoever waits here gives up before: its port is taken until then.
        let child = self.child.as_mut().with_context(|| format!("node {} is not started", self.number))?;
        let limit = kv_tier::limit(STOP_WITHIN);
        let status = timeout(limit, child.wait()).await;
        let status = status.with_context(|| format!("node {} did not stop within {limit:?}", self.number))??;
        self.child = None;
        Ok(status)
    }

    /// SIGSTOP: alive to the kernel, silent to everyone. Returns when its last thread stands still, since each goes on
    /// for a moment after the signal: long enough to answer a request or to rename a file.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        // An end is left to whoever waits for the child.
        let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.process()?), until)?;
        Ok(())
    }

    /// SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Removes all its data; it must not run.
    pub fn wipe(&self) -> Result<()> {
        ensure!(self.child.is_none(), "node {} still runs", self.number);
        Ok(fs::remove_dir_all(self.data_dir())?)
    }

    /// The whole memory the process holds, in bytes.
    pub fn resident_bytes(&self) -> Result<u64> {
        let pid = self.pid().with_context(|| format!("node {} is not started", self.number))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
    }

    fn spawn(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "node {} is started already", self.number);
        let log = OpenOptions::new().create(true).append(true).open(self.log())?;
        let is_product = self.failpoints.is_none() && self.known_level.is_none();
        let program = if is_product { "kv-node" } else { "kv-node-failpoints" };
        let program = self.program(program)?;
        let mut command = match self.open_files {
            None => Command::new(program),
            Some((soft, hard)) => {
                let mut shell = Command::new("sh");
                let limited = format!("ulimit -S -n {soft} && ulimit -H -n {hard} && exec \"$0\" \"$@\"");
                shell.arg("-c").arg(limited).arg(program);
                shell
            }
        };
        if let Some(failpoints) = &self.failpoints {
            command.env("FAILPOINTS", failpoints).env("FAILPOINTS_SEEN", self.seen());
        }
        if let Some(level) = self.known_level {
            command.env("KNOWN_FEATURE_LEVEL", level.to_string());
        }
        without_settings(&mut command);
        command.envs(self.variables.clone());
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        command.arg("--config").arg(self.folder.join("node.toml"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        self.child = Some(command.spawn().context("starting kv-node")?);
        Ok(())
    }

    fn program(&self, name: &str) -> Result<PathBuf> {
        let Some(folder) = &self.binaries else { return binary(name) };
        let path = folder.join(name);
        ensure!(path.is_file(), "there is no {}", path.display());
        Ok(path)
    }

    /// Ends when the process does, with its last words.
    async fn ended(&mut self) -> anyhow::Error {
        let Some(child) = self.child.as_mut() else {
            return anyhow::anyhow!("node {} was not started", self.number);
        };
        let status = child.wait().await;
        self.child = None;
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let last: Vec<&str> = log.lines().rev().take(5).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        anyhow::anyhow!(
            "node {} ended instead of answering ({status:?}); its log ends:\n{}",
            self.number,
            last.join("\n")
        )
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.process()?, signal)?)
    }

    fn process(&self) -> Result<Pid> {
        let pid = self.pid().with_context(|| format!("node {} is not started", self.number))?;
        Pid::from_raw(i32::try_from(pid)?).context("a process id is not 0")
    }
}

/// The settings of whoever runs the tests are not theirs.
fn without_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KV_")) {
        command.env_remove(name);
    }
    without_aws_settings(command);
}

/// Keeps a process from finding the AWS account or the proxy of the user who runs the tests.
pub(crate) fn without_aws_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_ascii_uppercase();
        if upper.starts_with("AWS_") || matches!(upper.as_str(), "HTTP_PROXY" | "HTTPS_PROXY" | "NO_PROXY") {
            command.env_remove(name);
        }
    }
    command.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
}

/// A binary of the workspace. It is in the directory `TEST_BINARIES`, which the long tier sets, or else where cargo built this
/// program.
pub fn binary(name: &str) -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let beside = own.parent().context("a binary lies in a folder")?;
    let built = if beside.ends_with("deps") { beside.parent().unwrap_or(beside) } else { beside };
    let path = std::env::var_os("TEST_BINARIES").as_ref().map_or(built, Path::new).join(name);
    ensure!(
        path.is_file(),
        "{} is not built: run scripts/test, scripts/dist, scripts/bench, or cargo build with the same profile",
        path.display()
    );
    Ok(path)
}
