//! How long nodes have been silent, and which of them count as gone. Pure.
//!
//! What is counted is silence that a controller saw, by a clock that never jumps; the catalog keeps the sum, so the next
//! controller goes on from there. Time in which nobody looked does not count: after a night without power nobody is gone.
//!
//! Invariants: a node that anybody hears of is not silent, so a controller whose own links are cut counts nothing; what was
//! counted is forgotten only once the node has been heard of for a tenth of the limit, so one that comes back for moments
//! is gone in the end; a silent node costs the catalog a dozen writes at most.
//!
//! Not here: what becomes of the replicas (plan).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::pb::admin::v1::{Node, NodeSilence};

use crate::catalog::Records;
use crate::catalog::view::is_member;

/// More time than this between two looks was not watched: the controller itself may have stood still.
const UNWATCHED: Duration = Duration::from_secs(60);

/// Writes while a node is silent, until it counts as gone.
const WRITES: u32 = 10;

/// What one controller has counted.
#[derive(Clone, Debug, Default)]
pub struct Silences {
    max: Duration,
    /// None before the first look, which goes on from the catalog.
    counts: Option<BTreeMap<u64, Count>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    silent: Duration,
    /// Since it was heard of again.
    heard: Duration,
}

/// The nodes that are silent, or were lately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Silent {
    /// From when on a node is gone; zero: never.
    pub max: Duration,
    /// How long each has been silent.
    pub nodes: BTreeMap<u64, Duration>,
}

impl Silences {
    /// Of a controller that takes over; a node that is silent for `max` is gone, with zero none ever is.
    #[must_use]
    pub fn new(max: Duration) -> Self {
        Self { max, counts: None }
    }

    /// Changes from when on a node is gone; what was counted stays.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// Begins anew, from what the catalog says.
    pub fn forget(&mut self) {
        self.counts = None;
    }

    /// Adds the time since the last look.
    pub fn note(&mut self, records: &Records, heard: &BTreeSet<u64>, passed: Duration) -> Silent {
        let passed = if passed > UNWATCHED { Duration::ZERO } else { passed };
        let before = self.counts.take().unwrap_or_else(|| recorded(records));
        let mut counts = BTreeMap::new();
        for node in records.nodes.values().filter(|node| is_member(node)).map(|node| node.node_id) {
            let before = before.get(&node).copied();
            let count = if heard.contains(&node) {
                before.map(|count| Count { heard: count.heard + passed, ..count })
            } else {
                // One that was heard of at the last look may have fallen silent just now.
                let silent = before.map_or(Duration::ZERO, |count| count.silent + passed);
                Some(Count { silent, heard: Duration::ZERO })
            };
            counts.extend(count.filter(|count| count.heard < step(self.max)).map(|count| (node, count)));
        }
        let nodes = counts.iter().map(|(node, count)| (*node, count.silent)).collect();
        self.counts = Some(counts);
        Silent { max: self.max, nodes }
    }
}

/// What the controllers before this one counted.
fn recorded(records: &Records) -> BTreeMap<u64, Count> {
    let silent = records.nodes.values().filter_map(|node| Some((node.node_id, node.silence?.counted_ms)));
    let count = |counted_ms| Count { silent: Duration::from_millis(counted_ms), heard: Duration::ZERO };
    silent.map(|(node, counted_ms)| (node, count(counted_ms))).collect()
}

impl Silent {
    /// Whether the node has been silent for too long.
    #[must_use]
    pub fn is_gone(&self, node: u64) -> bool {
        !self.max.is_zero() && self.nodes.get(&node).is_some_and(|silent| *silent >= self.max)
    }

    /// Whether the node was silent for so long lately that it is given nothing new yet.
    #[must_use]
    pub fn is_doubtful(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|silent| *silent >= step(self.max))
    }

    /// What the catalog should say of the node's silence, if that is something else than it says now.
    #[must_use]
    pub fn record(&self, node: &Node, now_ms: u64) -> Option<Option<NodeSilence>> {
        let Some(silent) = self.nodes.get(&node.node_id) else { return node.silence.map(|_| None) };
        let (counted_ms, max_ms) = (millis(*silent), millis(self.max));
        let Some(before) = node.silence else {
            let since_ms = now_ms.saturating_sub(counted_ms);
            return (*silent >= step(self.max)).then_some(Some(NodeSilence { since_ms, counted_ms, max_ms }));
        };
        // Once the node is gone, or if that never happens, there is nothing left to count for.
        let counts = before.counted_ms < max_ms;
        let grew = counted_ms >= before.counted_ms.saturating_add(millis(step(self.max))) || counted_ms >= max_ms;
        let is_due = before.max_ms != max_ms || (counts && grew);
        is_due.then_some(Some(NodeSilence { counted_ms, max_ms, ..before }))
    }
}

/// Silence that is worth a write, and the time after which a node that came back is believed.
fn step(max: Duration) -> Duration {
    if max.is_zero() { Duration::from_secs(60) } else { max / WRITES }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
