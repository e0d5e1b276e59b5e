//! Charges one buffer of a Redis connection to the node's memory account.
//!
//! Invariants: the first [`FREE_BYTES`] of a buffer need no charge, so small commands take no lock and never wait.
//!
//! Not here: which bytes a connection reserves (`wire`); the limits, the overdraft and the stall rule (kv-memory).

use std::task::Context;

use kv_memory::{Charge, Class, StallTimer};

use crate::session::Session;

/// Memory is reserved in steps of this size.
pub(super) const STEP_BYTES: usize = 64 << 10;

/// The part of each buffer that is not charged.
const FREE_BYTES: usize = 2 * STEP_BYTES;

/// While no other request needs memory, an overdrawn buffer may keep growing up to 1/N of the account.
const OVERDRAWN_DIVISOR: usize = 3;

/// The memory of one buffer.
pub(super) struct Reservation {
    class: Class,
    /// `None` while the buffer is within [`FREE_BYTES`].
    charged: Option<Box<ChargedBuffer>>,
}

struct ChargedBuffer {
    charge: Charge,
    /// The size of the charge after the latest successful resize.
    bytes: usize,
    /// The part of `bytes` that is not overdrawn.
    covered_bytes: usize,
    /// The latest resize failed, so the charge may be in a queue.
    is_refused: bool,
    /// The buffer has grown although the account had no room.
    has_excess: bool,
    stall: StallTimer,
}

fn charged_bytes(buffer_bytes: usize) -> usize {
    buffer_bytes.saturating_sub(FREE_BYTES).next_multiple_of(STEP_BYTES)
}

impl Reservation {
    pub(super) fn new(class: Class) -> Self {
        Self { class, charged: None }
    }

    pub(super) fn release(&mut self) {
        self.charged = None;
    }

    /// Returns whether a buffer of this size, for which [`Self::try_fit`] was called, may grow further.
    pub(super) fn may_grow(&self, bytes: usize) -> bool {
        let Some(charged) = self.charged.as_ref().filter(|_| bytes > FREE_BYTES) else { return true };
        let account = charged.charge.account();
        !charged.has_excess
            && (charged_bytes(bytes) <= charged.covered_bytes
                || (bytes <= account.capacity() / OVERDRAWN_DIVISOR && !account.is_contended()))
    }

    pub(super) fn has_overdraft(&self) -> bool {
        self.charged.as_ref().is_some_and(|charged| charged.bytes > charged.covered_bytes)
    }

    /// Passes the overdraft to the next charge that waits for it.
    pub(super) fn release_overdraft(&mut self) {
        if let Some(charged) = &mut self.charged {
            charged.bytes = charged.covered_bytes;
            charged.charge.set(charged.bytes);
        }
    }

    /// Resizes the reservation without waiting. Returns whether the buffer may hold this many bytes.
    pub(super) fn try_fit(&mut self, session: &Session, bytes: usize) -> bool {
        self.fit(session, bytes, Charge::try_overdraw)
    }

    /// Like [`Self::try_fit`], but wakes the task when it is this connection's turn.
    pub(super) fn poll_fit(&mut self, session: &Session, bytes: usize, context: &mut Context<'_>) -> bool {
        self.fit(session, bytes, |charge, bytes| charge.poll_resize(bytes, context).is_ready())
    }

    pub(super) fn has_excess(&self) -> bool {
        self.charged.as_ref().is_some_and(|charged| charged.has_excess)
    }

    /// Records that a buffer already holds this many bytes, although [`Self::try_fit`] has failed. Charging the excess
    /// would take the share of other tenants, so the buffer only stops growing, and its client must read.
    pub(super) fn note_excess(&mut self, bytes: usize) {
        if let Some(charged) = &mut self.charged {
            charged.has_excess = charged_bytes(bytes) > charged.bytes;
        }
    }

    fn fit(&mut self, session: &Session, bytes: usize, resize: impl FnOnce(&mut Charge, usize) -> bool) -> bool {
        if bytes <= FREE_BYTES {
            self.release();
            return true;
        }
        let charged = self.charged.get_or_insert_with(|| {
            let owner = session.client.caller().owner(session.client.settings().database);
            let charge = session.shared.node.memory().charge(self.class, owner);
            let stall = StallTimer::default();
            Box::new(ChargedBuffer { charge, bytes: 0, covered_bytes: 0, is_refused: false, has_excess: false, stall })
        });
        let bytes = charged_bytes(bytes);
        if bytes == charged.bytes && bytes == charged.covered_bytes && !charged.is_refused {
            return true;
        }
        charged.is_refused = !resize(&mut charged.charge, bytes);
        if !charged.is_refused {
            charged.bytes = bytes;
            charged.has_excess = false;
            if !charged.charge.is_overdrawn() {
                charged.covered_bytes = bytes;
            }
        }
        !charged.is_refused
    }

    /// Records that the client has sent or read this many bytes.
    pub(super) fn note_moved(&mut self, bytes: usize) {
        if let Some(charged) = &mut self.charged {
            charged.stall.moved(bytes, charged.bytes);
        }
    }

    /// Returns whether the client must be disconnected because it holds up others. Call this while waiting for the
    /// client.
    pub(super) fn poll_stalled(&mut self, context: &mut Context<'_>) -> bool {
        let holder = self.charged.as_mut().filter(|charged| charged.bytes > 0 || charged.has_excess);
        holder.is_some_and(|charged| charged.stall.poll_stalled(charged.charge.account(), context))
    }
}
