//! Decides whether this node's replicas may be Raft leaders, given the state of its clock and its free disk space. No I/O.
//!
//! Invariants:
//! - a skewed clock always prevents leading;
//! - an unverified clock prevents it only if the shard has other voters;
//! - a full disk prevents it only if another voter is on a live node with free space, since a shard
//!   without a leader cannot even be read.
//!
//! Not here: leader transfer and the leaders of unfit nodes (kv-raft), checking the clock and the disk (`clocks`, `node::disk`).

use super::clocks::ClockVerdict;

/// Why this node should not lead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeadershipBlockers {
    /// The result of the last clock comparison.
    pub clock: ClockVerdict,
    /// Set, with a description, while the disk is nearly full.
    pub disk: Option<String>,
    /// Set, with a description, while the node is unfit or on probation. The replicas act on that by themselves.
    pub fitness: Option<String>,
}

impl LeadershipBlockers {
    /// Returns the reason for operators, if there is one.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        match &self.clock {
            ClockVerdict::Off(why) => Some(why.clone()),
            ClockVerdict::Open | ClockVerdict::Trusted => self.disk.clone().or_else(|| self.fitness.clone()),
        }
    }

    /// Whether a replica may lead. `is_alone` returns whether it is its shard's only voter, and `has_successor` whether
    /// another voter has free disk space.
    #[must_use]
    pub fn allow(&self, is_alone: impl FnOnce() -> bool, has_successor: impl FnOnce() -> bool) -> bool {
        let is_trusted = self.clock == ClockVerdict::Trusted || (self.clock == ClockVerdict::Open && is_alone());
        is_trusted && (self.disk.is_none() || !has_successor())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_transfers_leadership_only_to_a_node_with_space_and_a_wrong_clock_to_any() {
        let why = || Some("why".to_owned());
        let allows = |refusals: &LeadershipBlockers, has_successor| refusals.allow(|| false, || has_successor);
        let full = LeadershipBlockers { disk: why(), clock: ClockVerdict::Trusted, fitness: None };
        assert!(!allows(&full, true));
        assert!(allows(&full, false), "all are full: somebody has to serve the reads");
        let off = LeadershipBlockers { disk: None, clock: ClockVerdict::Off("why".to_owned()), fitness: None };
        assert!(!allows(&off, true) && !allows(&off, false));
        let fit = LeadershipBlockers { disk: None, clock: ClockVerdict::Trusted, fitness: None };
        assert!(allows(&fit, true) && allows(&fit, false));
        assert_eq!((full.reason(), off.reason(), fit.reason()), (why(), why(), None));
    }

    #[test]
    fn a_node_with_an_unverified_clock_leads_only_shards_without_other_voters() {
        let begun = LeadershipBlockers::default();
        assert!(begun.allow(|| true, || false) && !begun.allow(|| false, || false));
        assert_eq!(begun.reason(), None);
    }
}
