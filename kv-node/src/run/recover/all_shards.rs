//! `kv-node unsafe-recover`: plans the recovery of every shard, asks, and carries out this node's part
//! (docs/adr/0096).
//!
//! Invariants:
//! - before the confirmation, the directory changes only by a replay of its committed log;
//! - the lost nodes are excluded before the first shard changes;
//! - the same command finishes an interrupted run.
//!
//! Not here: the decisions (`plan`); calling the other nodes (`probe`); recovering a single shard without a plan (`recover`).

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::LocalBoxFuture;
use kv_node_base::config::Config;
use kv_node_base::identity::starts;
use kv_node_catalog::{CatalogView, store};
use kv_proto::ids::{NodeId, SYSTEM_SHARD, ShardId};
use kv_proto::words::nodes;
use kv_raft::recovery::force_sole_voter;
use kv_raft::recovery::survey::{SurveyedReplica, survey};

use super::plan::Plan;
use super::probe::{self, Findings};
use super::report::Report;
use super::{StoppedNode, text};

/// How far the command goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Print this node's report.
    PrintReport,
    /// Print the plan.
    DryRun,
    /// Print the plan, and carry it out if the operator confirms.
    Ask,
    /// Print the plan and carry it out.
    Accepted,
}

/// The arguments of the command.
#[derive(Clone, Debug)]
pub struct Arguments {
    /// How far the command goes.
    pub mode: Mode,
    /// The nodes that never return.
    pub lost_nodes: BTreeSet<u64>,
    /// The report files of all survivors; none if this node is the only one.
    pub reports: Vec<PathBuf>,
}

/// Runs the command. The future is boxed here so that each calling binary does not compile it again.
pub fn run<'a>(config: &'a Config, arguments: &'a Arguments) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        // The owner of the directory may be unable to read these files.
        let reports = arguments.reports.iter().map(|file| read_report(file)).collect::<Result<Vec<_>>>()?;
        let node = StoppedNode::open(config).await?;
        let result = run_on(&node, arguments, reports).await;
        node.close().await;
        result
    })
}

fn read_report(file: &Path) -> Result<Report> {
    let content = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_slice(&content)
        .with_context(|| format!("{} is not the output of --print-report of this build", file.display()))
}

async fn run_on(node: &StoppedNode, arguments: &Arguments, mut reports: Vec<Report>) -> Result<()> {
    node.engines.data.set_level(node.view.feature_levels().0);
    let replicas = survey(&node.engines.log, &node.engines.data).await?;
    let view = newest_catalog(node);
    let current = Report::new(&node.identity, &view, &replicas);
    if arguments.mode == Mode::PrintReport {
        return Ok(writeln!(io::stdout(), "{}", serde_json::to_string(&current)?)?);
    }
    let own = take_own_report(&mut reports, current).map_err(refused)?;
    let plan = Plan::new(&own, &reports, &arguments.lost_nodes).map_err(refused)?;
    let warnings = ensure_stopped(node, &view, &plan).await.map_err(refused)?;
    writeln!(io::stdout(), "{}\n", text::plan(&plan))?;
    // The warnings follow the plan, which may fill many screens.
    for warning in warnings {
        let _ = writeln!(io::stderr(), "warning: {warning}");
    }
    if arguments.mode == Mode::DryRun {
        return Ok(writeln!(io::stdout(), "Dry run: no shard was changed.")?);
    }
    if plan.recoveries().next().is_none() {
        return Ok(writeln!(io::stdout(), "No surviving shard lacks a quorum, so none was changed. Start this node.")?);
    }
    if arguments.mode == Mode::Ask {
        confirm().map_err(refused)?;
    }
    let recovered = carry_out(node, &plan, replicas).await;
    let recovered = recovered.context("the recovery is not finished: fix the cause and run the same command again")?;
    // The recovery has succeeded even if stdout is closed.
    let _ = writeln!(io::stdout(), "{}", text::next_steps(&plan, own.node, recovered));
    Ok(())
}

