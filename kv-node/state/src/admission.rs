//! Admission control: limits the requests that a node has in flight, and rejects writes while its disk is nearly full.
//!
//! A request is already in memory when it is admitted, so waiting would save nothing. If it does not fit, it is refused.
//!
//! Each limit keeps a reserve for its own remedy: administrators may exceed the limits a little, and a read-only node
//! accepts deletions and snapshots.
//!
//! Invariants: dropping a [`Permit`] releases all of its charge, however the request ended.
//!
//! Not here: the limits of tenants and clients (kv-memory); a request's cost (`requests`); its response (`serve`); a
//! replica's queues (kv-raft); limits per connection or stream (kv-node-listeners, `services::pipeline`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kv_memory::{Account, Charge, Class, Owner};
use kv_proto::errors::ServiceError;

use crate::errors::overloaded;

/// Retry delay for writes to a read-only node. Disk space is unlikely to be freed sooner.
pub(crate) const READ_ONLY_RETRY: Duration = Duration::from_secs(2);

/// Bytes charged to every request and response for its task state, in addition to its payload.
pub const OVERHEAD_BYTES: usize = 512;

/// The requests with priority by which a node may exceed `requests_max`.
const RESERVED_REQUESTS: u64 = 64;

/// What a write does to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskUse {
    /// It deletes keys or pins a snapshot, and needs space only for its log entry.
    Frees,
    /// It deletes keys whose values are kept as old versions, or changes their expiry. The values need their space twice
    /// until a compaction.
    Copies,
    /// It stores values.
    Adds,
}

/// The state of a read-only node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadOnly {
    /// The shortage and its remedy.
    pub why: String,
    /// Writes of this and the more demanding kinds are refused.
    pub refuses_from: DiskUse,
}

/// A node's memory account, and its limits on requests.
#[derive(Debug)]
pub struct Admission {
    requests_max: AtomicU64,
    requests: Arc<AtomicU64>,
    memory: Account,
    read_only: ArcSwapOption<ReadOnly>,
}

/// An admitted request's memory, and its place among `requests_max`.
#[derive(Debug)]
pub struct Permit {
    place: Option<Place>,
    _memory: Charge,
}

#[derive(Debug)]
struct Place(Arc<AtomicU64>);

impl Admission {
    /// Creates a limit of `requests_max` concurrent requests, and an account of `account_bytes`.
    #[must_use]
    pub fn new(requests_max: u32, account_bytes: u64) -> Self {
        Self {
            requests_max: AtomicU64::new(requests_max.into()),
            requests: Arc::default(),
            memory: Account::new(usize::try_from(account_bytes).unwrap_or(usize::MAX)),
            read_only: ArcSwapOption::empty(),
        }
    }

    /// Returns the node's memory account.
    #[must_use]
    #[inline]
    pub fn memory(&self) -> &Account {
        &self.memory
    }

    /// Admits a request of `bytes`, or rejects it without waiting. Most requests need no call of `owner`.
    #[inline]
    pub fn admit(&self, class: Class, bytes: usize, owner: impl FnOnce() -> Owner) -> Result<Permit, ServiceError> {
        let reserved = if class == Class::Priority { RESERVED_REQUESTS } else { 0 };
        // Create the place first, so that dropping it on rejection restores the counter.
        let place = Place(Arc::clone(&self.requests));
        if self.requests.fetch_add(1, Ordering::Relaxed) >= self.requests_max.load(Ordering::Relaxed) + reserved {
            return Err(overloaded("the node's budget of requests"));
        }
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        let mut memory = self.memory.charge(class, Owner::default());
        if !memory.try_small(bytes) {
            memory.set_owner(owner());
            if !memory.try_overdraw(bytes) {
                return Err(overloaded("the node's budget of request bytes"));
            }
        }
        Ok(Permit { place: Some(place), _memory: memory })
    }

    /// Returns whether writes hold more than half of what one tenant can get.
    pub fn is_half_full(&self) -> bool {
        self.memory.used(Class::Requests) > self.memory.capacity() / 6
    }

    /// Changes the limit on concurrent requests.
    pub fn set_requests_max(&self, most: u32) {
        self.requests_max.store(most.into(), Ordering::Relaxed);
    }

