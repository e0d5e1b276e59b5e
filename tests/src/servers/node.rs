//! One real kv-node process on loopback.
//!
//! Invariants: dropping a [`NodeProcess`] kills its process. Its data and log persist across restarts, and so do its
//! addresses unless the test moves the node.
//!
//! Not here: how nodes form a cluster (cluster).

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::plain_cargo;
use crate::command_output::CommandOutput;
use crate::http;
use crate::ports::free_port;
use crate::wait;

/// The time limit for a graceful stop, which transfers leadership and flushes.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit from the start of the process until its first response.
const START_TIMEOUT: Duration = kv_tier::HANG_TIMEOUT;

/// Returns the worker threads of a node that shares this machine with other nodes and their clients: half of the cores.
pub(super) fn worker_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

/// A kv-node process, and the configuration with which it is restarted.
#[derive(Debug)]
pub struct NodeProcess {
    number: usize,
    directory: PathBuf,
    host: Ipv4Addr,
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
    /// Creates a node with its own directory in `parent` and with free ports, but does not start it. `settings` are
    /// lines of its configuration file.
    pub fn new(number: usize, parent: &Path, settings: &[String]) -> Result<Self> {
        let directory = parent.join(format!("node{number}"));
        fs::create_dir_all(&directory)?;
        let node = Self {
            number,
            directory,
            host: Ipv4Addr::LOCALHOST,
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

    /// Rewrites the configuration file. Takes effect at the next start.
    pub fn configure(&self, settings: &[String]) -> Result<()> {
        let mut lines = vec![
            format!("data_dir = {:?}", self.data_dir()),
            format!("listen = {:?}", self.address()),
            format!("http_listen = {:?}", self.http_address()),
            "log_format = \"json\"".to_owned(),
        ];
        lines.extend(self.advertised.iter().map(|address| format!("advertise = {address:?}")));
        // Nodes share the machine, and results must not depend on its memory.
        for (name, value) in [("memory_budget", "\"512MiB\""), ("worker_threads", &worker_threads().to_string())] {
            if !settings.iter().any(|line| line.trim_start().starts_with(name)) {
                lines.push(format!("{name} = {value}"));
            }
        }
        lines.extend_from_slice(settings);
        Ok(fs::write(self.directory.join("node.toml"), lines.join("\n") + "\n")?)
    }

    /// Adds a line to the configuration file. Takes effect at the next start.
    pub fn add_line(&self, line: impl AsRef<str>) -> Result<()> {
        let path = self.directory.join("node.toml");
        let text = fs::read_to_string(&path)?;
        Ok(fs::write(path, format!("{text}{}\n", line.as_ref()))?)
    }

    /// Sets the `LD_PRELOAD` library. Takes effect at the next start.
    pub fn preload(&mut self, library: Option<PathBuf>) {
        self.preload = library;
    }

    /// From the next start on, runs the binary in this directory; `None` selects the current build.
    pub fn set_binaries(&mut self, directory: Option<PathBuf>) {
        self.binaries = directory;
    }

    /// Sets the soft and hard limits on open files from the next start on; `None` inherits the limits of this process.
    pub fn limit_open_files(&mut self, limits: Option<(u64, u64)>) {
        self.open_files = limits;
    }

    /// From the next start on, runs the failpoint build with these failpoints (docs/testing/failpoints.md); `None`
    /// selects the production build.
    pub fn set_failpoints(&mut self, failpoints: Option<String>) {
        self.failpoints = failpoints;
    }

    /// From the next start on, runs a build whose highest known feature level is `level`; `None` selects the production
    /// build.
    pub fn set_known_level(&mut self, level: Option<u32>) {
        self.known_level = level;
    }

    /// Sets the environment variables of later starts.
    pub fn set_variables(&mut self, variables: Vec<(&'static str, String)>) {
        self.variables = variables;
    }

    /// The failpoints that the node has reached, over all starts.
    pub fn failpoints_seen(&self) -> Result<BTreeSet<String>> {
        match fs::read_to_string(self.failpoints_file()) {
            Ok(names) => Ok(names.lines().map(str::to_owned).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
            Err(error) => Err(error.into()),
        }
    }

    /// Clears the record of reached failpoints.
    pub fn forget_failpoints_seen(&self) -> Result<()> {
        Ok(fs::write(self.failpoints_file(), "")?)
    }

    fn failpoints_file(&self) -> PathBuf {
        self.directory.join("failpoints-seen")
    }

    /// Starts the process without waiting for it to respond, because it may crash at any time.
    pub fn start_to_crash(&mut self) -> Result<()> {
        self.spawn()
    }

    /// Waits up to `within` for the process to exit. Returns its status, or `None` if it is still running.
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

    /// Sends SIGTERM without waiting for the exit.
    pub fn send_sigterm(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// The node's number in the cluster, from 1. It equals the node id unless the node was wiped.
    #[must_use]
    pub fn number(&self) -> usize {
        self.number
    }

    /// Assigns these gRPC and HTTP ports, such as another node's, or free ones for `None`. Takes effect at the next
    /// [`NodeProcess::configure`].
    pub fn move_to(&mut self, place: Option<[u16; 2]>) -> Result<()> {
        [self.grpc_port, self.http_port] = match place {
            Some(ports) => ports,
            None => [free_port()?, free_port()?],
        };
        Ok(())
    }

    /// The gRPC and HTTP ports, for [`NodeProcess::move_to`].
    #[must_use]
    pub fn ports(&self) -> [u16; 2] {
        [self.grpc_port, self.http_port]
    }

    /// Sets the loopback address to listen on. Takes effect at the next [`NodeProcess::configure`].
    pub fn set_host(&mut self, host: Ipv4Addr) {
        self.host = host;
    }

    /// The loopback address that the node listens on.
    #[must_use]
    pub fn host(&self) -> Ipv4Addr {
        self.host
    }

    /// Sets the advertised address. Takes effect at the next [`NodeProcess::configure`].
    pub fn advertise(&mut self, address: String) {
        self.advertised = Some(address);
    }

    /// The gRPC address that peers and clients connect to.
    #[must_use]
    pub fn advertised(&self) -> String {
        self.advertised.clone().unwrap_or_else(|| self.address())
    }

    /// The gRPC address that the node listens on.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.grpc_port)
    }

    /// The HTTP address.
    #[must_use]
    pub fn http_address(&self) -> String {
        format!("{}:{}", self.host, self.http_port)
    }

    /// The data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// The file with the standard output and standard error of all starts.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Waits until the log contains `part`, from this start or an earlier one.
    pub async fn await_log(&self, part: &str) -> Result<()> {
        wait::until(&format!("node {} to log {part:?}", self.number), kv_tier::HANG_TIMEOUT, || async {
            ensure!(fs::read_to_string(self.log())?.contains(part), "the log has no such line");
            Ok(())
        })
        .await
    }

    /// Whether the process was started and has not been stopped or reaped since.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// The process id, while the node is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Starts the process and waits until it responds.
    pub async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        let address = self.http_address();
        let description = format!("node {} to answer", self.number);
        let alive = wait::until(&description, START_TIMEOUT, || async {
            let (status, _) = http::get(&address, "/livez").await?;
            ensure!(status == 200, "/livez answers {status}");
            Ok(())
        });
        tokio::select! {
            alive = alive => alive,
            ended = self.ended() => Err(ended),
        }
    }

    /// Starts a process that must refuse to run. Returns its exit status and its output.
    pub async fn start_refused(&mut self) -> Result<(ExitStatus, String)> {
        let before = fs::metadata(self.log()).map_or(0, |metadata| metadata.len());
        self.spawn()?;
        let child = self.child.as_mut().context("just spawned")?;
        let status = timeout(START_TIMEOUT, child.wait()).await;
        let status = status.with_context(|| format!("node {} still runs after {START_TIMEOUT:?}", self.number))??;
        self.child = None;
        let log = fs::read(self.log())?;
        let output = log.get(usize::try_from(before)?..).unwrap_or_default();
        Ok((status, String::from_utf8_lossy(output).into_owned()))
    }

    /// Runs a kv-node subcommand to completion with this node's configuration file. The node itself may be running.
    pub async fn run(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let mut command = Command::new(self.program("kv-node")?);
        without_settings(&mut command);
        command.envs(self.preload.iter().map(|library| ("LD_PRELOAD", library)));
        command.args(arguments).arg("--config").arg(self.directory.join("node.toml"));
        CommandOutput::of(command.stdin(Stdio::null()).kill_on_drop(true)).await
    }

    /// Whether the process has exited by itself.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(match self.child.as_mut() {
            Some(child) => child.try_wait()?.is_some(),
            None => false,
        })
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().with_context(|| format!("node {} is not started", self.number))?;
        child.kill().await?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.send_sigterm()?;
        self.stopped().await
    }

