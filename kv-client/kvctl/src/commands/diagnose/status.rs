//! `kvctl status`: prints a summary of the cluster or, with `--cost`, the memory and CPU usage per node and replica.
//!
//! Invariants: usage per replica is that of the node's whole process divided by its replica count, so it is an
//! overestimate.
//!
//! Not here: diagnosing problems (`doctor`).

use std::fmt::Write as _;
use std::time::Duration;

use kv_proto::pb::admin::v1::{ActionState, NodeListing, NodeState};
use kv_view::assessment::Assessment;
use kv_view::gather::Sample;
use kv_view::human;
use kv_view::nodes::leaders;
use kv_view::shards::data_bytes;
use serde_json::{Value, json};

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::progress::Progress;
use crate::io::style::{Style, Tone};

/// Arguments of `status`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Show only memory and CPU usage per node and replica
    #[arg(long)]
    cost: bool,
    /// Measure CPU time over this interval instead of since each node's start
    #[arg(long, value_name = "DURATION", requires = "cost", value_parser = duration::parse)]
    interval: Option<Duration>,
}

/// The resource usage of a node's process.
#[derive(Clone, Debug, PartialEq)]
struct ResourceUsage {
    node: u64,
    replicas: usize,
    hibernated: usize,
    leaders: usize,
    resident_bytes: u64,
    /// CPU time used during `seconds`.
    processor_seconds: f64,
    seconds: f64,
}

impl ResourceUsage {
    fn of(listing: &NodeListing) -> Option<Self> {
        let status = listing.status.as_ref()?;
        Some(Self {
            node: id(listing),
            replicas: status.replicas.len(),
            hibernated: status.replicas.iter().filter(|replica| replica.hibernated).count(),
            leaders: leaders(&status.replicas),
            resident_bytes: status.resident_bytes,
            processor_seconds: status.processor_seconds,
            seconds: Duration::from_secs(status.uptime_seconds.max(1)).as_secs_f64(),
        })
    }

    /// Returns the usage since an earlier sample, or `None` if the process restarted in between.
    fn since(&self, earlier: &Self, seconds: f64) -> Option<Self> {
        let processor_seconds = self.processor_seconds - earlier.processor_seconds;
        (processor_seconds >= 0.0).then(|| Self { processor_seconds, seconds, ..self.clone() })
    }

    fn sum(costs: &[Self]) -> Self {
        let processor_seconds: f64 = costs.iter().map(|cost| cost.processor_seconds).sum();
        let cores: f64 = costs.iter().map(|cost| cost.processor_seconds / cost.seconds).sum();
        // Uptimes differ, so choose the period for which the total load equals the sum of the nodes' loads.
        let seconds = if cores > 0.0 { processor_seconds / cores } else { 0.0 };
        Self {
            node: 0,
            replicas: costs.iter().map(|cost| cost.replicas).sum(),
            hibernated: costs.iter().map(|cost| cost.hibernated).sum(),
            leaders: costs.iter().map(|cost| cost.leaders).sum(),
            resident_bytes: costs.iter().map(|cost| cost.resident_bytes).sum(),
            processor_seconds,
            seconds,
        }
    }

    fn memory_per_replica(&self) -> Option<u64> {
        self.resident_bytes.checked_div(self.replicas as u64)
    }

    /// Returns the CPU load in percent of one core.
    fn load(&self) -> f64 {
        if self.seconds > 0.0 { 100.0 * self.processor_seconds / self.seconds } else { 0.0 }
    }

    /// Returns each replica's CPU time in microseconds per second.
    #[allow(clippy::cast_precision_loss)]
    fn micros_per_replica(&self) -> Option<f64> {
        (self.replicas > 0 && self.seconds > 0.0)
            .then(|| 1e6 * self.processor_seconds / self.seconds / self.replicas as f64)
    }

    fn to_json(&self) -> Value {
        json!({
            "node": self.node,
            "replicas": self.replicas,
            "hibernated_replicas": self.hibernated,
            "leaders": self.leaders,
            "resident_bytes": self.resident_bytes,
            "resident_bytes_per_replica": self.memory_per_replica(),
            "processor_seconds": self.processor_seconds,
            "over_seconds": self.seconds,
            "processor_percent": self.load(),
            "processor_micros_per_second_per_replica": self.micros_per_replica(),
        })
    }
}

