//! Orders transactions that wait for locks, oldest first.
//!
//! All shard leaders use the same order, so two transactions that need the same keys rarely lock one each and deadlock.
//! The queue is advisory and in one node's memory: correctness does not depend on it. An ordinary write that has lost
//! a lock to a transaction joins it too. Any write that has lost a lock also claims the keys and ranges of its
//! conditions.
//!
//! Invariants: dropping a ticket leaves the queue; a claim on a condition delays only transactions that change its keys.
//!
//! Not here: the locks (kv-raft); how a write waits (`lock_wait`); bounding the queue (`coordinator_queue`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_raft::transaction::TransactionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::timeout;

/// A transaction's priority: the timestamp of its first attempt, then its id. Lower is older.
pub type TransactionAge = (u64, Option<TransactionId>);

/// The transactions that wait to change one key, with the state of each of their tickets. A resent request adds a
/// ticket.
type Line = BTreeMap<TransactionAge, Vec<Arc<TicketState>>>;

#[derive(Default)]
struct TicketState {
    /// Signals that the ticket has become the first for one of its keys.
    advanced: Notify,
    /// Whether the write has stopped waiting, and is on its way through the log.
    is_proposed: AtomicBool,
}

/// The encoded keys and ranges that a write only reads.
#[derive(Default)]
pub struct ReadSet {
    /// The keys of its conditions.
    pub keys: BTreeSet<Bytes>,
    /// The ranges of its conditions.
    pub ranges: Vec<KeyRange>,
}

impl ReadSet {
    fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key))
    }
}

/// A ticket's claim on its conditions.
struct Reader {
    age: TransactionAge,
    reads: ReadSet,
    state: Arc<TicketState>,
}

/// The transactions that wait for locks on this node, by key and age.
#[derive(Default)]
pub struct LockQueue {
    /// Number of tickets.
    count: AtomicUsize,
    by_key: Mutex<HashMap<Bytes, Line>>,
    readers: Mutex<Vec<Reader>>,
    left: Notify,
}

/// A transaction's entry in the [`LockQueue`].
pub struct LockTicket<'q> {
    queue: &'q LockQueue,
    age: TransactionAge,
    keys: Vec<Bytes>,
    has_claimed_reads: bool,
    state: Arc<TicketState>,
}

impl LockQueue {
    /// Queues a transaction for the keys that it will change.
    pub fn enter<'k>(&self, age: TransactionAge, keys: impl Iterator<Item = &'k [u8]>) -> LockTicket<'_> {
        let keys: Vec<_> = keys.map(Bytes::copy_from_slice).collect();
        let state = Arc::default();
        let mut by_key = self.by_key.lock();
        for key in &keys {
            by_key.entry(key.clone()).or_default().entry(age).or_default().push(Arc::clone(&state));
        }
        self.count.fetch_add(1, Ordering::AcqRel);
        LockTicket { queue: self, age, keys, has_claimed_reads: false, state }
    }

    /// Returns the oldest transaction queued for any of `keys`, if it is older than `age`.
    pub fn older<'k>(&self, age: TransactionAge, keys: impl Iterator<Item = &'k [u8]>) -> Option<TransactionAge> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let by_key = self.by_key.lock();
        let first = keys.filter_map(|key| by_key.get(key)?.keys().next().copied()).min();
        first.filter(|first| *first < age)
    }

    /// Returns the oldest write that has claimed a condition on any of the `changed` keys, if it is older than `age`.
    pub fn older_reader(&self, age: TransactionAge, changed: &[Bytes]) -> Option<TransactionAge> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.readers.lock().iter().filter(|reader| reader.precedes(age, changed)).map(|reader| reader.age).min()
    }

    /// Returns a future that completes when any ticket is dropped after this call.
    pub fn left(&self) -> Notified<'_> {
        self.left.notified()
    }
}

impl Reader {
    fn precedes(&self, age: TransactionAge, changed: &[Bytes]) -> bool {
        self.age < age && changed.iter().any(|key| self.reads.contains(key))
    }
}

impl LockTicket<'_> {
    /// Makes younger transactions yield if they change the keys that this write reads. Only the first call counts.
    pub fn claim_reads(&mut self, reads: impl FnOnce() -> ReadSet) {
        if std::mem::replace(&mut self.has_claimed_reads, true) {
            return;
        }
        let mut reads = reads();
        for key in &self.keys {
            reads.keys.remove(key);
        }
        if !(reads.keys.is_empty() && reads.ranges.is_empty()) {
            self.queue.readers.lock().push(Reader { age: self.age, reads, state: Arc::clone(&self.state) });
        }
    }

    /// Returns the oldest transaction that is ahead of this ticket for any of its keys.
    #[must_use]
    pub fn ahead(&self) -> Option<TransactionAge> {
        self.queue.older(self.age, self.keys.iter().map(|key| &**key))
    }

    /// Records whether the ticket's write is on its way through the log.
    pub fn set_proposed(&self, is_proposed: bool) {
        self.state.is_proposed.store(is_proposed, Ordering::Release);
    }

    /// Returns whether an older write that changes or reads one of the ticket's keys is on its way through the log.
    #[must_use]
    pub fn is_behind_proposal(&self) -> bool {
        let is_proposed = |state: &TicketState| state.is_proposed.load(Ordering::Acquire);
        let reads_first = |reader: &Reader| is_proposed(&reader.state) && reader.precedes(self.age, &self.keys);
        if self.queue.readers.lock().iter().any(reads_first) {
            return true;
        }
        let by_key = self.queue.by_key.lock();
        let older = self.keys.iter().filter_map(|key| by_key.get(key)).flat_map(|line| line.range(..self.age));
        older.flat_map(|(_, tickets)| tickets).any(|state| is_proposed(state))
    }

    /// Waits until the ticket is the first for all its keys, or until the same transaction has been the first for
    /// `stall_timeout`. A departure wakes only the next ticket, so a long queue costs no more than a short one.
    pub async fn await_front(&self, stall_timeout: Duration) {
        let mut stalled = None;
        while let Some(first) = self.ahead().filter(|first| Some(*first) != stalled) {
            stalled = timeout(stall_timeout, self.state.advanced.notified()).await.is_err().then_some(first);
        }
    }
}

