//! The memory that all etcd ports of a node may hold in waiting requests, assembled responses and queued events.
//!
//! Invariants: a small charge always succeeds, so that large lists block neither writes nor lease renewals; the
//! many requests of one store cannot take all memory from the other stores.
//!
//! Not here: the memory of a call to the shard, which the node's admission control bounds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::Error;

/// The largest charge that succeeds although the budget is exhausted.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// The largest protobuf message.
const CHARGE_BYTES_MAX: usize = i32::MAX as usize;

/// The last 1/N of a budget is only for stores whose other charges hold at most a quarter of that.
const RESERVE_DIVISOR: usize = 8;

/// A memory budget. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    bytes: Arc<AtomicUsize>,
    /// The part of `bytes` that this handle's store holds.
    store_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// A part of a [`Budget`], which is released when this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Budget,
    bytes: usize,
}

impl Budget {
    /// Creates a budget of this size.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes: Arc::default(), store_bytes: Arc::default(), bytes_max }
    }

    /// Returns another store's handle to this budget.
    pub(crate) fn for_store(&self) -> Self {
        Self { store_bytes: Arc::default(), ..self.clone() }
    }

    pub(crate) fn size(&self) -> usize {
        self.bytes_max
    }

    /// Returns the total up to which a charge may grow, if the other charges of its store hold `others_bytes`.
    fn limit(&self, others_bytes: usize) -> usize {
        let reserve = self.bytes_max / RESERVE_DIVISOR;
        if others_bytes > reserve / 4 { self.bytes_max - reserve } else { self.bytes_max }
    }

    /// Returns whether more than half of the budget is in use.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 2
    }

    /// Returns a separate budget of 1/`divisor` of this size.
    #[must_use]
    pub fn separate_part(&self, divisor: usize) -> Self {
        Self::new(self.bytes_max / divisor)
    }

    /// Returns an empty charge.
    pub(crate) fn charge(&self) -> Charge {
        Charge { budget: self.clone(), bytes: 0 }
    }
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds to the charge, or fails and leaves it unchanged.
    pub(crate) fn grow(&mut self, more: usize) -> Result<(), Error> {
        let bytes = self.bytes + more;
        if bytes > self.budget.bytes_max.min(CHARGE_BYTES_MAX) {
            return Err(Error::ResponseTooLarge);
        }
        let total = self.budget.bytes.fetch_add(more, Ordering::Relaxed) + more;
        let others_bytes = self.budget.store_bytes.fetch_add(more, Ordering::Relaxed) - self.bytes;
        self.bytes = bytes;
        if more > 0 && bytes > SMALL_BYTES_MAX && total > self.budget.limit(others_bytes) {
            self.shrink(more);
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    pub(crate) fn shrink(&mut self, less: usize) {
        let less = less.min(self.bytes);
        self.budget.bytes.fetch_sub(less, Ordering::Relaxed);
        self.budget.store_bytes.fetch_sub(less, Ordering::Relaxed);
        self.bytes -= less;
    }

    /// Moves the bytes to a new charge.
    pub(crate) fn take(&mut self) -> Self {
        Self { budget: self.budget.clone(), bytes: std::mem::take(&mut self.bytes) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