impl Context {
    /// Runs `status`.
    pub(crate) async fn status(&self, args: &StatusArgs) -> Result<Exit, Failure> {
        if args.cost { self.status_cost(args.interval).await } else { self.status_summary().await }
    }

    async fn status_cost(&self, interval: Option<Duration>) -> Result<Exit, Failure> {
        let mut costs: Vec<ResourceUsage> = self.nodes().await?.iter().filter_map(ResourceUsage::of).collect();
        if let Some(interval) = interval {
            let began = tokio::time::Instant::now();
            self.sleep_with_progress(interval).await;
            let later: Vec<ResourceUsage> = self.nodes().await?.iter().filter_map(ResourceUsage::of).collect();
            let seconds = began.elapsed().as_secs_f64();
            let used =
                |cost: &ResourceUsage| cost.since(costs.iter().find(|earlier| earlier.node == cost.node)?, seconds);
            costs = later.iter().filter_map(used).collect();
        }
        if costs.is_empty() {
            return Err(Failure::unavailable("no node reported its resource usage")
                .advise("kvctl node list shows which nodes are reachable"));
        }
        let all = ResourceUsage::sum(&costs);
        let json = json!({
            "interval_seconds": interval.map(|_| all.seconds),
            "nodes": costs.iter().map(ResourceUsage::to_json).collect::<Vec<_>>(),
            "all": all.to_json(),
        });
        self.output.show(json, |style| {
            let over = match interval {
                Some(_) => format!("over {}", human::seconds(all.seconds)),
                None => "since each node's start; --interval 10s measures the current load".to_owned(),
            };
            let footer = format!("CPU time {over}.\nPer replica: a node's whole process divided by its replicas.");
            format!("{}\n\n{}", cost_table(&costs, &all).render(style), style.paint(&footer, Tone::Dim))
        })?;
        Ok(Exit::Ok)
    }

    async fn sleep_with_progress(&self, interval: Duration) {
        let progress = Progress::share(&self.output, u64::try_from(interval.as_millis()).unwrap_or(u64::MAX));
        let began = tokio::time::Instant::now();
        while began.elapsed() < interval {
            progress.set(u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX), "measuring CPU time");
            tokio::time::sleep((interval - began.elapsed().min(interval)).min(Duration::from_millis(100))).await;
        }
    }

    async fn status_summary(&self) -> Result<Exit, Failure> {
        let sample = self.sample("", 0).await?;
        let assessment = sample.assess();
        let Sample { catalog, nodes, shards, .. } = sample;
        let members: Vec<NodeListing> = nodes
            .into_iter()
            .filter(|listing| listing.node.as_ref().is_some_and(|node| node.state() != NodeState::Removed))
            .collect();
        let costs: Vec<ResourceUsage> = members.iter().filter_map(ResourceUsage::of).collect();
        let all = ResourceUsage::sum(&costs);
        let summary = ClusterSummary {
            cluster_id: catalog.cluster_id,
            nodes: members.len(),
            unreachable: members.iter().filter(|listing| listing.status.is_none()).map(id).collect(),
            keyspaces: catalog.keyspaces.len(),
            shards: shards.len(),
            assessment,
            data_bytes: shards.iter().map(data_bytes).sum(),
            running_actions: catalog.actions.iter().filter(|action| action.state() == ActionState::Running).count(),
            memory_storage: members.iter().find_map(|listing| kv_view::nodes::memory_storage(listing.status.as_ref()?)),
        };
        let json = json!({
            "cluster_id": summary.cluster_id,
            "nodes": summary.nodes,
            "silent_nodes": summary.unreachable,
            "sick_nodes": summary.assessment.sick_nodes(),
            "keyspaces": summary.keyspaces,
            "shards": summary.shards,
            "leaderless_shards": summary.assessment.leaderless_shards,
            "no_quorum_shards": summary.assessment.no_quorum_shards,
            "read_only_shards": summary.assessment.read_only_shards,
            "empty_voter_shards": summary.assessment.empty_voter_shards,
            "joint_shards": summary.assessment.joint_shards,
            "data_bytes": summary.data_bytes,
            "in_memory": summary.memory_storage.is_some(),
            "running_actions": summary.running_actions,
            "cost": { "nodes": costs.iter().map(ResourceUsage::to_json).collect::<Vec<_>>(), "all": all.to_json() },
        });
        self.output.show(json, |style| format!("{}\n{}", summary.render(style), node_table(&costs).render(style)))?;
        Ok(Exit::Ok)
    }
}

