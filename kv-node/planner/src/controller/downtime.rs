//! The controller's failure detector: measures how long nodes have been unreachable, and decides when one is dead. No
//! I/O.
//!
//! Only downtime that a controller observed counts, measured by a monotonic clock. The catalog stores the total for the
//! next controller. So no node is declared dead after a power outage of the whole cluster.
//!
//! Invariants:
//! - a node that any peer hears from is reachable, so a fault in the controller's own links adds no downtime;
//! - downtime is reset only after the node has been reachable for a tenth of the limit, so a flapping node is
//!   eventually declared dead;
//! - an outage costs at most a dozen catalog writes.
//!
//! Not here: replacing a dead node's replicas (`repair`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_node_catalog::Records;
use kv_node_catalog::view::is_member;
use kv_proto::pb::admin::v1::{Node, NodeSilence};

/// A longer gap between two polls is not counted: the controller itself may have been paused.
const POLL_GAP_MAX: Duration = Duration::from_secs(60);

/// How often a node's downtime is written to the catalog before the node is declared dead.
const WRITES_PER_OUTAGE: u32 = 10;

/// Accumulates the downtime of unreachable nodes.
#[derive(Clone, Debug, Default)]
pub struct DowntimeTracker {
    max: Duration,
    /// `None` before the first poll, which resumes from the totals in the catalog.
    counts: Option<BTreeMap<u64, NodeDowntime>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeDowntime {
    silent: Duration,
    /// Time since the node became reachable again.
    heard: Duration,
}

/// The downtime of the nodes that are or recently were unreachable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Downtimes {
    /// The downtime at which a node is declared dead; zero for never.
    pub max: Duration,
    /// Accumulated downtime by node.
    pub nodes: BTreeMap<u64, Duration>,
}

impl DowntimeTracker {
    /// Creates a tracker that declares a node dead after `max`, or never if `max` is zero.
    #[must_use]
    pub fn new(max: Duration) -> Self {
        Self { max, counts: None }
    }

    /// Changes the limit and keeps the accumulated downtime.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// Discards the totals in memory. The next poll reloads them from the catalog.
    pub fn forget(&mut self) {
        self.counts = None;
    }

    /// Adds the time since the last poll, and returns the totals.
    pub fn note(&mut self, records: &Records, heard: &BTreeSet<u64>, passed: Duration) -> Downtimes {
        let passed = if passed > POLL_GAP_MAX { Duration::ZERO } else { passed };
        let before = self.counts.take().unwrap_or_else(|| recorded(records));
        let mut counts = BTreeMap::new();
        for node in records.nodes.values().filter(|node| is_member(node)).map(|node| node.node_id) {
            let before = before.get(&node).copied();
            let count = if heard.contains(&node) {
                before.map(|count| NodeDowntime { heard: count.heard + passed, ..count })
            } else {
                // A node that was reachable at the last poll may have failed only just now.
                let silent = before.map_or(Duration::ZERO, |count| count.silent + passed);
                Some(NodeDowntime { silent, heard: Duration::ZERO })
            };
            counts.extend(count.filter(|count| count.heard < step(self.max)).map(|count| (node, count)));
        }
        let nodes = counts.iter().map(|(node, count)| (*node, count.silent)).collect();
        self.counts = Some(counts);
        Downtimes { max: self.max, nodes }
    }
}

/// Returns the totals that earlier controllers stored.
fn recorded(records: &Records) -> BTreeMap<u64, NodeDowntime> {
    let silent = records.nodes.values().filter_map(|node| Some((node.node_id, node.silence?.counted_ms)));
    let count = |counted_ms| NodeDowntime { silent: Duration::from_millis(counted_ms), heard: Duration::ZERO };
    silent.map(|(node, counted_ms)| (node, count(counted_ms))).collect()
}

impl Downtimes {
    /// Whether the node has been unreachable for long enough to be declared dead.
    #[must_use]
    pub fn is_gone(&self, node: u64) -> bool {
        !self.max.is_zero() && self.nodes.get(&node).is_some_and(|silent| *silent >= self.max)
    }

    /// Whether the node's recent downtime is too long to give it new replicas.
    #[must_use]
    pub fn is_suspect(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|silent| *silent >= step(self.max))
    }

    /// Returns the new value of the node's downtime record if the catalog needs an update.
    #[must_use]
    pub fn record(&self, node: &Node, now_ms: u64) -> Option<Option<NodeSilence>> {
        let Some(silent) = self.nodes.get(&node.node_id) else { return node.silence.map(|_| None) };
        let counted_ms = millis(*silent);
        let max_ms = millis(self.max);
        let Some(before) = node.silence else {
            let since_ms = now_ms.saturating_sub(counted_ms);
            return (*silent >= step(self.max)).then_some(Some(NodeSilence { since_ms, counted_ms, max_ms }));
        };
        // Further writes are useless once the node is dead, or if there is no limit.
        let counts = before.counted_ms < max_ms;
        let grew = counted_ms >= before.counted_ms.saturating_add(millis(step(self.max))) || counted_ms >= max_ms;
        let is_due = before.max_ms != max_ms || (counts && grew);
        is_due.then_some(Some(NodeSilence { counted_ms, max_ms, ..before }))
    }
}

/// Returns the downtime between two catalog writes, which is also how long a node must stay up to reset its total.
fn step(max: Duration) -> Duration {
    if max.is_zero() { Duration::from_secs(60) } else { max / WRITES_PER_OUTAGE }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
