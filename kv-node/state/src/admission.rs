//! Admission control: limits the requests that a node has in flight, and rejects writes while its disk is nearly full.
//!
//! Requests and unsent responses have separate memory budgets of the same size. Clients that stop reading therefore
//! block only requests that would return more data.
//!
//! Each limit keeps a reserve for its own remedy: administrators may exceed the request budget a little, and a
//! read-only node accepts deletions and snapshots.
//!
//! Invariants:
//! - apart from that reserve, only the responses of accepted writes can exceed a budget, because a write's result is
//!   always sent;
//! - dropping a [`Permit`] releases all of its charge, however the request ended.
//!
//! Not here: a request's cost (`requests`); a replica's queues (kv-raft); limits per connection or stream
//! (kv-node-listeners, `services::pipeline`); how long a response keeps its permit (kv-node-listeners).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kv_proto::errors::ServiceError;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tokio::sync::Semaphore;

use crate::errors::overloaded;

/// Retry delay for writes to a read-only node. Disk space is unlikely to be freed sooner.
const READ_ONLY_RETRY: Duration = Duration::from_secs(2);

/// Bytes charged to every request for its task state and response, in addition to its payload.
const REQUEST_OVERHEAD: u64 = 512;

/// The requests by which administrators may exceed `requests_max`.
const RESERVED_REQUESTS: u64 = 64;

/// The bytes by which administrators may exceed the request budget: one request of any size.
const RESERVED_BYTES: u64 = MESSAGE_BYTES_MAX as u64;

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

/// A node's request and response budgets.
#[derive(Debug)]
pub struct Admission {
    requests_max: AtomicU64,
    bytes_max: u64,
    requests: AtomicU64,
    bytes: AtomicU64,
    answer_bytes: AtomicU64,
    decompression: DecompressionBudget,
    read_only: ArcSwapOption<ReadOnly>,
}

/// A charge against the request budget while a request runs, then against the response budget until the response is
/// sent.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    held: Charge,
}

#[derive(Clone, Copy, Debug)]
enum Charge {
    Request { bytes: u64 },
    Response { bytes: u64 },
}

/// The memory and the threads that all compressed requests of a node share.
#[derive(Clone, Debug)]
pub struct DecompressionBudget {
    /// A permit for each byte by which requests are expanded.
    pub bytes: Arc<Semaphore>,
    /// A permit for each blocking thread that decompresses.
    pub threads: Arc<Semaphore>,
}

impl DecompressionBudget {
    /// Leaves the other blocking threads to the disk.
    const THREADS: usize = 2;

    /// Creates a budget by which all requests together may expand.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self {
            bytes: Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS))),
            threads: Arc::new(Semaphore::new(Self::THREADS)),
        }
    }
}

impl Admission {
    /// Creates budgets of `requests_max` concurrent requests, and `bytes_max` bytes each for requests and responses.
    #[must_use]
    pub fn new(requests_max: u32, bytes_max: u64) -> Self {
        let decompression_bytes = usize::try_from(bytes_max).unwrap_or(usize::MAX).max(MESSAGE_BYTES_MAX);
        Self {
            requests_max: AtomicU64::new(requests_max.into()),
            bytes_max,
            requests: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            answer_bytes: AtomicU64::new(0),
            decompression: DecompressionBudget::new(decompression_bytes),
            read_only: ArcSwapOption::empty(),
        }
    }

    /// Admits a request of `cost` bytes, or rejects it without waiting.
    #[inline]
    pub fn admit(self: &Arc<Self>, cost: u64) -> Result<Permit, ServiceError> {
        self.admit_within(cost, self.requests_max.load(Ordering::Relaxed), self.bytes_max)
    }

    /// Like [`Self::admit`], but may use the reserve for administrators.
    pub fn admit_reserved(self: &Arc<Self>, cost: u64) -> Result<Permit, ServiceError> {
        let requests_max = self.requests_max.load(Ordering::Relaxed) + RESERVED_REQUESTS;
        self.admit_within(cost, requests_max, self.bytes_max.saturating_add(RESERVED_BYTES))
    }

    #[inline]
    fn admit_within(self: &Arc<Self>, cost: u64, requests_max: u64, bytes_max: u64) -> Result<Permit, ServiceError> {
        if self.requests.fetch_add(1, Ordering::Relaxed) >= requests_max {
            self.requests.fetch_sub(1, Ordering::Relaxed);
            return Err(overloaded("the node's budget of requests"));
        }
        let bytes = cost.saturating_add(REQUEST_OVERHEAD);
        // Create the permit first, so that dropping it on rejection restores both counters.
        let permit = Permit { admission: Arc::clone(self), held: Charge::Request { bytes } };
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before.saturating_add(bytes) > bytes_max {
            return Err(overloaded("the node's budget of request bytes"));
        }
        Ok(permit)
    }