struct ClusterSummary {
    cluster_id: String,
    nodes: usize,
    unreachable: Vec<u64>,
    keyspaces: usize,
    shards: usize,
    assessment: Assessment,
    data_bytes: u64,
    running_actions: usize,
    memory_storage: Option<String>,
}

impl ClusterSummary {
    fn render(&self, style: Style) -> String {
        let sick = self.assessment.sick_nodes();
        let nodes = match self.unreachable.as_slice() {
            [] if !sick.is_empty() => (format!("{}, all reachable; {} sick", self.nodes, sick.len()), Tone::Bad),
            [] => (format!("{}, all reachable", self.nodes), Tone::Good),
            unreachable => (format!("{}; unreachable: {}", self.nodes, human::nodes(unreachable)), Tone::Bad),
        };
        let mut shards = (format!("{}, all with a leader", self.shards), Tone::Good);
        let problems = [
            ("without a leader", &self.assessment.leaderless_shards),
            ("without a quorum", &self.assessment.no_quorum_shards),
            ("read-only for lack of disk space", &self.assessment.read_only_shards),
        ];
        let problems = problems.iter().filter(|(_, shards)| !shards.is_empty());
        let problems: Vec<String> =
            problems.map(|(what, shards)| format!("; {what}: {}", human::shards(shards))).collect();
        if !problems.is_empty() {
            shards = (format!("{}{}", self.shards, problems.concat()), Tone::Bad);
        }
        for (what, ids) in [
            ("with empty voters", &self.assessment.empty_voter_shards),
            ("changing voters", &self.assessment.joint_shards),
        ] {
            if !ids.is_empty() {
                let tone = if shards.1 == Tone::Bad { Tone::Bad } else { Tone::Warn };
                shards = (format!("{}; {what}: {}", shards.0, human::shards(ids)), tone);
            }
        }
        let data = match self.data_bytes {
            0 => "in memory so far, or too little to estimate".to_owned(),
            bytes => human::size_on_disk(bytes),
        };
        let facts = [
            ("Cluster", (self.cluster_id.clone(), Tone::Plain)),
            ("Nodes", nodes),
            ("Keyspaces", (self.keyspaces.to_string(), Tone::Plain)),
            ("Shards", shards),
            ("Data", (data, Tone::Plain)),
            ("Actions", (format!("{} running", self.running_actions), Tone::Plain)),
        ];
        let mut text = String::new();
        let storage = self.memory_storage.clone().map(|storage| ("Storage", (storage, Tone::Warn)));
        let sick = sick.into_iter().map(|sick| ("Problem", (sick.description, Tone::Bad)));
        for (name, (value, tone)) in facts.into_iter().chain(storage).chain(sick) {
            // Writing to a string cannot fail.
            let _ =
                writeln!(text, "{}  {}", style.paint(&format!("{name:<9}"), Tone::Strong), style.paint(&value, tone));
        }
        text
    }
}

/// Builds the brief node table of the summary.
fn node_table(costs: &[ResourceUsage]) -> Grid {
    let mut grid = Grid::new(&[">NODE", ">REPLICAS", ">ASLEEP", ">LEADERS", ">MEMORY"]);
    for cost in costs {
        let counts = [cost.replicas, cost.hibernated, cost.leaders].map(|count| Text::from(count.to_string()));
        let [replicas, hibernated, leaders] = counts;
        grid.row(vec![cost.node.into(), replicas, hibernated, leaders, human::size(cost.resident_bytes).into()]);
    }
    if costs.is_empty() {
        grid = Grid::new(&["NODES"]);
        grid.row(vec![toned("none reachable", Tone::Bad)]);
    }
    grid
}

