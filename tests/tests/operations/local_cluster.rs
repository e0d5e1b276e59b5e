//! `scripts/cluster` runs the local cluster of the README's quick start, from `up` to `wipe`, and refuses invalid
//! commands.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl::expect;
use kv_tests::command_output::CommandOutput;
use kv_tests::gate::eventually;
use kv_tests::ports::free_ports;
use kv_tests::servers::node::binary;
use kv_tests::servers::plain_cargo::without_package_variables;
use kv_tests::source_tree::workspace;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

/// The timeout of a command that does not build.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of a command with the real cargo, which may have to build.
const BUILD_TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// Ports are offset by the node number: the unused offset 0, three nodes, and one node that joins.
const PORTS: u16 = 5;

/// A stub that precedes cargo on the PATH and only records each build. A real build would take minutes, and would
/// replace the binaries that later tests run.
const CARGO: &str = r#"#!/bin/sh
[ "$1" = build ] || PATH="${PATH#*:}" exec cargo "$@"
echo "$*" >>"$0.builds"
"#;

/// A cluster of the script with its own directory and ports. It is wiped on drop.
struct Local {
    directory: TempDir,
    base_port: u16,
    base_http_port: u16,
    base_redis_ports: [u16; 2],
    /// The script's `CARGO_TARGET_DIR`.
    target: PathBuf,
    command_timeout: Duration,
    /// Variables to set in addition to the test's environment.
    environment: Vec<(&'static str, PathBuf)>,
}

impl Local {
    /// Uses the stub cargo, and a target directory in which the binaries of the tests appear as its output.
    fn new() -> Result<Self> {
        let mut local = Self::with_real_cargo()?;
        let cargo = local.directory.path().join("cargo");
        fs::write(&cargo, CARGO)?;
        fs::set_permissions(cargo, fs::Permissions::from_mode(0o755))?;
        local.target = local.directory.path().join("target");
        fs::create_dir(&local.target)?;
        symlink(
            binary("kv-node")?.parent().context("the binary has no parent directory")?,
            local.target.join("debug"),
        )?;
        local.command_timeout = COMMAND_TIMEOUT;
        Ok(local)
    }

    /// Uses the real cargo, and the target directory of the tests.
    fn with_real_cargo() -> Result<Self> {
        Ok(Self {
            directory: tempfile::Builder::new().prefix("kv-test-local-").tempdir()?,
            base_port: free_ports(PORTS)?,
            base_http_port: free_ports(PORTS)?,
            base_redis_ports: [free_ports(PORTS)?, free_ports(PORTS)?],
            target: binary("kv-node")?.ancestors().nth(2).context("the binary is not in target/PROFILE")?.to_owned(),
            command_timeout: BUILD_TIMEOUT,
            environment: Vec::new(),
        })
    }

    fn home(&self) -> PathBuf {
        self.directory.path().join("home")
    }

    /// The arguments of each build that the script requested.
    fn builds(&self) -> String {
        fs::read_to_string(self.directory.path().join("cargo.builds")).unwrap_or_default()
    }

    fn command(&self, arguments: &[&str]) -> Result<std::process::Command> {
        let mut command = std::process::Command::new(workspace().join("scripts/cluster"));
        without_package_variables(&mut command);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KV_")) {
            command.env_remove(name);
        }
        if !kv_tier::is_long() {
            command.env("KV_ELECTION_TIMEOUT_MIN", "1500ms").env("KV_ELECTION_TIMEOUT_MAX", "2s");
        }
        command.env("PATH", format!("{}:{}", self.directory.path().display(), std::env::var("PATH")?));
        command.args(arguments).env("CARGO_TARGET_DIR", &self.target).env("KV_HOME", self.home()).stdin(Stdio::null());
        command.env("KV_BASE_PORT", self.base_port.to_string());
        command.env("KV_BASE_HTTP_PORT", self.base_http_port.to_string());
        for (name, base) in ["KV_BASE_REDIS_PORT", "KV_BASE_REDIS_CLUSTER_PORT"].into_iter().zip(self.base_redis_ports)
        {
            command.env(name, base.to_string());
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }

    async fn run(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let mut command = Command::from(self.command(arguments)?);
        timeout(self.command_timeout, CommandOutput::of(command.kill_on_drop(true)))
            .await
            .with_context(|| format!("{arguments:?}"))?
    }

    /// Runs the script, which must succeed.
    async fn succeeds(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let ran = self.run(arguments).await?;
        ensure!(ran.code == Some(0), "scripts/cluster {arguments:?}: {ran:?}");
        Ok(ran)
    }

