//! `kvctl upgrade run`: restarts the nodes one at a time with the operator's command.
//!
//! Invariants:
//! - a node is restarted only while all nodes respond, none is sick, and all voters have caught up;
//! - progress is read from the nodes' versions, so running the command again resumes the upgrade;
//! - text from the cluster reaches the restart command only in validated environment variables.
//!
//! Not here: the decisions (`checks`); raising the feature level (`upgrade`).

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use kv_proto::levels::NEWEST;
use kv_view::{gather, human};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::checks::{Build, CatchUp, Restart, Sample};
use crate::commands::cluster::dry_run::DryRun;
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::progress::Progress;

/// Interval between samples, each of which queries every node.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

const RESUME_HINT: &str = "no further node is restarted; see kvctl doctor, then repeat the command to resume";

const EXAMPLE: &str = "\
Install the new build on every host, then run the new kvctl:
  kvctl upgrade run --restart 'ssh \"$NODE_HOST\" sudo systemctl restart kv-node'";

/// Arguments of `upgrade run`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub(crate) struct RunArgs {
    /// Shell command that restarts one node; it gets the variables NODE_HOST, NODE_ADDRESS and NODE_ID
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    restart: String,
    /// The version that nodes must report afterwards. Default: the build of this kvctl
    #[arg(long, value_name = "VERSION")]
    to: Option<String>,
    /// Also restart nodes that already run that version, as after a configuration change; implies --no-finish
    #[arg(long)]
    all: bool,
    /// Time limit for the restart command, and then for the node to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse_timer)]
    pub(super) node_timeout: Duration,
    /// Time for clients to reconnect after a node has caught up; the cluster is then checked again
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse_timer)]
    pause: Duration,
    /// Restart nodes even if shards with fewer than three voters are unavailable meanwhile
    #[arg(long)]
    allow_downtime: bool,
    /// Keep the feature level, so that a rollback stays possible
    #[arg(long)]
    no_finish: bool,
    #[command(flatten)]
    pub(super) trial: DryRun,
}

impl RunArgs {
    /// Whether to raise the feature level afterwards. A restart for a configuration change must not end the
    /// possibility of a rollback.
    pub(super) fn finishes(&self) -> bool {
        !self.no_finish && !self.all
    }
}

impl Context {
    /// Restarts the nodes that need it, and returns their IDs in order. A dry run only returns the IDs.
    pub(super) async fn restart_nodes(&self, args: &RunArgs) -> Result<Vec<u64>, Failure> {
        let build = match &args.to {
            Some(version) => Build { version, level: 0 },
            None => Build { version: kv_proto::program_version::current(), level: NEWEST },
        };
        let mut sample = self.await_caught_up(self.global.timeout, |_| Ok(None)).await?;
        let restarts = sample.restarts((!args.all).then_some(build)).map_err(stopped)?;
        if restarts.is_empty() {
            self.output.note(&format!("all nodes already run {}", build.version));
        }
        for (done, restart) in restarts.iter().enumerate() {
            if !args.allow_downtime {
                sample.check_redundancy(restarts.get(done..).unwrap_or_default()).map_err(stopped)?;
            }
            if !args.trial.dry_run {
                let node = format!("node {} ({})", restart.node, restart.address);
                self.output.note(&format!("restarting {node}, {} of {}", done + 1, restarts.len()));
                self.if_stopped(Failure::interrupted(format!("interrupted at {node}")).advise(RESUME_HINT));
                let restarted = self.restart_node(args, build, restart, &sample).await;
                sample = restarted.map_err(|failure| failure.at(&format!("upgrade stopped at {node}")))?;
                self.output.note(&format!("{node} runs {} and has caught up", build.version));
            }
        }
        Ok(restarts.iter().map(|restart| restart.node).collect())
    }

    async fn restart_node(
        &self,
        args: &RunArgs,
        build: Build<'_>,
        restart: &Restart,
        before: &Sample,
    ) -> Result<Sample, Failure> {
        run_command(args, restart).await?;
        let back =
            self.await_caught_up(args.node_timeout, |now| now.check_restart(before, restart.node, build)).await?;
        sleep(args.pause).await;
        self.await_caught_up(args.node_timeout, |now| now.check_undisturbed(&back, None).map(|()| None)).await
    }

    /// Samples the cluster until all voters have caught up. `check` returns another reason to wait, or fails.
    async fn await_caught_up(
        &self,
        limit: Duration,
        check: impl Fn(&Sample) -> Result<Option<String>, String>,
    ) -> Result<Sample, Failure> {
        let deadline = Instant::now() + limit;
        let progress = Progress::endless(&self.output);
        let mut catch_up = CatchUp::default();
        loop {
            let requested = Instant::now();
            let obstacle = match self.sample("", 0).await {
                Ok(gathered) if !gathered.outdated_shards.is_empty() => "the node's catalog is out of date".to_owned(),
                Ok(gather::Sample { nodes, shards, .. }) => {
                    let sample = Sample { nodes, shards, requested, received: Instant::now() };
                    match check(&sample).map_err(stopped)?.or_else(|| catch_up.obstacle(&sample)) {
                        Some(obstacle) => obstacle,
                        None => return Ok(sample),
                    }
                }
                // The only endpoint may be the node that is restarting.
                Err(failure) if failure.exit == Exit::Unavailable => failure.to_string(),
                Err(failure) => return Err(failure),
            };
            if Instant::now() >= deadline {
                return Err(stopped(format!("after {}, {obstacle}", human::duration(limit))));
            }
            progress.set(0, obstacle);
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Runs the restart command. Its output goes to standard error, so that standard output has only the result.
async fn run_command(args: &RunArgs, restart: &Restart) -> Result<(), Failure> {
    // ssh may prompt on a terminal, but would consume the rest of a piped script.
    let input = if std::io::stdin().is_terminal() { Stdio::inherit() } else { Stdio::null() };
    let mut command = Command::new("sh");
    command.arg("-c").arg(&args.restart).stdin(input).stdout(std::io::stderr()).kill_on_drop(true);
    command.env("NODE_ID", restart.node.to_string()).env("NODE_HOST", &restart.host);
    command.env("NODE_ADDRESS", &restart.address);
    match timeout(args.node_timeout, command.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(stopped(format!("the restart command failed ({status})"))),
        Ok(Err(error)) => Err(Failure::local("run", Path::new("sh"), &error)),
        Err(_) => Err(stopped(format!(
            "the restart command did not end within {}; processes that it started may still run",
            human::duration(args.node_timeout)
        ))),
    }
}

fn stopped(why: String) -> Failure {
    Failure::no("UPGRADE_STOPPED", why).advise(RESUME_HINT)
}
