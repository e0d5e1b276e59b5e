//! The `kv-node` binary: arguments, configuration and exit codes.
//!
//! Exit codes: 0 after a shutdown signal, 1 if the node cannot start or continue, 2 if its configuration is invalid.
//!
//! Not here: the startup and shutdown sequence (`run`).

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context as _;
use clap::ArgMatches;
use clap_complete::Shell;
use kv_node::config::{self, Config};
use kv_node::open_files;
use kv_node::run;
use kv_node::run::recover::{self, all_shards};
use kv_node::run::{Ended, RunError, full_disk, ownership};
use kv_node::telemetry;
use kv_node_allocator as _;
use kv_proto::ids::{NodeId, ShardId};
use rustix::fs::Mode;
use rustix::process::umask;

/// Exit code for an invalid configuration.
const EXIT_CONFIG: u8 = 2;

/// The most tasks that a worker runs before it polls for I/O and resumes tasks that have yielded. With tokio's default
/// of 61, the entries of one commit group are spread over several messages and log syncs.
const EVENT_INTERVAL: u32 = 1024;

/// How long the exit waits for blocking threads. A hung disk or DNS lookup must not keep the process alive.
const BLOCKED_THREADS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

#[allow(dead_code, reason = "kv-node-failpoints includes this file, and has its own main")]
fn main() -> ExitCode {
    run_program(|config| config)
}

/// Runs the command line. `adjust` can change the loaded configuration.
pub(crate) fn run_program(adjust: fn(Config) -> Config) -> ExitCode {
    kv_proto::program_version::set(kv_version::with_commit!());
    let matches = config::command().get_matches();
    match write_documentation(&matches) {
        None => {}
        Some(Ok(())) => return ExitCode::SUCCESS,
        Some(Err(error)) => {
            eprintln!("kv-node: {error:#}");
            return ExitCode::FAILURE;
        }
    }
    let (config, warnings) = match config::load_with_warnings(&matches, |name| {
        std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
    }) {
        Ok(loaded) => loaded,
        Err(faults) => {
            eprintln!("kv-node: {faults}");
            return ExitCode::from(EXIT_CONFIG);
        }
    };
    let config = adjust(config);
    if let Some(("config", _)) = config::subcommand_of(&matches) {
        print!("{}", config::print(&config));
        return ExitCode::SUCCESS;
    }
    telemetry::abort_on_panic();
    if let Err(fault) = telemetry::start(&config) {
        eprintln!("kv-node: {fault}");
        return ExitCode::from(EXIT_CONFIG);
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    open_files::raise_limit();
    keep_new_files_private();
    match config::subcommand_of(&matches) {
        Some((config::RECOVER, arguments)) => return run_offline(&config, recover_shard(&config, arguments)),
        Some((config::RECOVER_ALL, arguments)) => return run_offline(&config, recover_all(&config, arguments)),
        Some(_) | None => {}
    }
    match start(&config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let cause = error.downcast_ref::<RunError>();
            match cause {
                Some(RunError::Failed(why)) if tracing::enabled!(tracing::Level::ERROR) => {
                    tracing::error!(why, "storage or consensus failed: exiting");
                }
                Some(_) | None => eprintln!("kv-node: {error}"),
            }
            advise(&config, &error);
            if cause.is_some_and(RunError::is_of_config) { ExitCode::from(EXIT_CONFIG) } else { ExitCode::FAILURE }
        }
    }
}

/// Runs `completions` or `man`, which need no configuration. Returns `None` for any other command line.
fn write_documentation(matches: &ArgMatches) -> Option<anyhow::Result<()>> {
    match matches.subcommand()? {
        ("completions", arguments) => {
            let mut script = Vec::new();
            clap_complete::generate(
                *arguments.get_one::<Shell>("shell")?,
                &mut config::command(),
                "kv-node",
                &mut script,
            );
            Some(io::stdout().write_all(&script).context("cannot print the completion script"))
        }
        ("man", arguments) => {
            let directory = arguments.get_one::<PathBuf>("directory")?;
            let written = write_man_pages(config::command(), directory);
            Some(written.with_context(|| format!("cannot write man pages into {}", directory.display())))
        }
        _ => None,
    }
}