    /// Runs the script, which must fail with an error that contains `why`.
    async fn refused(&self, arguments: &[&str], why: &str) -> Result<()> {
        let ran = self.run(arguments).await?;
        ensure!(ran.code.is_some_and(|code| code != 0), "scripts/cluster {arguments:?} succeeds: {ran:?}");
        ensure!(ran.stderr.contains(why), "scripts/cluster {arguments:?} does not print {why:?}: {ran:?}");
        Ok(())
    }

    fn endpoints(&self, nodes: u16) -> Vec<String> {
        (1..=nodes).map(|node| format!("127.0.0.1:{}", self.base_port + node)).collect()
    }

    fn pid(&self, node: usize) -> Result<u32> {
        Ok(fs::read_to_string(self.home().join(format!("node{node}/pid")))?.trim().parse()?)
    }

    /// The state that `status` prints for a node: `running`, `paused` or `stopped`.
    async fn state(&self, node: usize) -> Result<String> {
        // The script calls kvctl with its default timeout, which a slow machine can exceed.
        let output = eventually("the status", || self.succeeds(&["status"])).await?.stdout;
        let line = output
            .lines()
            .find(|line| line.starts_with(&format!("node {node} ")))
            .context("the status has no line for the node")?;
        Ok(line.split_whitespace().nth(2).unwrap_or_default().to_owned())
    }

