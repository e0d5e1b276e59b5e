//! Tracks the time since any shard's leader moved. Load averages are stale after a move, so the balancer waits. No I/O.
//!
//! Not here: the load measurements (`observed`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::observed::Group;

/// How long after a transfer a shard's measured load still reflects its old leader.
const SETTLING_TIME: Duration = Duration::from_secs(30);

/// The last observed leader of each shard, and the time since one changed.
#[derive(Clone, Debug, Default)]
pub struct Transfers {
    leaders: BTreeMap<u64, u64>,
    quiet: Duration,
}

impl Transfers {
    /// Adds the time since the last poll. Returns whether no leader has moved for [`SETTLING_TIME`].
    pub fn note(&mut self, groups: &BTreeMap<u64, Group>, passed: Duration) -> bool {
        let has_moved = |(shard, group): (&u64, &Group)| {
            self.leaders.get(shard).is_some_and(|leader_node| *leader_node != group.leader_node)
        };
        let quiet = if groups.iter().any(has_moved) { Duration::ZERO } else { self.quiet + passed };
        // A shard in an election keeps its entry, since the same node may win.
        self.leaders.extend(groups.iter().map(|(shard, group)| (*shard, group.leader_node)));
        self.quiet = quiet;
        quiet >= SETTLING_TIME
    }
}