impl Drop for LockTicket<'_> {
    fn drop(&mut self) {
        if self.has_claimed_reads {
            self.queue.readers.lock().retain(|reader| !Arc::ptr_eq(&reader.state, &self.state));
        }
        let mut by_key = self.queue.by_key.lock();
        for key in &self.keys {
            if let Some(waiting) = by_key.get_mut(key) {
                if let Some(tickets) = waiting.get_mut(&self.age) {
                    tickets.retain(|state| !Arc::ptr_eq(state, &self.state));
                    if tickets.is_empty() {
                        waiting.remove(&self.age);
                    }
                }
                // Any other signal would restart the stall timeout of a ticket that was the first already.
                if let Some((_, tickets)) = waiting.first_key_value().filter(|(age, _)| **age > self.age) {
                    tickets.iter().for_each(|state| state.advanced.notify_one());
                }
                if waiting.is_empty() {
                    by_key.remove(key);
                }
            }
        }
        self.queue.count.fetch_sub(1, Ordering::AcqRel);
        drop(by_key);
        self.queue.left.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::iter::once;
    use std::pin::pin;

    use futures::{FutureExt as _, poll};
    use tokio::time::sleep;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_millis(20);

    #[tokio::test(start_paused = true)]
    async fn a_departure_wakes_only_the_next_waiter() {
        let queue = LockQueue::default();
        let [first, second, third] = [1, 2, 3].map(|began| queue.enter((began, None), once(b"k".as_slice())));
        let mut front = pin!(second.await_front(STALL_TIMEOUT));
        assert!(poll!(&mut front).is_pending());
        drop(first);
        assert!(poll!(front).is_ready());
        assert!(third.state.advanced.notified().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_stops_waiting_for_the_front_only_if_the_queue_stalls() {
        let queue = LockQueue::default();
        let [first, _second, third] = [1, 2, 3].map(|began| queue.enter((began, None), once(b"k".as_slice())));
        let mut front = pin!(third.await_front(STALL_TIMEOUT));
        assert!(poll!(&mut front).is_pending());
        drop(first);
        sleep(STALL_TIMEOUT * 2).await;
        assert!(poll!(&mut front).is_pending(), "the queue has advanced");
        sleep(STALL_TIMEOUT * 2).await;
        assert!(poll!(front).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn the_departure_of_a_younger_waiter_does_not_prolong_a_stall() {
        let queue = LockQueue::default();
        let _stuck = queue.enter((1, None), once(b"a".as_slice()));
        let waiter = queue.enter((2, None), [b"a".as_slice(), b"b"].into_iter());
        let mut front = pin!(waiter.await_front(STALL_TIMEOUT));
        assert!(poll!(&mut front).is_pending());
        drop(queue.enter((3, None), once(b"b".as_slice())));
        sleep(STALL_TIMEOUT * 2).await;
        assert!(poll!(front).is_ready());
    }

    #[test]
    fn a_claim_on_conditions_delays_only_younger_writers_of_their_keys() {
        let queue = LockQueue::default();
        let mut reader = queue.enter((5, None), once(b"own".as_slice()));
        reader.claim_reads(|| ReadSet { keys: ["x".into()].into(), ranges: vec![KeyRange::new("a", "c").unwrap()] });
        let yields = |began, key: &'static str| queue.older_reader((began, None), &[key.into()]).is_some();
        assert_eq!(["a", "b", "c", "x", "y"].map(|key| yields(6, key)), [true, true, false, true, false]);
        assert!(!yields(5, "b") && !yields(4, "b"));
        assert_eq!(queue.older((6, None), once(b"x".as_slice())), None, "other readers need not yield");
        let writer = queue.enter((6, None), once(b"b".as_slice()));
        assert!(!writer.is_behind_proposal());
        reader.set_proposed(true);
        assert!(writer.is_behind_proposal());
        drop(reader);
        assert!(!yields(6, "b"));
    }

    #[test]
    fn the_oldest_waiter_for_a_key_is_first() {
        let queue = LockQueue::default();
        let keys = |names: &'static [&'static str]| names.iter().map(|name| name.as_bytes());
        let older = |age, names| queue.older((age, None), keys(names)).map(|(began, _)| began);
        assert_eq!(older(9, &["a"]), None);
        let (young, old) = (queue.enter((7, None), keys(&["a", "b"])), queue.enter((3, None), keys(&["b", "c"])));
        assert_eq!(
            [older(3, &["b", "c"]), older(7, &["a", "b"]), older(4, &["c"]), older(4, &["a", "d"])],
            [None, Some(3), Some(3), None]
        );
        let again = queue.enter((3, None), keys(&["b"]));
        drop(old);
        assert_eq!(older(7, &["a", "b"]), Some(3), "it came twice");
        drop(again);
        assert_eq!(older(7, &["a", "b"]), None);
        drop(young);
        assert!(queue.by_key.lock().is_empty() && older(9, &["a"]).is_none());
    }
}
