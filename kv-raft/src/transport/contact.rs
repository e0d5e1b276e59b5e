//! Decides when a follower needs a heartbeat, from the appends that its leader has sent.
//!
//! Any append renews the follower's election timer on arrival. openraft counts only acknowledged appends, so on its own it
//! adds heartbeats whenever responses are slow, which slows an overloaded node further.
//!
//! Invariants: the rate of heartbeats does not depend on the delay of responses; a refused append never replaces a
//! heartbeat, because the follower's Raft core has not seen it.
//!
//! Not here: the timer that sends heartbeats (`replica::quorum`); liveness of nodes (`peers`).

use std::time::{Duration, Instant};

/// A leader's recent appends to one follower, including heartbeats.
#[derive(Debug, Default)]
pub(super) struct Contact {
    last_sent: Option<Instant>,
    was_refused: bool,
}

impl Contact {
    pub(super) fn record_sent(&mut self, now: Instant) {
        self.last_sent = Some(now);
    }

    pub(super) fn record_refusal(&mut self) {
        self.was_refused = true;
    }

    /// Returns whether no append was sent within `gap`, or one was refused since the last call.
    pub(super) fn take_due(&mut self, gap: Duration, now: Instant) -> bool {
        std::mem::take(&mut self.was_refused) || self.last_sent.is_none_or(|sent| now >= sent + gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: Duration = Duration::from_millis(150);

    #[test]
    fn an_unacknowledged_append_replaces_a_heartbeat_but_a_refused_one_does_not() {
        let (mut contact, now) = (Contact::default(), Instant::now());
        assert!(contact.take_due(GAP, now));
        contact.record_sent(now);
        assert!(!contact.take_due(GAP, now + GAP / 2));
        assert!(contact.take_due(GAP, now + GAP));

        contact.record_refusal();
        contact.record_sent(now + GAP);
        assert!(contact.take_due(GAP, now + GAP), "the retry may be refused too");
        assert!(!contact.take_due(GAP, now + GAP));
    }
}
