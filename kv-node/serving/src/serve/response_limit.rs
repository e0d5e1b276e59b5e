//! Limits the response to a forwarded request to the memory that this node has reserved for it (docs/adr/0133).
//!
//! The other node replaces a larger response by its size. This node then waits for that much memory, and forwards the
//! request again. To save that round trip, it first reserves what the tenant's recent responses have needed, if that
//! memory is free.
//!
//! Not here: waiting and repeating (`memory`).

use std::sync::atomic::{AtomicU32, Ordering};

use kv_memory::{Charge, Owner};

/// A response of this size needs no reservation. It is charged when it arrives.
const UNRESERVED_BYTES_MAX: usize = 16 << 10;

/// A reservation exceeds the known size by 1/N, because the response may have grown.
const MARGIN_DIVISOR: usize = 16;

/// An expected size shrinks by 1/N with each smaller response.
const DECAY_DIVISOR: usize = 8;

/// Tenants and kinds of requests share this many expected sizes.
const SIZES: usize = 1024;

/// How large the response to a request may be, if the request is forwarded.
pub(super) enum ResponseLimit<'m> {
    /// As in `RequestHeader::response_bytes_max`.
    Fixed(u32),
    /// The size of a charge, which is empty in the first attempt.
    Reserved(&'m mut Charge, Owner),
}

/// Returns the memory to reserve for a response of `bytes` that has exceeded `reserved_bytes`. The reservation at least
/// doubles, so that a response which keeps growing, such as a page of etcd events, is read only a few times.
pub(super) fn next_reservation(bytes: usize, reserved_bytes: usize) -> usize {
    with_margin(bytes).max(reserved_bytes.saturating_mul(2))
}

fn with_margin(bytes: usize) -> usize {
    bytes.saturating_add(bytes / MARGIN_DIVISOR)
}

/// The sizes of recent large responses from other nodes.
pub(super) struct ResponseSizes([AtomicU32; SIZES]);

/// The size to expect for one kind of request of one tenant.
#[derive(Clone, Copy)]
pub(super) struct ExpectedSize<'s>(&'s AtomicU32);

impl ResponseSizes {
    pub(super) fn new() -> Self {
        Self([const { AtomicU32::new(0) }; SIZES])
    }

    #[expect(clippy::indexing_slicing, reason = "the index is a remainder")]
    pub(super) fn of(&self, tenant: u32, kind: usize) -> ExpectedSize<'_> {
        ExpectedSize(&self.0[(tenant as usize).wrapping_mul(17).wrapping_add(kind) % SIZES])
    }
}

impl ExpectedSize<'_> {
    pub(super) fn bytes(self) -> usize {
        self.0.load(Ordering::Relaxed) as usize
    }

    /// Records the size of a response. Concurrent calls may lose one, which costs at most a round trip.
    pub(super) fn record(self, bytes: usize) {
        let before = self.bytes();
        let after = Some(bytes.max(before - before / DECAY_DIVISOR)).filter(|after| *after > UNRESERVED_BYTES_MAX);
        // A store for every small response would make the CPUs contend for the cache line.
        if after.unwrap_or(0) != before {
            self.0.store(u32::try_from(after.unwrap_or(0)).unwrap_or(u32::MAX), Ordering::Relaxed);
        }
    }
}

impl ResponseLimit<'_> {
    /// Gives up the reservation after a failed attempt.
    pub(super) fn release(&mut self) {
        if let Self::Reserved(charge, _) = self {
            charge.set(0);
        }
    }

    /// Returns the limit for the request's header. Without a reservation, takes one for `expected_bytes` if that is free.
    pub(super) fn reserve(&mut self, expected_bytes: usize) -> u32 {
        match self {
            Self::Fixed(bytes) => *bytes,
            Self::Reserved(charge, owner) => {
                if expected_bytes > 0 && charge.bytes() == 0 {
                    charge.set_owner(*owner);
                    let _ = charge.try_speculate(with_margin(expected_bytes));
                }
                u32::try_from(charge.bytes().max(UNRESERVED_BYTES_MAX)).unwrap_or(u32::MAX)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_memory::{Account, Class};

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_limits_of_many_requests_add_up_to_the_memory_of_their_tenant() {
        let account = Account::new(96 * MIB);
        let mut charges: Vec<_> = (0..2000).map(|_| account.charge(Class::Responses, Owner::default())).collect();
        let limit = |charge| ResponseLimit::Reserved(charge, Owner { tenant: 1, client: 0 }).reserve(MIB) as usize;
        let large: Vec<_> = charges.iter_mut().map(limit).filter(|limit| *limit > UNRESERVED_BYTES_MAX).collect();
        assert_eq!(large.iter().sum::<usize>(), account.used(Class::Responses));
        assert!(!account.is_contended());
        assert!((20..32).contains(&large.len()), "{}", large.len());
    }

    #[test]
    fn a_large_response_raises_the_expected_size_until_many_small_ones_have_followed() {
        let sizes = ResponseSizes::new();
        let expected = sizes.of(1, 0);
        expected.record(UNRESERVED_BYTES_MAX);
        assert_eq!(expected.bytes(), 0);
        expected.record(MIB);
        expected.record(100);
        assert_eq!([expected, sizes.of(1, 1), sizes.of(2, 0)].map(ExpectedSize::bytes), [MIB / 8 * 7, 0, 0]);
        (0..32).for_each(|_| expected.record(100));
        assert_eq!(expected.bytes(), 0);
    }
}