fn refused(why: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("{why}; no shard was changed")
}

/// Returns the cached catalog, or that of the local replica of shard 1 if it is newer.
fn newest_catalog(node: &StoppedNode) -> Arc<CatalogView> {
    let records = node.engines.data.view(SYSTEM_SHARD).ok().and_then(|view| store::load(&view).ok());
    let newer = records.filter(|records| records.cluster.is_some() && records.version > node.view.version());
    let newer = newer.and_then(|records| CatalogView::new(records.into_catalog()).ok());
    newer.map_or_else(|| Arc::clone(&node.view), Arc::new)
}

/// Returns this node's report as the other survivors know it, and removes it from `reports`.
fn take_own_report(reports: &mut Vec<Report>, current: Report) -> Result<Report> {
    if reports.is_empty() {
        return Ok(current);
    }
    let node = current.node;
    let own = reports.iter().position(|report| report.node == node && report.cluster_id == current.cluster_id);
    let own = reports.remove(own.with_context(|| format!("--reports lacks the report of this node, node {node}"))?);
    ensure!(
        own.still_describes(&current),
        "node {node} has run since its report: stop all survivors, and print all their reports again"
    );
    Ok(own)
}

/// Fails if a lost node or another survivor responds with its old data directory. Returns a warning for each node that
/// could not be checked.
async fn ensure_stopped(own: &StoppedNode, view: &CatalogView, plan: &Plan<'_>) -> Result<Vec<String>> {
    let others = plan.lost_nodes.iter().chain(plan.survivors.keys()).filter(|id| **id != own.identity.node().0);
    let Findings { running, warnings } = probe::check(own, view, others.copied().collect()).await;
    let (lost, survivors): (Vec<u64>, Vec<u64>) = running.into_iter().partition(|id| plan.lost_nodes.contains(id));
    ensure!(
        lost.is_empty(),
        "--lost-nodes names {}, which responded just now: start this node, and run `kvctl doctor`",
        nodes(&lost)
    );
    ensure!(
        survivors.is_empty(),
        "{} responded just now, so the reports may be stale: stop all survivors, and print their reports again",
        nodes(&survivors)
    );
    Ok(warnings)
}

fn confirm() -> Result<()> {
    ensure!(io::stdin().is_terminal(), "cannot ask without a terminal: pass --accept-data-loss to carry out this plan");
    write!(io::stderr(), "This cannot be undone, so copy the data directory first. Type \"yes\" to recover: ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(answer.trim().eq_ignore_ascii_case("yes"), "cancelled");
    Ok(())
}

/// Makes this node's chosen replicas sole voters, and returns their number.
async fn carry_out(node: &StoppedNode, plan: &Plan<'_>, mut replicas: Vec<SurveyedReplica>) -> Result<usize> {
    let own = node.identity.node();
    let lost: Vec<NodeId> = plan.lost_nodes.iter().copied().map(NodeId).collect();
    let survivors: Vec<NodeId> = plan.survivors.keys().copied().map(NodeId).collect();
    starts::give_up(&node.directory.starts_file(), &lost, &survivors)?;
    let chosen = plan.recoveries().filter(|(_, holder, _)| *holder == own.0);
    let chosen: BTreeSet<ShardId> = chosen.map(|(shard, ..)| ShardId(shard)).collect();
    loop {
        replicas.retain(|replica| chosen.contains(&replica.record.shard));
        if replicas.iter().all(SurveyedReplica::is_sole_voter) {
            return Ok(replicas.len());
        }
        for replica in replicas.iter().filter(|replica| !replica.is_sole_voter()) {
            force_sole_voter(&node.engines.log, &node.engines.data, own, replica.record.shard).await?;
        }
        // Their whole logs are committed now. A split among these entries creates a child with the old voters.
        replicas = survey(&node.engines.log, &node.engines.data).await?;
    }
}
