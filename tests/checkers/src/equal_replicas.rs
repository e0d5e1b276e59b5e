//! Checks replica consistency (Raft's State Machine Safety): replicas of a shard that have applied the same log index
//! must have the same content checksum.
//!
//! Invariants: a checksum without a counterpart from another node proves nothing and is not counted.
//!
//! Not here: computing a checksum (the state machine does that at a given log index).

use std::collections::BTreeMap;

use crate::history::{History, Replica};
use crate::violation::Violation;

const PROPERTY: &str = "equal_replicas";

/// Compares the checksums. Returns the number of replica pairs compared, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let mut by_index: BTreeMap<(u64, u64), Vec<&Replica>> = BTreeMap::new();
    for replica in &history.replicas {
        by_index.entry((replica.shard, replica.index)).or_default().push(replica);
    }
    let mut compared = 0;
    let mut violations = vec![];
    for ((shard, index), replicas) in by_index {
        let Some((first, others)) = replicas.split_first() else { continue };
        compared += others.iter().filter(|other| other.node != first.node).count();
        let differing = others.iter().find(|other| other.checksum != first.checksum);
        violations.extend(differing.map(|other| {
            let message = format!(
                "shard {shard} at index {index}: node {} has {}, node {} has {}",
                first.node, first.checksum, other.node, other.checksum
            );
            Violation::new(PROPERTY, message)
        }));
    }
    (compared, violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, shard: u64, index: u64, checksum: &str) -> Replica {
        Replica { at: 1, node, shard, index, checksum: checksum.into() }
    }

    fn judged(replicas: Vec<Replica>) -> (usize, usize) {
        let (compared, violations) = check(&History { replicas, ..History::default() });
        (compared, violations.len())
    }

    #[test]
    fn equal_replicas_pass_and_are_counted() {
        assert_eq!(judged(vec![replica(1, 1, 5, "a"), replica(2, 1, 5, "a"), replica(3, 1, 5, "a")]), (2, 0));
    }

    #[test]
    fn a_replica_that_differs_is_caught() {
        assert_eq!(judged(vec![replica(1, 1, 5, "a"), replica(2, 1, 5, "a"), replica(3, 1, 5, "b")]), (2, 1));
    }

    #[test]
    fn a_replica_that_changes_without_an_entry_is_caught() {
        assert_eq!(judged(vec![replica(1, 1, 5, "a"), replica(1, 1, 5, "b")]), (0, 1));
    }

    #[test]
    fn other_shards_and_other_indexes_are_not_compared() {
        assert_eq!(judged(vec![replica(1, 1, 5, "a"), replica(2, 2, 5, "b"), replica(2, 1, 6, "c")]), (0, 0));
    }
}
