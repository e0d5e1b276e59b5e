//! Remembers which hash slots a node's slot maps have assigned to which node, and until when. Does no I/O.
//!
//! Invariant: an assignment counts as current until a map without it is recorded, so a late update errs towards more
//! slots.
//!
//! Not here: computing slot maps, and combining the histories of all nodes (`slot_maps`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

/// How long a replaced slot map is remembered.
pub(super) const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A range of slots that a slot map assigns to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Assignment {
    pub(super) node: u64,
    pub(super) first: u16,
    pub(super) last: u16,
}

#[derive(Default)]
pub(super) struct SlotHistory {
    current: BTreeSet<Assignment>,
    /// The assignments of earlier maps, and when each was last replaced.
    replaced: BTreeMap<Assignment, Instant>,
    /// The maps before this time are unknown, because the node has restarted.
    restarted: Option<Instant>,
}

impl SlotHistory {
    /// Creates the history of a node whose previous process may have given slot maps to clients.
    pub(super) fn after_restart(now: Instant) -> Self {
        Self { restarted: Some(now), ..Self::default() }
    }

    /// Returns whether a client may have a slot map from this node.
    pub(super) fn is_in_use(&self) -> bool {
        self.restarted.is_some() || !self.current.is_empty()
    }

    /// Replaces the current map.
    pub(super) fn record(&mut self, map: BTreeSet<Assignment>, now: Instant) {
        self.replaced.retain(|_, replaced| now.duration_since(*replaced) <= RETENTION);
        self.replaced.extend(self.current.difference(&map).map(|assignment| (*assignment, now)));
        self.current = map;
    }

    /// Returns the slots that were assigned to a node within `age_max`, in any order, or `None` if they are unknown.
    pub(super) fn slots_of(&self, node: u64, age_max: Duration, now: Instant) -> Option<Vec<RangeInclusive<u16>>> {
        let is_recent = |time: Instant| now.duration_since(time) <= age_max;
        if self.restarted.is_some_and(is_recent) {
            return None;
        }
        let replaced = self.replaced.iter().filter(|(_, time)| is_recent(**time)).map(|(assignment, _)| assignment);
        let assigned = self.current.iter().chain(replaced).filter(|assignment| assignment.node == node);
        Some(assigned.map(|assignment| assignment.first..=assignment.last).collect())
    }
}
