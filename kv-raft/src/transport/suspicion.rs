//! Suspects that a peer's process has ended, long before its silence would show it.
//!
//! A peer is *suspected* while no stream to or from it is open, and the attempt to reopen the link was refused or got no
//! timely response. That is a hint and never a proof: proxies and firewalls also reset the connections of a live
//! process. If the same process returns, the hint was false, and further hints about it are ignored for a while.
//!
//! Invariants: no guarantee depends on a suspicion; a process whose connections keep being reset is suspected once.
//!
//! Not here: liveness by heartbeats (`peers`); acting on a suspicion (`replica::failover`).

use std::time::{Duration, Instant};

/// Hints about a process count again once this time has passed without a false one.
const DISTRUST_PERIOD: Duration = Duration::from_secs(10);

/// A change in the connections with a peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum ConnectionEvent {
    /// A stream in either direction was accepted.
    StreamOpened {
        is_new_process: bool,
    },
    /// A stream of the current process has ended.
    StreamClosed,
    LinkUp,
    /// The link broke, and could not be reopened in time.
    ReconnectFailed,
}

/// The evidence that one peer's process has ended.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    /// The number of streams to and from the peer's current process.
    streams: usize,
    reconnect_failed: bool,
    last_false_hint: Option<Instant>,
    is_suspected: bool,
}

impl Suspicion {
    pub(super) fn is_suspected(&self) -> bool {
        self.is_suspected
    }

    pub(super) fn has_streams(&self) -> bool {
        self.streams > 0
    }

    fn has_hint(&self) -> bool {
        self.reconnect_failed && !self.has_streams()
    }

    /// Records an event. Returns whether the suspicion began or ended.
    pub(super) fn record(&mut self, event: ConnectionEvent, now: Instant) -> bool {
        match event {
            ConnectionEvent::StreamOpened { is_new_process } => {
                if is_new_process {
                    self.last_false_hint = None;
                    self.streams = 0;
                } else if self.has_hint() {
                    self.last_false_hint = Some(now);
                }
                self.streams += 1;
            }
            // The count was reset if the process was replaced and then accepted again.
            ConnectionEvent::StreamClosed => self.streams = self.streams.saturating_sub(1),
            ConnectionEvent::LinkUp => self.reconnect_failed = false,
            ConnectionEvent::ReconnectFailed => self.reconnect_failed = true,
        }
        let is_trusted = self.last_false_hint.is_none_or(|at| now >= at + DISTRUST_PERIOD);
        let is_suspected = self.has_hint() && is_trusted;
        std::mem::replace(&mut self.is_suspected, is_suspected) != is_suspected
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionEvent::{LinkUp, ReconnectFailed, StreamClosed, StreamOpened};
    use super::*;

    const NEW: ConnectionEvent = StreamOpened { is_new_process: true };
    const SAME: ConnectionEvent = StreamOpened { is_new_process: false };

    fn is_suspected_after(suspicion: &mut Suspicion, events: &[ConnectionEvent], now: Instant) -> bool {
        for event in events {
            let before = suspicion.is_suspected();
            assert_eq!(suspicion.record(*event, now), before != suspicion.is_suspected());
        }
        suspicion.is_suspected()
    }

    #[test]
    fn a_suspicion_needs_closed_streams_and_a_failed_reconnect_in_either_order() {
        let after = |events: &[_]| is_suspected_after(&mut Suspicion::default(), events, Instant::now());
        assert!(after(&[NEW, StreamClosed, ReconnectFailed]) && after(&[NEW, ReconnectFailed, StreamClosed]));
        assert!(!after(&[NEW, StreamClosed]) && !after(&[NEW, ReconnectFailed]));
        assert!(!after(&[NEW, ReconnectFailed, LinkUp, StreamClosed]));
        assert!(!after(&[NEW, StreamClosed, ReconnectFailed, NEW]));
        assert!(!after(&[NEW, SAME, StreamClosed, ReconnectFailed]), "one stream is still open");
        assert!(after(&[NEW, NEW, StreamClosed, ReconnectFailed]), "the replaced process's stream does not count");
    }

    #[test]
    fn false_hints_are_ignored_until_they_pause_or_the_process_restarts() {
        let (mut suspicion, mut now) = (Suspicion::default(), Instant::now());
        let mut reset_after = |process, uptime| {
            assert!(!is_suspected_after(&mut suspicion, &[process, LinkUp], now));
            now += uptime;
            is_suspected_after(&mut suspicion, &[StreamClosed, ReconnectFailed], now)
        };
        assert!(reset_after(NEW, Duration::ZERO));
        assert!((0..10).all(|_| !reset_after(SAME, DISTRUST_PERIOD / 2)));
        assert!(reset_after(SAME, DISTRUST_PERIOD));
        assert!(!reset_after(SAME, Duration::ZERO));
        assert!(reset_after(NEW, Duration::ZERO));
    }
}