    /// Returns whether requests hold more than half of their byte budget.
    pub fn is_half_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 2
    }

    /// The budget for decompressing requests.
    pub fn decompression(&self) -> &DecompressionBudget {
        &self.decompression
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

    /// Fails if the response budget is exhausted. Applies to requests that may return values.
    #[inline]
    pub fn admit_answer(&self) -> Result<(), ServiceError> {
        if self.held_answers() < self.bytes_max { Ok(()) } else { Err(response_budget_full()) }
    }

    /// Returns whether more than half of the response budget is in use.
    #[must_use]
    pub fn answers_need_room(&self) -> bool {
        self.held_answers() > self.bytes_max / 2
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
        (self.requests.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    /// Returns the total bytes of unsent responses.
    #[must_use]
    pub fn held_answers(&self) -> u64 {
        self.answer_bytes.load(Ordering::Relaxed)
    }

    #[inline]
    fn release(&self, held: Charge) {
        match held {
            Charge::Request { bytes } => {
                self.bytes.fetch_sub(bytes, Ordering::Relaxed);
                self.requests.fetch_sub(1, Ordering::Relaxed);
            }
            Charge::Response { bytes } => _ = self.answer_bytes.fetch_sub(bytes, Ordering::Relaxed),
        }
    }
}

impl Permit {
    /// Replaces the request's charge with one for a response of `bytes` bytes.
    ///
    /// Fails if that exceeds the response budget. The caller must then drop the response to a read, but still send the
    /// response to a write.
    #[inline]
    pub fn answered(&mut self, bytes: usize) -> Result<(), ServiceError> {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX).saturating_add(REQUEST_OVERHEAD);
        let admission = &self.admission;
        let before = admission.answer_bytes.fetch_add(bytes, Ordering::Relaxed);
        admission.release(std::mem::replace(&mut self.held, Charge::Response { bytes }));
        if before.saturating_add(bytes) > admission.bytes_max { Err(response_budget_full()) } else { Ok(()) }
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        self.admission.release(self.held);
    }
}

fn response_budget_full() -> ServiceError {
    overloaded("the node's budget of unread responses")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_requests_until_a_permit_is_released() {
        let admission = Arc::new(Admission::new(2, 10 << 20));
        let first = admission.admit(0).unwrap();
        let second = admission.admit(0).unwrap();
        let refused = admission.admit(0).unwrap_err();
        assert_eq!(refused.reason(), "OVERLOADED");
        assert!(refused.retry_after().is_some());
        drop(first);
        drop(admission.admit(0).unwrap());
        drop(second);
        assert_eq!(admission.held(), (0, 0));
    }

    #[test]
    fn a_request_that_exceeds_the_byte_budget_reserves_nothing() {
        let admission = Arc::new(Admission::new(100, 1 << 20));
        let held = admission.admit(1 << 19).unwrap();
        assert!(admission.admit(1 << 19).unwrap_err().to_string().contains("request bytes"));
        assert!(admission.admit(u64::MAX).is_err());
        drop(held);
        assert_eq!(admission.held(), (0, 0));
    }

    #[test]
    fn a_response_replaces_its_request_in_the_budget_and_is_refused_beyond_it() {
        let admission = Arc::new(Admission::new(1, 1 << 20));
        let mut first = admission.admit(1000).unwrap();
        first.answered(1 << 19).unwrap();
        assert_eq!((admission.held(), admission.held_answers()), ((0, 0), (1 << 19) + REQUEST_OVERHEAD));
        let mut other = admission.admit(0).unwrap();
        let refused = other.answered(1 << 19).unwrap_err();
        assert_eq!((refused.reason(), refused.retry_after().is_some()), ("OVERLOADED", true));
        let mut none_more = admission.admit(1 << 19).expect("answers keep no request out");
        assert!(none_more.answered(0).is_err(), "what is sent all the same counts");
        assert!(admission.answers_need_room() && admission.admit_answer().is_err());
        drop((first, other, none_more));
        assert_eq!((admission.held(), admission.held_answers()), ((0, 0), 0));
        assert!(!admission.answers_need_room() && admission.admit_answer().is_ok());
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
        let admission = Arc::new(Admission::new(1, 1024));
        let _client = admission.admit(500).unwrap();
        assert!(admission.admit(0).is_err());
        drop(admission.admit_reserved(RESERVED_BYTES / 2).unwrap());
        assert!(admission.admit_reserved(2 * RESERVED_BYTES).is_err());
        let reserved: Vec<_> = (0..RESERVED_REQUESTS).map(|_| admission.admit_reserved(0).unwrap()).collect();
        assert!(admission.admit_reserved(0).is_err());
        drop(reserved);
        assert_eq!(admission.held().0, 1);
    }
}
