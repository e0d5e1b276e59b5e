//! Thrifty replication: decides which followers get small log entries immediately, and which get them batched a little
//! later.
//!
//! An entry commits once a majority has it, and for a command or two the message costs more than its payload. A
//! follower that keeps responding after the commit is therefore *deferred*. The term "thrifty" is from EPaxos (Moraru,
//! Andersen, Kaminsky: "There is more consensus in egalitarian parliaments", SOSP 2013).
//!
//! Each follower's stream decides from the commit index alone, without knowing the membership or the other responses.
//!
//! Invariants: a follower that the quorum needs stops being deferred after one delay without a commit; every deferral
//! ends after [`DELAYS_MAX`] delays.
//!
//! Not here: delaying the requests (`appends`).

/// The consecutive late responses after which a follower is deferred. It is low, because equally fast followers
/// alternate in being late, and a wrong deferral costs only one delay.
const LATE: u32 = 3;

/// The delays, about a second's worth, after which a follower is tested again. The others may have slowed down without
/// stalling commits.
const DELAYS_MAX: u32 = 100;

/// One follower's deferral state.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    late: u32,
    turns: u32,
}

impl Deferral {
    /// Returns whether small entries for the follower may be delayed.
    pub(super) fn is_deferred(&self) -> bool {
        self.late >= LATE
    }

    /// Records that an undelayed entry committed before the follower responded.
    pub(super) fn was_late(&mut self) {
        self.late += u32::from(!self.is_deferred());
    }

    /// Records that the follower responded before the commit, possibly as part of the quorum.
    pub(super) fn was_in_time(&mut self) {
        if !self.is_deferred() {
            self.late = 0;
        }
    }

    /// Records a completed delay. `committed` says whether the entries committed without this follower.
    pub(super) fn has_waited(&mut self, committed: bool) {
        self.turns += 1;
        if !committed || self.turns >= DELAYS_MAX {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deferred() -> Deferral {
        let mut deferral = Deferral::default();
        (0..LATE).for_each(|_| deferral.was_late());
        assert!(deferral.is_deferred());
        deferral
    }

    #[test]
    fn a_follower_is_deferred_after_being_late_several_times_in_a_row() {
        let mut deferral = Deferral::default();
        (1..LATE).for_each(|_| deferral.was_late());
        assert!(!deferral.is_deferred());
        deferral.was_in_time();
        (1..LATE).for_each(|_| deferral.was_late());
        assert!(!deferral.is_deferred(), "not in a row");
        deferral.was_late();
        assert!(deferral.is_deferred());
        deferral.was_in_time();
        assert!(deferral.is_deferred(), "what was on its way when it was deferred says nothing of later");
    }

    #[test]
    fn a_follower_that_was_needed_is_not_deferred_until_it_is_late_again() {
        let mut deferral = deferred();
        deferral.has_waited(true);
        assert!(deferral.is_deferred());
        deferral.has_waited(false);
        assert!(!deferral.is_deferred());
        (1..LATE).for_each(|_| deferral.was_late());
        assert!(!deferral.is_deferred());
    }

    #[test]
    fn deferral_ends_after_the_maximum_number_of_delays() {
        let mut deferral = deferred();
        (1..DELAYS_MAX).for_each(|_| deferral.has_waited(true));
        assert!(deferral.is_deferred());
        deferral.has_waited(true);
        assert!(!deferral.is_deferred());
    }
}
