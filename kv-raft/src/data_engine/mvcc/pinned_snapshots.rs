//! Moments of a shard that stay readable for a while whatever its retention: snapshots that somebody reads.
//!
//! Invariants: what is kept depends on the log alone; there are never more than [`CUTS_MAX`], each of which costs a row some bytes.
//!
//! Not here: how a moment is the same in all shards (crate, transaction).

use kv_proto::timestamp::Timestamp;

use crate::data_engine::rows::CutRow;

/// Beyond this, those that come share one place, which keeps a little more than they ask for.
const CUTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cut {
    at: Timestamp,
    until: Timestamp,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cuts(Vec<Cut>);

impl Cuts {
    /// The first moment that is still kept at a commit.
    pub(crate) fn first(&self, commit: Timestamp) -> Option<Timestamp> {
        self.0.iter().filter(|cut| cut.until > commit).map(|cut| cut.at).min()
    }

    /// Keeps a moment, which is that of a commit, for so long; forgets those whose time is over.
    pub(crate) fn keep(&mut self, at: Timestamp, keep_ms: u64) {
        self.keep_since(None, at, keep_ms);
    }

    /// The same of all since an earlier moment, if that is kept still.
    pub(crate) fn keep_since(&mut self, since: Option<Timestamp>, commit: Timestamp, keep_ms: u64) {
        let until = Timestamp::from_millis(commit.millis().saturating_add(keep_ms));
        self.0.retain(|cut| cut.until > commit);
        let since = since.filter(|since| self.0.iter().any(|cut| cut.at <= *since));
        let at = since.map_or(commit, |since| since.min(commit));
        // Whoever has it kept for longer needs one place.
        self.0.retain(|cut| since != Some(cut.at) || cut.until > until);
        let shared = if self.0.len() < CUTS_MAX { None } else { self.0.pop() };
        let (at, until) = shared.map_or((at, until), |last| (last.at.min(at), last.until.max(until)));
        self.0.push(Cut { at, until });
    }

    /// The same with those of another shard, as of a commit.
    pub(crate) fn with(&self, others: &Self, commit: Timestamp) -> Self {
        let mut all = self.clone();
        for other in others.0.iter().filter(|other| other.until > commit && !self.0.contains(other)) {
            all.keep(other.at, other.until.millis().saturating_sub(other.at.millis()));
        }
        all
    }

    pub(crate) fn rows(&self) -> Vec<CutRow> {
        self.0.iter().map(|cut| CutRow { at: cut.at.0, until: cut.until.0 }).collect()
    }

    pub(crate) fn load(rows: &[CutRow]) -> Self {
        Self(rows.iter().map(|row| Cut { at: Timestamp(row.at), until: Timestamp(row.until) }).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_kept_for_its_time_and_many_share_a_place() {
        let at = |second: u64| Timestamp::from_millis(second * 1000);
        let mut cuts = Cuts::default();
        cuts.keep(at(10), 5_000);
        cuts.keep(at(12), 60_000);
        assert_eq!([at(12), at(15), at(72)].map(|commit| cuts.first(commit)), [Some(at(10)), Some(at(12)), None]);
        assert_eq!(Cuts::load(&cuts.rows()), cuts);
        for second in 20..200 {
            cuts.keep(at(second), 1_000_000);
        }
        assert_eq!((cuts.0.len(), cuts.first(at(1_100))), (CUTS_MAX, Some(at(83))));
    }

    #[test]
    fn what_is_prolonged_lasts_and_what_is_gone_does_not_come_back() {
        let at = |second: u64| Timestamp::from_millis(second * 1000);
        let mut cuts = Cuts::default();
        cuts.keep(at(12), 60_000);
        cuts.keep_since(Some(at(12)), at(70), 10_000);
        assert_eq!((cuts.0.len(), cuts.first(at(79)), cuts.first(at(80))), (1, Some(at(12)), None));
        cuts.keep_since(Some(at(12)), at(90), 10_000);
        assert_eq!(cuts.first(at(90)), Some(at(90)));
    }
}