/// Writes a man page for each command. A synopsis is the usage of `--help`, because the one that `clap_mangen` derives
/// shows options without their values.
fn write_man_pages(root: clap::Command, directory: &Path) -> io::Result<()> {
    fn with_usage(mut command: clap::Command) -> clap::Command {
        let usage = command.render_usage().to_string();
        command.override_usage(usage.trim_start_matches("Usage: ").to_owned()).mut_subcommands(with_usage)
    }
    let mut root = root.disable_help_subcommand(true);
    // Gives the subcommands their full names and the global options.
    root.build();
    clap_mangen::generate_to(with_usage(root), directory)
}

/// Only the node's user can read what the node creates. The umask also covers RocksDB's files; existing files keep
/// their mode.
fn keep_new_files_private() {
    let others = Mode::RWXG | Mode::RWXO;
    umask(umask(others) | others);
}

/// Runs a command on the data directory of a stopped node.
fn run_offline(config: &Config, command: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let result = runtime.block_on(command);
        runtime.shutdown_timeout(BLOCKED_THREADS_TIMEOUT);
        result
    });
    let Err(error) = result else { return ExitCode::SUCCESS };
    // Some errors include their causes already.
    let append = |line: String, cause: String| if line.contains(&cause) { line } else { format!("{line}: {cause}") };
    eprintln!("kv-node: {}", error.chain().map(ToString::to_string).reduce(append).unwrap_or_default());
    advise(config, &error);
    ExitCode::FAILURE
}

/// Prints the remedy for a permission error in the data directory.
fn advise(config: &Config, error: &anyhow::Error) {
    if let Some(advice) = ownership::advise(config, &format!("{error:#}")) {
        eprintln!("kv-node: {advice}");
    }
}

async fn recover_shard(config: &Config, arguments: &ArgMatches) -> anyhow::Result<()> {
    let shard = ShardId(arguments.get_one::<u64>("shard").copied().unwrap_or(0));
    let kept: Vec<NodeId> = arguments.get_many::<u64>("keep-nodes").unwrap_or_default().copied().map(NodeId).collect();
    let recovered = recover::recover(config, shard, &kept).await?;
    // The recovery has succeeded even if stdout is closed.
    let _ = writeln!(io::stdout(), "{}", recover::describe(&recovered));
    Ok(())
}

async fn recover_all(config: &Config, arguments: &ArgMatches) -> anyhow::Result<()> {
    use all_shards::Mode;
    let modes = [("print-report", Mode::PrintReport), ("dry-run", Mode::DryRun), ("accept-data-loss", Mode::Accepted)];
    let arguments = all_shards::Arguments {
        mode: modes.into_iter().find(|(flag, _)| arguments.get_flag(flag)).map_or(Mode::Ask, |(_, mode)| mode),
        lost_nodes: arguments.get_many::<u64>("lost-nodes").unwrap_or_default().copied().collect(),
        reports: arguments.get_many::<PathBuf>("reports").unwrap_or_default().cloned().collect(),
    };
    all_shards::run(config, &arguments).await
}

fn start(config: &Config) -> anyhow::Result<()> {
    let must_restart = match on_runtime(config, run::run(config.clone())) {
        Ok(ended) => ended == Ended::Refused,
        Err(error) => {
            let why = error.to_string();
            if config.is_in_memory() || !full_disk::is_cause(&why) {
                return Err(error.into());
            }
            on_runtime(config, full_disk::wait(config, &why))?
        }
    };
    if must_restart {
        anyhow::bail!("cannot restart the program: {}", restart());
    }
    Ok(())
}

/// Re-executes this program with its original arguments, and returns only on failure. The process id stays the same, so
/// a supervisor sees no exit.
fn restart() -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next();
    // An upgrade may have removed the executable from its original path.
    let program = std::env::current_exe().ok().filter(|program| program.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    name.into_iter().for_each(|name| _ = command.arg0(name));
    command.args(arguments).exec()
}

/// Runs a future on a new runtime, then shuts down the tasks that it left behind.
fn on_runtime<T>(config: &Config, run: impl Future<Output = Result<T, RunError>>) -> Result<T, RunError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.worker_threads())
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .thread_name("kv-node")
        .build()
        .map_err(RunError::Runtime)?;
    let ended = runtime.block_on(run);
    runtime.shutdown_timeout(BLOCKED_THREADS_TIMEOUT);
    ended
}