    /// Sends SIGINT.
    pub fn interrupt(&self) -> Result<()> {
        self.signal(Signal::INT)
    }

    /// Waits for the exit of a process that was signalled to stop.
    pub async fn stopped(&mut self) -> Result<ExitStatus> {
        // The child is kept until it has exited, even if this wait is cancelled, because it holds its ports until then.
        let child = self.child.as_mut().with_context(|| format!("node {} is not started", self.number))?;
        let limit = kv_tier::limit(STOP_TIMEOUT);
        let status = timeout(limit, child.wait()).await;
        let status = status.with_context(|| format!("node {} did not stop within {limit:?}", self.number))??;
        self.child = None;
        Ok(status)
    }

    /// Sends SIGSTOP: the kernel keeps the node's connections open, but the node responds to nothing. Returns when the
    /// last thread has stopped, because a thread can run long enough after the signal to serve a request or rename a
    /// file.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        // NOWAIT leaves an exit status for the code that reaps the child.
        let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.process()?), until)?;
        Ok(())
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Removes all data of the node, which must not be running.
    pub fn wipe(&self) -> Result<()> {
        ensure!(self.child.is_none(), "node {} still runs", self.number);
        Ok(fs::remove_dir_all(self.data_dir())?)
    }

    /// The resident set size of the process, in bytes.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.status_bytes("VmRSS:")
    }

    /// Returns the highest resident set size since the last call, in bytes.
    pub fn take_peak_bytes(&self) -> Result<u64> {
        let peak = self.status_bytes("VmHWM:")?;
        // Resets the high-water mark: see proc_pid_clear_refs(5).
        fs::write(format!("/proc/{}/clear_refs", self.process()?.as_raw_nonzero()), "5")?;
        Ok(peak)
    }

    fn status_bytes(&self, field: &str) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process()?.as_raw_nonzero()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let line = line.with_context(|| format!("node {} has exited", self.number))?;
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
            command.env("FAILPOINTS", failpoints).env("FAILPOINTS_SEEN", self.failpoints_file());
        }
        if let Some(level) = self.known_level {
            command.env("KNOWN_FEATURE_LEVEL", level.to_string());
        }
        without_settings(&mut command);
        command.envs(self.variables.clone());
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        command.arg("--config").arg(self.directory.join("node.toml"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        self.child = Some(command.spawn().context("starting kv-node")?);
        Ok(())
    }

    fn program(&self, name: &str) -> Result<PathBuf> {
        let Some(directory) = &self.binaries else { return binary(name) };
        let path = directory.join(name);
        ensure!(path.is_file(), "there is no {}", path.display());
        Ok(path)
    }

    /// Waits for the process to exit, and returns an error with the end of its log.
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
            "node {} exited before it responded ({status:?}); its log ends:\n{}",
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

/// Keeps a process from inheriting the settings of the user who runs the tests.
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

/// A binary of the workspace. It is in the directory `TEST_BINARIES`, which the long tier sets, or else where cargo
/// built this program. Under plain `cargo test`, the first call builds the binaries.
pub fn binary(name: &str) -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let beside = own.parent().context("the test binary has no parent directory")?;
    // Cargo leaves a test program in PROFILE/build/PACKAGE/HASH/out.
    let profile = beside.ancestors().nth(4).filter(|_| beside.ends_with("out"));
    let (built, is_test) = (profile.unwrap_or(beside), profile.is_some());
    let chosen = std::env::var_os("TEST_BINARIES");
    if is_test && chosen.is_none() {
        plain_cargo::prepare(built)?;
    }
    let path = chosen.as_ref().map_or(built, Path::new).join(name);
    ensure!(
        path.is_file(),
        "{} is not built: run scripts/test, scripts/dist, scripts/bench, or cargo build with the same profile",
        path.display()
    );
    Ok(path)
}