    /// Fails if the node has too little disk space for a write. Calls `disk_use` only on a read-only node.
    #[inline]
    pub fn admit_write(&self, disk_use: impl FnOnce() -> DiskUse) -> Result<(), ServiceError> {
        match self.read_only.load().as_deref().filter(|read_only| disk_use() >= read_only.refuses_from) {
            None => Ok(()),
            Some(ReadOnly { why, .. }) => {
                Err(ServiceError::ReadOnly { why: why.clone(), retry_after: READ_ONLY_RETRY })
            }
        }
    }

    /// Makes the node read-only, or writable again with `None`.
    pub fn set_read_only(&self, read_only: Option<ReadOnly>) {
        self.read_only.store(read_only.map(Arc::new));
    }

    /// Returns why the node is read-only, or `None` if it accepts writes.
    #[must_use]
    pub fn read_only(&self) -> Option<String> {
        self.read_only.load().as_deref().map(|read_only| read_only.why.clone())
    }

    /// Returns the number of requests in flight and their total bytes.
    #[must_use]
    pub fn held(&self) -> (u64, u64) {
        let bytes = [Class::Queries, Class::Requests, Class::Priority].map(|class| self.memory.used(class) as u64);
        (self.requests.load(Ordering::Relaxed), bytes.iter().sum())
    }

    /// Returns the total bytes of unsent responses.
    #[must_use]
    pub fn held_answers(&self) -> u64 {
        self.memory.used(Class::Responses) as u64
    }
}

impl Permit {
    /// Stops counting the request towards `requests_max`. For a request that waits for its client to read.
    pub fn leave_place(&mut self) {
        self.place = None;
    }
}

impl Drop for Place {
    #[inline]
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn write(admission: &Admission, tenant: u32, bytes: usize) -> Result<Permit, ServiceError> {
        admission.admit(Class::Requests, bytes, || Owner { tenant, client: 0 })
    }

    #[test]
    fn a_full_budget_refuses_requests_until_a_permit_is_released() {
        let admission = Admission::new(2, 10 << 20);
        let first = write(&admission, 1, 0).unwrap();
        let second = write(&admission, 1, 0).unwrap();
        let refused = write(&admission, 1, 0).unwrap_err();
        assert_eq!(refused.reason(), "OVERLOADED");
        assert!(refused.retry_after().is_some());
        drop(first);
        drop(write(&admission, 1, 0).unwrap());
        drop(second);
        assert_eq!(admission.held(), (0, 0));
    }

    #[test]
    fn a_request_that_exceeds_the_byte_budget_reserves_nothing() {
        let admission = Admission::new(100, 96 << 20);
        let held: Vec<_> = std::iter::from_fn(|| write(&admission, 1, MIB).ok()).collect();
        assert!((30..36).contains(&held.len()), "one tenant gets about a third of the account: {}", held.len());
        assert!(write(&admission, 1, MIB).unwrap_err().to_string().contains("request bytes"));
        assert!(write(&admission, 1, usize::MAX).is_err());
        assert!(write(&admission, 2, 4 * MIB).is_ok());
        drop(held);
        assert_eq!(admission.held(), (0, 0));
    }

    #[test]
    fn a_read_only_node_refuses_writes_with_the_reason_and_later_accepts_them_again() {
        let admission = Admission::new(1, 1);
        assert!(admission.admit_write(|| DiskUse::Adds).is_ok());
        admission.set_read_only(Some(ReadOnly { why: "disk".to_owned(), refuses_from: DiskUse::Copies }));
        assert!(admission.admit_write(|| DiskUse::Frees).is_ok());
        assert!(admission.admit_write(|| DiskUse::Copies).is_err());
        let refused = admission.admit_write(|| DiskUse::Adds).unwrap_err();
        assert_eq!((refused.reason(), refused.to_string().as_str()), ("READ_ONLY", "the node is read-only: disk"));
        admission.set_read_only(None);
        assert!(admission.admit_write(|| DiskUse::Adds).is_ok());
    }

    #[test]
    fn administrators_have_a_bounded_reserve_beyond_both_limits() {
        let admission = Admission::new(1, 96 << 20);
        let administer = |bytes| admission.admit(Class::Priority, bytes, Owner::default);
        let _client = write(&admission, 0, 500).unwrap();
        assert!(write(&admission, 0, 0).is_err());
        let largest = administer(90 * MIB).unwrap();
        assert!(administer(90 * MIB).is_err());
        drop(largest);
        let reserved: Vec<_> = (0..RESERVED_REQUESTS).map(|_| administer(0).unwrap()).collect();
        assert!(administer(0).is_err());
        drop(reserved);
        assert_eq!(admission.held().0, 1);
    }
}