    async fn expect_state(&self, node: usize, state: &str) -> Result<()> {
        let now = self.state(node).await?;
        ensure!(now == state, "node {node} is {now}, not {state}");
        Ok(())
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // A test that passed has already wiped its cluster.
        if self.home().exists()
            && let Ok(mut wipe) = self.command(&["wipe"])
        {
            let _ = wipe.stdout(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

/// Whether the process exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && !line.contains('Z'))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quick_start_of_the_readme_works() -> Result<()> {
    let local = Local::new()?;
    let endpoints = local.endpoints(3);
    let up = local.succeeds(&["up", "--nodes", "3"]).await?;
    ensure!(up.stdout.contains("The cluster is up."), "{up:?}");
    ensure!(up.stdout.contains(&format!("export KV_ENDPOINTS={}", endpoints.join(","))), "{}", up.stdout);
    let builds = local.builds();
    ensure!(builds.lines().count() == 1 && builds.contains("/optimised.toml "), "{builds}");
    ensure!(builds.contains(" kv-node") && builds.contains(" kvctl"), "{builds}");
    // The nodes run a copy, which later builds do not replace.
    let release = local.target.join("release").canonicalize()?;
    let program = fs::read_link(format!("/proc/{}/exe", local.pid(1)?))?;
    ensure!(program == release.join("kv-node"), "node 1 runs {}", program.display());
    ensure!(release.join("kvctl").is_file(), "kvctl was not copied");
    expect(&endpoints, &["put", "greeting", "hello"], 0).await?;
    for node in 1..=3 {
        local.expect_state(node, "running").await?;
    }

    let threads = (std::thread::available_parallelism()?.get() / 3).max(1);
    let log = local.succeeds(&["logs", "1"]).await?.stdout;
    ensure!(log.contains(&format!(" worker_threads={threads} ")), "the nodes do not divide the cores: {log}");

    // A second `up` changes nothing.
    let pids: Vec<u32> = (1..=3).map(|node| local.pid(node)).collect::<Result<_>>()?;
    let again = local.succeeds(&["up"]).await?;
    ensure!(again.stderr.matches("is already running").count() == 3, "{again:?}");
    ensure!((1..=3).map(|node| local.pid(node)).collect::<Result<Vec<_>>>()? == pids, "the nodes were restarted");

    // The cluster keeps serving after one node is killed.
    local.succeeds(&["kill", "1"]).await?;
    ensure!(pids.first().is_some_and(|pid| !is_alive(*pid)), "node 1 still runs");
    local.expect_state(1, "stopped").await?;
    local.refused(&["kill", "1"], "node 1 is not running").await?;
    expect(&endpoints, &["put", "greeting", "still here"], 0).await?;
    local.succeeds(&["start", "1"]).await?;
    local.expect_state(1, "running").await?;
    ensure!(local.succeeds(&["start", "1"]).await?.stderr.contains("is already running"));

    local.succeeds(&["pause", "2"]).await?;
    local.expect_state(2, "paused").await?;
    ensure!(local.succeeds(&["start", "2"]).await?.stderr.contains("resume 2"), "a paused node is not started");
    expect(&endpoints, &["put", "greeting", "one is silent"], 0).await?;
    local.succeeds(&["resume", "2"]).await?;
    local.expect_state(2, "running").await?;

    let third = local.pid(3)?;
    local.succeeds(&["stop", "3"]).await?;
    ensure!(!is_alive(third), "node 3 still runs");
    local.succeeds(&["start", "3"]).await?;

    ensure!(
        local.succeeds(&["logs", "3"]).await?.stdout.matches("node started").count() == 2,
        "both starts are in its log"
    );
    follows_its_log(&local).await?;

    wait::until("every shard to have a leader", HANG_TIMEOUT, || expect(&endpoints, &["health"], 0)).await?;
    let added = local.succeeds(&["add-node"]).await?;
    ensure!(added.stdout.contains(&local.endpoints(4).join(",")), "{added:?}");
    wait::until("the new node to be listed", HANG_TIMEOUT, || async {
        let listed = expect(&endpoints, &["node", "list"], 0).await?.stdout;
        ensure!(listed.lines().count() == 5, "{listed}");
        Ok(())
    })
    .await?;

    // The nodes and the data survive `down` and `up`.
    let pids: Vec<u32> = (1..=4).map(|node| local.pid(node)).collect::<Result<_>>()?;
    local.succeeds(&["down"]).await?;
    ensure!(!pids.iter().any(|pid| is_alive(*pid)), "a node still runs");
    local.succeeds(&["down"]).await?;
    local.succeeds(&["up"]).await?;
    local.expect_state(4, "running").await?;
    ensure!(expect(&endpoints, &["get", "greeting"], 0).await?.stdout.contains("one is silent"));

    let pids: Vec<u32> = (1..=4).map(|node| local.pid(node)).collect::<Result<_>>()?;
    local.succeeds(&["wipe"]).await?;
    ensure!(
        !local.home().exists() && !pids.iter().any(|pid| is_alive(*pid)),
        "a process or the cluster's directory remains"
    );
    local.succeeds(&["wipe"]).await?;
    Ok(())
}

#[ignore = "long tier: runs the real optimised build"]
#[tokio::test(flavor = "multi_thread")]
async fn up_builds_with_the_real_cargo_and_starts_a_cluster_that_serves() -> Result<()> {
    let local = Local::with_real_cargo()?;
    let up = local.succeeds(&["up"]).await?;
    let release = local.target.join("release").canonicalize()?;
    ensure!(up.stdout.contains("The cluster is up."), "{up:?}");
    ensure!(up.stdout.contains(&format!("export PATH=\"{}:", release.display())), "{}", up.stdout);
    ensure!(!up.stderr.contains("Compiling librocksdb-sys"), "the storage engine was built again: {}", up.stderr);
    let pids: Vec<u32> = (1..=3).map(|node| local.pid(node)).collect::<Result<_>>()?;
    for pid in &pids {
        let program = fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(program == release.join("kv-node"), "a node runs {}", program.display());
    }
    let endpoints = local.endpoints(3);
    expect(&endpoints, &["put", "greeting", "hello"], 0).await?;
    ensure!(expect(&endpoints, &["get", "greeting"], 0).await?.stdout.contains("hello"));
    local.succeeds(&["down"]).await?;
    ensure!(!pids.iter().any(|pid| is_alive(*pid)), "a node still runs");
    local.succeeds(&["wipe"]).await?;
    Ok(())
}

/// Checks that `logs N -f` prints lines that are written after it starts.
async fn follows_its_log(local: &Local) -> Result<()> {
    let mut command = Command::from(local.command(&["logs", "1", "-f"])?);
    let mut following = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(following.stdout.take().context("the standard output of the script")?).lines();
    local.succeeds(&["stop", "1"]).await?;
    let stopping = async {
        while let Some(line) = lines.next_line().await? {
            if line.contains("stopped") || line.contains("stopping") {
                return Ok(());
            }
        }
        anyhow::bail!("the script exited")
    };
    timeout(HANG_TIMEOUT, stopping).await.context("the log did not show the stop")??;
    following.kill().await?;
    local.succeeds(&["start", "1"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn prebuilt_binaries_are_remembered_and_nothing_is_built() -> Result<()> {
    let mut local = Local::new()?;
    let built = binary("kv-node")?;
    let elsewhere = built.parent().context("the binary has no parent directory")?.to_owned();
    let missing = local.directory.path().join("nothing");
    local.environment = vec![("CARGO_TARGET_DIR", missing.clone()), ("KV_BINARIES", missing.clone())];
    local.refused(&["up"], "check KV_BINARIES").await?;
    local.environment = vec![("CARGO_TARGET_DIR", missing.clone()), ("KV_BINARIES", elsewhere)];
    local.succeeds(&["up", "--nodes", "1"]).await?;
    local.environment = vec![("CARGO_TARGET_DIR", missing.clone())];
    local.succeeds(&["stop", "1"]).await?;
    local.succeeds(&["start", "1"]).await?;
    local.expect_state(1, "running").await?;
    local.succeeds(&["down"]).await?;
    ensure!(!missing.exists() && local.builds().is_empty(), "something was built");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_commands_are_refused_with_the_valid_choices() -> Result<()> {
    let local = Local::new()?;
    for arguments in [&["status"][..], &["down"], &["kill", "1"], &["start", "1"], &["add-node"]] {
        local.refused(arguments, "run  scripts/cluster up").await?;
    }
    local.refused(&["fly"], "unknown command 'fly'").await?;
    for nodes in ["0", "10", "three", ""] {
        local.refused(&["up", "--nodes", nodes], "a number from 1 to 9").await?;
    }
    local.refused(&["up", "--nodes"], "a number from 1 to 9").await?;
    local.refused(&["up", "3"], "unknown argument '3'").await?;
    for command in ["kill", "stop", "start", "pause", "resume", "logs"] {
        local.refused(&[command], "which node?").await?;
        local.refused(&[command, "one"], "which node?").await?;
    }
    // A command for all nodes must refuse a node number, and a command for one node must refuse a second.
    for command in ["down", "wipe", "status", "add-node"] {
        local.refused(&[command, "1"], "unknown argument '1'").await?;
    }
    for command in ["kill", "stop", "start", "pause", "resume"] {
        local.refused(&[command, "1", "2"], "unknown argument '2'").await?;
    }
    ensure!(!local.home().exists(), "a refused command created a directory");
    ensure!(local.succeeds(&["help"]).await?.stdout.contains("scripts/cluster up [--nodes 3]"));

    // The script neither uses nor wipes a directory with unrelated files.
    fs::create_dir(local.home())?;
    fs::write(local.home().join("thesis.tex"), "years")?;
    local.refused(&["up"], "contains unrelated files").await?;
    ensure!(local.builds().is_empty(), "a refused command started a build");
    local.refused(&["wipe"], "there is no cluster in").await?;
    ensure!(fs::read_to_string(local.home().join("thesis.tex"))? == "years");
    fs::remove_dir_all(local.home())?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_node_and_a_port_in_use_are_named() -> Result<()> {
    let local = Local::new()?;
    local.succeeds(&["up", "--nodes=1"]).await?;
    for command in ["kill", "stop", "start", "pause", "resume"] {
        local.refused(&[command, "2"], "there is no node 2").await?;
    }
    local.refused(&["logs", "2"], "there is no ").await?;
    local.refused(&["logs", "1", "-x"], "unknown argument '-x'").await?;
    local.succeeds(&["stop", "1"]).await?;
    local.refused(&["resume", "1"], "node 1 is not running").await?;
    let taken = wait::until("the port to be free", HANG_TIMEOUT, || async {
        Ok(tokio::net::TcpListener::bind(("127.0.0.1", local.base_port + 1)).await?)
    })
    .await?;
    local.refused(&["start", "1"], &format!("port {} is taken", local.base_port + 1)).await?;
    drop(taken);
    local.succeeds(&["start", "1"]).await?;
    let endpoints = local.endpoints(1);
    wait::until("every shard to have a leader", HANG_TIMEOUT, || expect(&endpoints, &["health"], 0)).await?;
    local.succeeds(&["wipe"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn up_does_not_start_the_nodes_that_a_recovery_has_excluded() -> Result<()> {
    let local = Local::new()?;
    local.succeeds(&["up", "--nodes", "3"]).await?;
    local.succeeds(&["down"]).await?;
    let mut recover = tokio::process::Command::new(binary("kv-node")?);
    recover.args(["unsafe-recover", "--lost-nodes", "1,2", "--accept-data-loss", "--data-dir"]);
    let recovered = recover.arg(local.home().join("node3/data")).output().await?;
    ensure!(recovered.status.success(), "{recovered:?}");
    let up = local.succeeds(&["up"]).await?;
    ensure!(up.stderr.contains("node 2 is not started: a recovery has excluded it"), "{up:?}");
    local.expect_state(1, "stopped").await?;
    local.succeeds(&["wipe"]).await.map(drop)
}
