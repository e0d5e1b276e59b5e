//! Remembers the outcome for each keyspace of the primary between the discovery rounds of `kvctl replicate run`.
//!
//! Invariants: a refused keyspace is tried again in every round, because an operator may have removed the cause. Its
//! refusal is reported again only if the cause has changed. A retry never takes over a keyspace that was refused for
//! its data.

use std::collections::{BTreeMap, BTreeSet};

/// A keyspace's name and id on the primary.
type SourceKeyspace = (String, u32);

/// The outcomes of earlier discovery rounds.
#[derive(Debug, Default)]
pub(super) struct Discovered {
    /// The keyspaces that need no further attempt: their replication has started, or they are encrypted.
    settled: BTreeSet<SourceKeyspace>,
    /// The cause of each keyspace's last refusal.
    refusals: BTreeMap<SourceKeyspace, String>,
    /// The keyspaces that wait until the standby's own keyspace of their name is deleted or linked by an operator.
    protected: BTreeSet<SourceKeyspace>,
}

impl Discovered {
    /// Returns whether no keyspace has been settled or refused yet.
    pub(super) fn is_empty(&self) -> bool {
        self.settled.is_empty() && self.refusals.is_empty()
    }

    pub(super) fn is_settled(&self, keyspace: &SourceKeyspace) -> bool {
        self.settled.contains(keyspace)
    }

    pub(super) fn is_protected(&self, keyspace: &SourceKeyspace) -> bool {
        self.protected.contains(keyspace)
    }

    pub(super) fn protect(&mut self, keyspace: SourceKeyspace) {
        self.protected.insert(keyspace);
    }

    /// Ends the attempts for a keyspace. Returns false if they had already ended.
    pub(super) fn settle(&mut self, keyspace: SourceKeyspace) -> bool {
        self.refusals.remove(&keyspace);
        self.settled.insert(keyspace)
    }

    /// Records a refusal, and returns whether it must be reported.
    pub(super) fn refuse(&mut self, keyspace: SourceKeyspace, cause: &str) -> bool {
        self.refusals.insert(keyspace, cause.to_owned()).as_deref() != Some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_keyspace_is_tried_again_and_each_cause_is_reported_once() {
        let orders = || ("orders".to_owned(), 3);
        let mut discovered = Discovered::default();
        let reported = ["not empty", "not empty", "promoted"].map(|cause| discovered.refuse(orders(), cause));
        assert_eq!(reported, [true, false, true]);
        assert!(!discovered.is_empty() && !discovered.is_settled(&orders()));
        assert!(discovered.settle(orders()) && discovered.is_settled(&orders()));
    }
}
