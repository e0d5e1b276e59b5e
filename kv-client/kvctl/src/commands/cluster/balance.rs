//! `kvctl balance`: shows each node's load and the balancer's next steps, and pauses or resumes automatic balancing.
//!
//! Not here: the load of individual shards (`shard_top`).

use clap::Subcommand;
use kv_proto::pb::admin::v1::{BalanceStep, GetBalanceRequest, GetBalanceResponse, NodeLoad, SetBalanceRequest};
use kv_view::human;
use kv_view::loads::{BalanceView, remaining_work};
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::layout;
use crate::io::output::{Grid, Text};
use crate::io::style::Style;

/// Subcommands of `balance`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum BalanceCommand {
    /// Show each node's load and the planned balancing steps
    Plan,
    /// Pause automatic moves and splits for balance; replicas on lost and drained nodes are still replaced
    Pause,
    /// Resume automatic balancing
    Resume,
}

impl Context {
    /// Runs `balance`.
    pub(crate) async fn balance(&self, command: BalanceCommand) -> Result<Exit, Failure> {
        let (paused, doing, done) = match command {
            BalanceCommand::Plan => {
                let found = self.admin().get_balance(GetBalanceRequest {}).await;
                let found = found.map_err(|error| error.read("get the balance plan"))?;
                self.output.show(json!(BalanceView::of(&found)), |style| plan(&found, style))?;
                return Ok(Exit::Ok);
            }
            BalanceCommand::Pause => (true, "pause balancing", "balancing is paused; kvctl balance resume restarts it"),
            BalanceCommand::Resume => {
                (false, "resume balancing", "balancing is resumed; kvctl balance plan shows the next steps")
            }
        };
        let set = self.write(doing, self.admin().set_balance(SetBalanceRequest { paused })).await?;
        self.output.show(json!({ "paused": set.paused }), |_| done.to_owned())?;
        Ok(Exit::Ok)
    }
}

fn plan(found: &GetBalanceResponse, style: Style) -> String {
    let wrapped = |text: &str| layout::wrap(text, style.width, 0).join("\n");
    let mut parts = vec![nodes(&found.nodes).render(style)];
    for imbalance in &found.imbalances {
        parts.push(wrapped(&format!("Cannot be corrected: {}. Reason: {}.", imbalance.description, imbalance.reason)));
    }
    parts.extend(found.progress.as_ref().map(|progress| wrapped(&format!("Remaining: {}.", remaining_work(progress)))));
    parts.push(wrapped(&summary(found)));
    if !found.steps.is_empty() {
        parts.push(steps(&found.steps).render(style));
    }
    parts.join("\n\n")
}

/// Summarizes the balancer's state in a sentence.
fn summary(found: &GetBalanceResponse) -> String {
    let any = !found.steps.is_empty();
    if found.paused {
        let otherwise = if any { " Pending steps:" } else { "" };
        return format!("Balancing is paused until `kvctl balance resume`.{otherwise}");
    }
    match (found.waiting.trim_end_matches('.'), any) {
        // A running action would be the reason for waiting.
        ("", false) if found.progress.is_some() => {
            "None of the remaining moves can start now. If that lasts, run `kvctl doctor`.".to_owned()
        }
        ("", false) if !found.imbalances.is_empty() => "No move or split would improve the balance.".to_owned(),
        ("", false) => "The load is balanced: there is nothing to do.".to_owned(),
        ("", true) => "Next steps:".to_owned(),
        (why, false) => format!("Balancing is waiting: {why}."),
        (why, true) => format!("Balancing is waiting: {why}. Next steps:"),
    }
}