fn cost_table(costs: &[ResourceUsage], all: &ResourceUsage) -> Grid {
    let mut grid = Grid::new(&[
        ">NODE",
        ">REPLICAS",
        ">ASLEEP",
        ">LEADERS",
        ">MEMORY",
        ">MEM/REPLICA",
        ">CPU TIME?",
        ">CPU",
        ">CPU/REPLICA",
    ]);
    for (name, cost) in costs.iter().map(|cost| (cost.node.to_string(), cost)).chain([("all".to_owned(), all)]) {
        let nothing = || human::NOTHING.to_owned();
        let row: [String; 9] = [
            name,
            cost.replicas.to_string(),
            cost.hibernated.to_string(),
            cost.leaders.to_string(),
            human::size(cost.resident_bytes),
            cost.memory_per_replica().map_or_else(nothing, human::size),
            human::seconds(cost.processor_seconds),
            format!("{:.1} %", cost.load()),
            cost.micros_per_replica().map_or_else(nothing, |micros| format!("{micros:.0} µs/s")),
        ];
        grid.row(row.into_iter().map(Text::from).collect());
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(node: u64, processor_seconds: f64) -> ResourceUsage {
        ResourceUsage {
            node,
            replicas: 100,
            hibernated: 90,
            leaders: 33,
            resident_bytes: 100 << 20,
            processor_seconds,
            seconds: 10.0,
        }
    }

    #[test]
    fn the_summary_distinguishes_shards_without_a_leader_from_those_without_a_quorum() {
        let mut summary = ClusterSummary {
            cluster_id: "c".into(),
            nodes: 3,
            unreachable: vec![3],
            keyspaces: 2,
            shards: 7,
            assessment: Assessment { no_quorum_shards: vec![2, 3], ..Assessment::default() },
            data_bytes: 0,
            running_actions: 0,
            memory_storage: None,
        };
        let text = summary.render(Style::default());
        assert!(text.contains("Shards     7; without a quorum: shards 2 and 3\n"), "{text}");
        assert!(text.contains("Nodes      3; unreachable: node 3\n"), "{text}");
        summary.assessment.leaderless_shards = vec![5];
        let text = summary.render(Style::default());
        assert!(text.contains("Shards     7; without a leader: shard 5; without a quorum: shards 2 and 3\n"), "{text}");
        summary.assessment = Assessment::default();
        assert!(summary.render(Style::default()).contains("Shards     7, all with a leader\n"));
    }

    #[test]
    fn a_replica_costs_its_share_of_the_process() {
        let later = cost(1, 20.5);
        let used = later.since(&cost(1, 20.0), 10.0).unwrap();
        assert_eq!(used.memory_per_replica(), Some(1 << 20));
        assert!((used.micros_per_replica().unwrap() - 500.0).abs() < 1e-6);
        assert!((used.load() - 5.0).abs() < 1e-9);
    }

    #[test]
    fn a_node_that_was_restarted_in_between_has_no_figure() {
        assert_eq!(cost(1, 0.5).since(&cost(1, 20.0), 10.0), None);
    }

    #[test]
    fn a_node_without_replicas_has_no_cost_per_replica() {
        let empty = ResourceUsage { replicas: 0, ..cost(1, 1.0) };
        assert_eq!((empty.memory_per_replica(), empty.micros_per_replica()), (None, None));
    }

    #[test]
    fn the_table_ends_with_the_whole_cluster() {
        let costs = [cost(1, 0.5), cost(2, 0.3)];
        let expected = "\
NODE  REPLICAS  ASLEEP  LEADERS     MEMORY  MEM/REPLICA  CPU TIME    CPU  CPU/REPLICA
   1       100      90       33  100.0 MiB      1.0 MiB     500ms  5.0 %     500 µs/s
   2       100      90       33  100.0 MiB      1.0 MiB     300ms  3.0 %     300 µs/s
 all       200     180       66  200.0 MiB      1.0 MiB     800ms  8.0 %     400 µs/s";
        assert_eq!(cost_table(&costs, &ResourceUsage::sum(&costs)).render(Style::default()), expected);
        let narrow = cost_table(&costs, &ResourceUsage::sum(&costs)).render(Style { width: Some(80), colour: false });
        assert_eq!(narrow.lines().count(), 4, "{narrow}");
    }
}
