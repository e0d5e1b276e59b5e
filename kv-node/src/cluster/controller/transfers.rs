//! How long ago a leader moved last, which makes measurements say something else than what is now. Pure.
//!
//! Not here: what is measured (observed).

use std::collections::BTreeMap;
use std::time::Duration;

use super::observed::Group;

/// After a transfer the costs of a shard are those of its old leader for as long.
const SETTLING: Duration = Duration::from_secs(30);

/// Where leaders were, as one controller saw it.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfers {
    leaders: BTreeMap<u64, u64>,
    quiet: Duration,
}

impl Transfers {
    /// Adds the time since the last look; tells whether no leader has moved for long enough since.
    pub(super) fn note(&mut self, groups: &BTreeMap<u64, Group>, passed: Duration) -> bool {
        let has_moved = |(shard, group): (&u64, &Group)| {
            self.leaders.get(shard).is_some_and(|leader_node| *leader_node != group.leader_node)
        };
        let quiet = if groups.iter().any(has_moved) { Duration::ZERO } else { self.quiet + passed };
        // While a shard elects nobody knows yet whether it moves.
        self.leaders.extend(groups.iter().map(|(shard, group)| (*shard, group.leader_node)));
        self.quiet = quiet;
        quiet >= SETTLING
    }
}