fn nodes(loads: &[NodeLoad]) -> Grid {
    let mut grid = Grid::new(&[">NODE", ">USE", ">CORES", ">DISK", ">REPLICAS", ">LEADERS"]);
    for load in loads {
        let used = human::size(load.disk_used_bytes);
        let total = human::size(load.disk_total_bytes);
        grid.row(vec![
            load.node_id.into(),
            human::percent(load.r#use).into(),
            format!("{:.1} of {}", load.cores_used, load.cores).into(),
            format!("{used} of {total}").into(),
            load.replicas.into(),
            load.leaders.into(),
        ]);
    }
    grid
}

fn steps(steps: &[BalanceStep]) -> Grid {
    let mut grid = Grid::new(&[">STEP", "CHANGE", "_REASON=-"]);
    for (number, step) in (1_u32..).zip(steps) {
        let why = if step.why.is_empty() { human::NOTHING } else { &step.why };
        grid.row(vec![number.into(), Text::from(&step.what), why.into()]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{BalanceProgress, Imbalance};

    use super::*;

    fn found() -> GetBalanceResponse {
        let load = |node_id, r#use, cores_used| NodeLoad {
            node_id,
            r#use,
            cores_used,
            cores: 4,
            disk_used_bytes: 12 << 30,
            disk_total_bytes: 100 << 30,
            replicas: 12,
            leaders: 6,
        };
        let step = BalanceStep {
            what: "hand the leadership of shard 4 from node 1 to node 2".into(),
            why: "node 1 uses 82 % of what it can take, node 2 21 %".into(),
        };
        GetBalanceResponse {
            nodes: vec![load(1, 0.82, 3.28), load(2, 0.21, 0.84)],
            steps: vec![step],
            ..GetBalanceResponse::default()
        }
    }

    #[test]
    fn the_plan_compares_the_nodes_and_gives_each_step_its_reason() {
        let expected = "\
NODE   USE     CORES                   DISK  REPLICAS  LEADERS
   1  82 %  3.3 of 4  12.0 GiB of 100.0 GiB        12        6
   2  21 %  0.8 of 4  12.0 GiB of 100.0 GiB        12        6

Next steps:

STEP  CHANGE
   1  hand the leadership of shard 4 from node 1 to node 2
    reason: node 1 uses 82 % of what it can take, node 2 21 %";
        assert_eq!(plan(&found(), Style { width: Some(80), colour: false }), expected);
    }

    #[test]
    fn a_cluster_with_remaining_work_or_a_lasting_imbalance_is_not_called_balanced() {
        let shown = |found: GetBalanceResponse| plan(&found, Style { width: Some(200), colour: false });
        let progress =
            Some(BalanceProgress { replica_moves: 4, running_moves: 4, bytes: 1 << 30, ..Default::default() });
        let moving = shown(GetBalanceResponse { progress, ..Default::default() });
        assert!(moving.contains("Remaining: 4 replica moves (4 running, 1.0 GiB to copy), with an"), "{moving}");
        let imbalance =
            Imbalance { description: "node 1 is busy".into(), reason: "a hot key".into(), ..Default::default() };
        let uneven = shown(GetBalanceResponse { imbalances: vec![imbalance], ..Default::default() });
        assert!(uneven.contains("Cannot be corrected: node 1 is busy. Reason: a hot key."), "{uneven}");
        assert!(!moving.contains("is balanced") && !uneven.contains("is balanced"));
        let progress = Some(BalanceProgress { replica_moves: 4, ..Default::default() });
        let blocked = shown(GetBalanceResponse { progress, ..Default::default() });
        assert!(blocked.contains("None of the remaining moves can start now"), "{blocked}");
    }

    #[test]
    fn an_empty_plan_states_the_reason() {
        let said = |paused, waiting: &str, has_steps: bool| {
            let steps = if has_steps { found().steps } else { Vec::new() };
            summary(&GetBalanceResponse { paused, waiting: waiting.into(), steps, ..found() })
        };
        assert_eq!(said(false, "", false), "The load is balanced: there is nothing to do.");
        assert_eq!(said(false, "shard 4 was moved 2m ago", false), "Balancing is waiting: shard 4 was moved 2m ago.");
        assert!(said(false, "shard 4 was moved 2m ago", true).ends_with("ago. Next steps:"));
        assert_eq!(said(true, "", false), "Balancing is paused until `kvctl balance resume`.");
        assert!(said(true, "", true).ends_with("Pending steps:"));
    }
}
