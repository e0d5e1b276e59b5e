//! `kvctl compact`: makes nodes reclaim their garbage now, and follows their progress.
//!
//! Invariants: the exit code is 0 only if every selected node has finished, or with `--no-wait` has started.
//!
//! Not here: deciding how a node's compaction ended (`tracker`); showing the disk usage (`disk`).

mod tracker;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use kv_proto::levels::DISK_USAGE;
use kv_proto::limits::disk_critical_level;
use kv_proto::pb::admin::v1::{CompactRequest, GetCompactionRequest, GetCompactionResponse, GetDiskUsageRequest};
use kv_view::disk::NodeDiskView;
use kv_view::human;
use serde_json::{Value, json};

use self::tracker::{CompactionState, Tracker};
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::progress::Progress;
use crate::io::style::Tone;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between progress lines if there is no terminal for a progress bar.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// The size of each data directory, by node.
type UsedBytes = BTreeMap<u64, u64>;

/// Arguments of `compact`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CompactArgs {
    /// Compact only these nodes [default: all]
    #[arg(long = "node", value_name = "ID", value_delimiter = ',')]
    nodes: Vec<u64>,
    /// Return as soon as the nodes have started
    #[arg(long)]
    no_wait: bool,
}

impl Context {
    /// Runs `compact`.
    pub(crate) async fn compact(&self, args: &CompactArgs) -> Result<Exit, Failure> {
        let before = self.used_bytes(&args.nodes).await?;
        let request = CompactRequest { node_ids: args.nodes.clone(), only_own: false };
        let started = self.write("compact", self.admin().compact(request)).await;
        let started = started.map_err(|failure| failure.needing_level("manual compactions", DISK_USAGE))?;
        let mut nodes: Vec<Tracker> = started.nodes.into_iter().map(Tracker::started).collect();
        nodes.extend(started.missing.iter().map(Tracker::missing));
        nodes.sort_by_key(Tracker::node);
        let mut after = UsedBytes::new();
        if !args.no_wait {
            self.if_stopped(Failure::interrupted("stopped waiting; the nodes continue to compact"));
            self.follow_compactions(&mut nodes).await?;
            after = self.used_bytes(&args.nodes).await.unwrap_or_default();
        }
        self.output.show(document(&nodes, &before, &after), |style| table(&nodes, &before, &after).render(style))?;
        self.warn_of_unapplied_deletions(&args.nodes).await;
        Ok(if nodes.iter().any(|node| node.state.is_failure()) { Exit::Problems } else { Exit::Ok })
    }

    /// Names those of the chosen nodes, or of all, that are too full to follow a leader which has space.
    pub(crate) async fn warn_of_unapplied_deletions(&self, chosen: &[u64]) {
        let nodes = self.nodes().await.unwrap_or_default();
        let statuses = nodes.iter().filter_map(|listing| listing.status.as_ref());
        for status in statuses.filter(|status| chosen.is_empty() || chosen.contains(&status.node_id)) {
            if nodes.len() > 1 && status.disk_free_bytes < disk_critical_level(status.disk_free_min_bytes) {
                self.output.warn(&format!(
                    "node {} has less than half of disk_free_min, so it may not have applied recent deletions and releases: \
                     free other files, or lower disk_free_min below {} with `kvctl settings set`",
                    status.node_id,
                    human::size(status.disk_free_bytes)
                ));
            }
        }
    }

    /// Measures the nodes that respond. A refusal gives no sizes, because a user may compact without seeing them.
    async fn used_bytes(&self, nodes: &[u64]) -> Result<UsedBytes, Failure> {
        let usage =
            self.admin().get_disk_usage(GetDiskUsageRequest { node_ids: nodes.to_vec(), only_own: false }).await;
        match usage.map_err(|error| error.read("compact")) {
            Ok(usage) => Ok(usage.nodes.iter().map(|node| (node.node_id, NodeDiskView::of(node).used_bytes)).collect()),
            Err(failure) if failure.exit == Exit::Unavailable => Err(failure),
            Err(_) => Ok(UsedBytes::new()),
        }
    }

    /// Polls until no node's compaction is running.
    async fn follow_compactions(&self, nodes: &mut [Tracker]) -> Result<(), Failure> {
        let progress = Progress::share(&self.output, 100);
        let began = Instant::now();
        let mut noted = began;
        let mut pending_max = 0_u64;
        loop {
            let running = nodes.iter().filter(|node| node.state == CompactionState::Running);
            let node_ids: Vec<u64> = running.clone().map(Tracker::node).collect();
            if node_ids.is_empty() {
                return Ok(());
            }
            let pending: u64 = running.map(|node| node.pending_bytes).sum();
            let rewritten: u64 = nodes.iter().map(|node| node.rewritten_bytes).sum();
            let message = format!(
                "compacting {}: {} rewritten, {} left to free",
                human::nodes(&node_ids),
                human::size(rewritten),
                human::size(pending)
            );
            if noted.elapsed() >= NOTE_INTERVAL && !std::io::stderr().is_terminal() {
                self.output.note(&message);
                noted = Instant::now();
            }
            pending_max = pending_max.max(pending);
            progress.set((pending_max - pending) * 100 / pending_max.max(1), message);
            tokio::time::sleep(POLL_INTERVAL).await;
            let polled = self.admin().get_compaction(GetCompactionRequest { node_ids, only_own: false }).await;
            let polled = match polled.map_err(|error| error.read("follow the compaction")) {
                Ok(polled) => polled,
                // The only endpoint may be restarting.
                Err(failure) if failure.exit == Exit::Unavailable => GetCompactionResponse::default(),
                Err(failure) => return Err(failure),
            };
            for node in &mut *nodes {
                let status = polled.nodes.iter().find(|status| status.node_id == node.node());
                node.observe(status, began.elapsed());
            }
        }
    }
}

fn document(nodes: &[Tracker], before: &UsedBytes, after: &UsedBytes) -> Value {
    let describe = |node: &Tracker| {
        json!({
            "node": node.node(),
            "state": node.state.name(),
            "used_bytes_before": before.get(&node.node()),
            "used_bytes_after": after.get(&node.node()),
            "rewritten_bytes": node.rewritten_bytes,
            "problem": node.problem,
        })
    };
    json!({ "nodes": nodes.iter().map(describe).collect::<Vec<_>>() })
}

fn table(nodes: &[Tracker], before: &UsedBytes, after: &UsedBytes) -> Grid {
    let size = |bytes: Option<u64>| Text::from(bytes.map_or_else(|| human::NOTHING.to_owned(), human::size));
    let mut grid = Grid::new(&[">NODE", "STATE", ">BEFORE", ">AFTER=-", ">FREED=-", "_PROBLEM="]);
    for node in nodes {
        let before = before.get(&node.node()).copied();
        let after = after.get(&node.node()).copied();
        grid.row(vec![
            node.node().into(),
            toned(node.state.name(), if node.state.is_failure() { Tone::Bad } else { Tone::Good }),
            size(before),
            size(after),
            size(before.zip(after).map(|(before, after)| before.saturating_sub(after))),
            Text::from(&node.problem),
        ]);
    }
    grid
}
