//! The memory for the changes that a part collects from another node.
//!
//! If changes do not fit, the part closes its watch at that node, waits for their memory, and fetches them again.
//!
//! Invariants: the part keeps that reservation until the changes are back, or else it could starve, but for at most
//! [`RESERVATION_TIMEOUT`] and the time that they need on a slow link.

use std::pin::pin;
use std::time::Duration;

use kv_memory::Charge;
use tokio::time::{Instant, timeout_at};

use super::outbox::Turn;

/// The changes may never come back, as after a split, and two nodes may each hold the overdraft that the other needs.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// 4 Mbit/s.
const SLOW_LINK_BYTES_PER_MS: usize = 500;

/// The charge of a relayed part.
pub(super) struct RelayMemory {
    charge: Charge,
    collected_bytes: usize,
    /// Until this time, the charge may exceed the collected changes.
    reserved_until: Option<Instant>,
}

impl RelayMemory {
    /// `charge` is empty, or reserved for changes that are fetched again.
    pub(super) fn new(charge: Charge) -> Self {
        let transfer = Duration::from_millis((charge.bytes() / SLOW_LINK_BYTES_PER_MS) as u64);
        let reserved_until = (charge.bytes() > 0).then(|| Instant::now() + RESERVATION_TIMEOUT + transfer);
        Self { charge, collected_bytes: 0, reserved_until }
    }

    /// Waits for the other node, and meanwhile releases the reservation if it expires.
    pub(super) async fn hold_during<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        if let Some(deadline) = self.reserved_until {
            match timeout_at(deadline, &mut call).await {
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
        if total <= self.charge.bytes() || self.charge.try_overdraw(total) { Ok(()) } else { Err(total) }
    }

    /// Moves the memory of the collected changes, if any, to the turn that sends them.
    pub(super) fn take(&mut self) -> Option<Turn> {
        if self.collected_bytes == 0 {
            return None;
        }
        self.end_reservation();
        self.collected_bytes = 0;
        Some(Turn::relayed(self.charge.take()))
    }

    fn end_reservation(&mut self) {
        if self.reserved_until.take().is_some() {
            self.charge.set(self.collected_bytes);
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
        let [mut reserved, mut rival] = [(); 2].map(|()| account.charge(Class::Responses, Owner::default()));
        assert!(reserved.try_overdraw(100) && rival.resize(100).now_or_never().is_none());
        (RelayMemory::new(reserved), rival)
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
    async fn a_reservation_expires_if_its_changes_do_not_come_back() {
        let (mut memory, rival) = contended();
        memory.hold_during(sleep(RESERVATION_TIMEOUT * 2)).await;
        assert_eq!(rival.bytes(), 100);
    }
}
