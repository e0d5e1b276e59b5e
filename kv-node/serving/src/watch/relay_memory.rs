//! The memory for the changes that a part collects from another node.
//!
//! The part reserves it before the other node sends the changes. If they arrive without a reservation and do not fit,
//! the part closes its watch at that node, reserves their memory, and fetches them again.
//!
//! Invariants: the part keeps a reservation until its changes arrive, or else it could starve, but for at most
//! [`RESERVATION_TIMEOUT`] and the time that they need on a slow link.

use std::pin::pin;
use std::time::Duration;

use kv_memory::Charge;
use tokio::time::{Instant, timeout_at};

use super::outbox::{Outbox, Turn};

/// The changes may never come, as after a split, and two nodes may each hold the overdraft that the other needs.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The rate of the slowest link that is supported, 4 Mbit/s.
const SLOW_LINK_BYTES_PER_MS: usize = 500;

/// The charge of a relayed part.
pub(super) struct RelayMemory {
    turn: Turn,
    collected_bytes: usize,
    /// Until this time, the charge may exceed the collected changes.
    reserved_until: Option<Instant>,
}

impl RelayMemory {
    /// `charge` is empty.
    pub(super) fn new(charge: Charge) -> Self {
        Self { turn: Turn::relayed(charge), collected_bytes: 0, reserved_until: None }
    }

    pub(super) fn collected_bytes(&self) -> usize {
        self.collected_bytes
    }

    /// Waits until the client's stream has room, and then for the memory of further changes. Replaces an unused
    /// reservation.
    pub(super) async fn reserve(&mut self, out: &Outbox, bytes: usize) {
        self.end_reservation();
        if self.collected_bytes == 0 {
            out.enter_transit(&mut self.turn, bytes).await;
        }
        self.turn.reserve(self.collected_bytes.saturating_add(bytes)).await;
        let transfer = Duration::from_millis((bytes / SLOW_LINK_BYTES_PER_MS) as u64);
        self.reserved_until = Some(Instant::now() + RESERVATION_TIMEOUT + transfer);
    }

    /// Waits for the other node, and meanwhile releases the reservation if it expires.
    pub(super) async fn hold_during<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        if let Some(deadline) = self.reserved_until {
            match Box::pin(timeout_at(deadline, &mut call)).await {
                Ok(result) => return result,
                Err(_) => self.end_reservation(),
            }
        }
        call.await
    }

    /// Charges further changes. If they do not fit, returns the size to reserve.
    pub(super) fn try_add(&mut self, bytes: usize) -> Result<(), usize> {
        self.collected_bytes += bytes;
        let total = self.collected_bytes;
        let charge = &mut self.turn.charge;
        if total <= charge.bytes() || charge.try_overdraw(total) { Ok(()) } else { Err(total) }
    }

    /// Moves the memory of the collected changes, if any, to the turn that sends them.
    pub(super) fn take(&mut self) -> Option<Turn> {
        if self.collected_bytes == 0 {
            return None;
        }
        self.end_reservation();
        self.collected_bytes = 0;
        Some(self.turn.take())
    }

    fn end_reservation(&mut self) {
        if self.reserved_until.take().is_some() {
            self.turn.charge.set(self.collected_bytes);
            if self.collected_bytes == 0 {
                drop(self.turn.take());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kv_memory::{Account, Class, Owner};
    use tokio::time::sleep;

    use super::*;

    /// Returns a reservation of 100 bytes, and a charge that waits for them.
    fn contended() -> (RelayMemory, Charge) {
        let account = Account::new(0);
        let [reserved, mut rival] = [(); 2].map(|()| account.charge(Class::Responses, Owner::default()));
        let mut memory = RelayMemory::new(reserved);
        memory.reserve(&Outbox::new(1, 1).0, 100).now_or_never().unwrap();
        assert!(rival.resize(100).now_or_never().is_none());
        (memory, rival)
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_lasts_until_its_changes_are_relayed() {
        let (mut memory, rival) = contended();
        memory.hold_during(sleep(RESERVATION_TIMEOUT / 2)).await;
        assert!(memory.take().is_none(), "a progress notification leaves the reservation");
        assert_eq!([memory.try_add(50), memory.try_add(30)], [Ok(()), Ok(())]);
        let turn = memory.take().unwrap();
        assert_eq!([turn.charge.bytes(), rival.bytes()], [80, 0]);
        drop(turn);
        assert_eq!((rival.bytes(), memory.try_add(10)), (100, Err(10)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_gets_few_reservations_however_many_parts_it_has() {
        let account = Account::new(1 << 30);
        let (out, _unread) = Outbox::new(1, 1);
        let reserve = || {
            let mut memory = RelayMemory::new(account.charge(Class::Responses, Owner::default()));
            memory.reserve(&out, 1 << 20).now_or_never().map(|()| memory)
        };
        let mut reserved: Vec<_> = std::iter::from_fn(reserve).take(100).collect();
        assert_eq!(reserved.len(), 4);
        reserved[0].hold_during(sleep(RESERVATION_TIMEOUT * 3)).await;
        assert!(reserve().is_some(), "an expired reservation makes room");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_expires_if_its_changes_do_not_come_back() {
        let (mut memory, rival) = contended();
        memory.hold_during(sleep(RESERVATION_TIMEOUT * 2)).await;
        assert_eq!(rival.bytes(), 100);
    }
}
