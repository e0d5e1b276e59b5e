//! Whether the replicas of this node may lead. Pure.
//!
//! Invariants: a clock that is off always refuses; one that is not judged yet only while the shard has other voters; a full
//! disk only while another voter is on a living node with room, since a shard that nobody leads could not even be read.
//!
//! Not here: handing leadership over (kv-raft, membership); measuring (clocks; disk).

use super::clocks::Verdict;

/// Why this node should not lead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// What it holds of its clock.
    pub clock: Verdict,
    /// Its disk is nearly full.
    pub disk: Option<String>,
}

impl Refusals {
    /// The reason, for people.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        match &self.clock {
            Verdict::Off(why) => Some(why.clone()),
            Verdict::Open | Verdict::Trusted => self.disk.clone(),
        }
    }

    /// Whether a replica may lead; `is_alone` tells whether its shard has no other voter, `has_heir` whether one has room.
    #[must_use]
    pub fn allow(&self, is_alone: impl FnOnce() -> bool, has_heir: impl FnOnce() -> bool) -> bool {
        let is_trusted = self.clock == Verdict::Trusted || (self.clock == Verdict::Open && is_alone());
        is_trusted && (self.disk.is_none() || !has_heir())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_gives_leadership_up_only_to_a_node_with_room_and_a_wrong_clock_to_anybody() {
        let why = || Some("why".to_owned());
        let allows = |refusals: &Refusals, has_heir| refusals.allow(|| false, || has_heir);
        let full = Refusals { disk: why(), clock: Verdict::Trusted };
        assert!(!allows(&full, true));
        assert!(allows(&full, false), "all are full: somebody has to serve the reads");
        let off = Refusals { disk: None, clock: Verdict::Off("why".to_owned()) };
        assert!(!allows(&off, true) && !allows(&off, false));
        let fit = Refusals { disk: None, clock: Verdict::Trusted };
        assert!(allows(&fit, true) && allows(&fit, false));
        assert_eq!((full.reason(), off.reason(), fit.reason()), (why(), why(), None));
    }

    #[test]
    fn a_clock_that_is_not_judged_yet_leads_only_shards_without_other_voters() {
        let begun = Refusals::default();
        assert!(begun.allow(|| true, || false) && !begun.allow(|| false, || false));
        assert_eq!(begun.reason(), None);
    }
}
