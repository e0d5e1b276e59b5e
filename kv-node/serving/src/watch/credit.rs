//! The flow control of a watch that this node serves for another node, which relays it (docs/adr/0133).
//!
//! Small messages use a window, which the relay returns as its client reads. For any other message, the watch asks the
//! relay for a reservation, and gets it once the relay has the memory and its client has room.
//!
//! Invariants: a watch asks for one reservation at a time; the first message with changes after a request uses the
//! reservation, as do those that continue it, so that both nodes count the window alike; a command of several messages
//! starts only with a reservation, because its rest must stay in memory; progress notifications need no credit.
//!
//! Not here: the relay's side (`relay`).

use kv_proto::pb::v1::{KeyChange, WatchChanges, WatchCredit};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The credit that a change takes besides its keys and values. It is part of the protocol.
const CHANGE_BYTES: usize = 256;

/// Returns the credit that a change takes, which is about its memory at the relay.
pub(super) fn change_bytes(change: &KeyChange) -> usize {
    let entries = change.entry.iter().chain(&change.previous);
    CHANGE_BYTES + entries.map(|entry| entry.key.len() + entry.value.len()).sum::<usize>()
}

/// Returns the credit that a message takes.
pub(super) fn message_bytes(message: &WatchChanges) -> usize {
    message.changes.iter().map(change_bytes).sum()
}

/// What a watch may still send.
pub(super) struct Credit {
    state: Mutex<State>,
    granted: Notify,
}

struct State {
    window_bytes: usize,
    reservation: Reservation,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reservation {
    None,
    Requested,
    Granted(usize),
}

/// The result of an attempt to pay for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Payment {
    /// The message may be sent.
    Paid,
    /// The watch must ask for a reservation, and wait for it.
    MustAsk,
    /// The watch must wait for the reservation that it has asked for.
    MustWait,
}

impl Credit {
    pub(super) fn new(window_bytes: usize) -> Self {
        Self { state: Mutex::new(State { window_bytes, reservation: Reservation::None }), granted: Notify::new() }
    }

    /// Takes the credit for a message, if the watch has it. The next message continues it if it `goes_on`.
    pub(super) fn pay(&self, bytes: usize, goes_on: bool) -> Payment {
        let mut state = self.state.lock();
        match state.reservation {
            Reservation::None if bytes <= state.window_bytes && !goes_on => state.window_bytes -= bytes,
            Reservation::Granted(reserved) if bytes <= reserved => {
                state.reservation = if goes_on { Reservation::Granted(reserved - bytes) } else { Reservation::None };
            }
            Reservation::Requested => return Payment::MustWait,
            Reservation::None | Reservation::Granted(_) => {
                state.reservation = Reservation::Requested;
                return Payment::MustAsk;
            }
        }
        Payment::Paid
    }

    /// Returns the size of the unused reservation, if there is one.
    pub(super) fn reserved_bytes(&self) -> Option<usize> {
        if let Reservation::Granted(bytes) = self.state.lock().reservation { Some(bytes) } else { None }
    }

    /// Waits until no request for a reservation is unanswered.
    pub(super) async fn answered(&self) {
        loop {
            let granted = self.granted.notified();
            if self.state.lock().reservation != Reservation::Requested {
                return;
            }
            granted.await;
        }
    }

    /// Adds the credit that the relay has sent.
    pub(super) fn add(&self, WatchCredit { returned_bytes, reserved_bytes }: WatchCredit) {
        let mut state = self.state.lock();
        state.window_bytes = state.window_bytes.saturating_add(returned_bytes as usize);
        if reserved_bytes > 0 && state.reservation == Reservation::Requested {
            state.reservation = Reservation::Granted(usize::try_from(reserved_bytes).unwrap_or(usize::MAX));
            self.granted.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::Payment::{MustAsk, MustWait, Paid};
    use super::*;

    #[test]
    fn a_message_beyond_the_window_waits_for_a_reservation_and_uses_all_of_it() {
        let credit = Credit::new(1000);
        assert_eq!([600, 600, 1].map(|bytes| credit.pay(bytes, false)), [Paid, MustAsk, MustWait]);
        credit.add(WatchCredit { returned_bytes: 600, reserved_bytes: 0 });
        assert!(credit.answered().now_or_never().is_none(), "the relay expects the next message to use a reservation");
        credit.add(WatchCredit { returned_bytes: 0, reserved_bytes: 600 });
        assert_eq!((credit.answered().now_or_never(), credit.reserved_bytes()), (Some(()), Some(600)));
        assert_eq!([1, 1000, 1].map(|bytes| credit.pay(bytes, false)), [Paid, Paid, MustAsk]);
    }

    #[test]
    fn a_command_of_several_messages_starts_only_with_a_reservation_and_shares_it() {
        let credit = Credit::new(1000);
        assert_eq!(credit.pay(1, true), MustAsk);
        credit.add(WatchCredit { returned_bytes: 0, reserved_bytes: 5000 });
        assert_eq!([(1, true), (4000, false)].map(|(bytes, goes_on)| credit.pay(bytes, goes_on)), [Paid, Paid]);
        assert_eq!((credit.reserved_bytes(), credit.pay(1000, false)), (None, Paid));
    }

    #[test]
    fn a_message_that_has_outgrown_its_reservation_asks_again() {
        let credit = Credit::new(1000);
        assert_eq!(credit.pay(2000, false), MustAsk);
        credit.add(WatchCredit { returned_bytes: 0, reserved_bytes: 2000 });
        assert_eq!((credit.pay(2001, false), credit.reserved_bytes()), (MustAsk, None));
    }
}
