//! A replica's in-memory lock table for prepared cross-shard transactions. Conflicting reads and writes wait on it.
//!
//! Invariants: a lock is visible before its entry counts as applied, and is released only after the transaction's
//! writes are readable; without transactions, a check costs one atomic load.
//!
//! Not here: rejecting conflicting commands when they are applied (`state_machine::transactions`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::transaction::{TransactionId, UnresolvedTransaction};

/// The maximum number of unresolved transactions per replica, because they are kept in memory.
const TRANSACTIONS_MAX: usize = 16_384;

/// The maximum total size of a replica's unresolved transactions.
const BYTES_MAX: usize = 64 << 20;

/// The same limit for staged transactions. It is separate, so that they cannot crowd out the others.
const STAGED_BYTES_MAX: usize = 1 << 30;

/// The table remembers the transactions of this many removals, for the scans that were in progress meanwhile.
const REMOVED_MAX: usize = 512;

/// A lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// A shared lock: the transaction depends on the key's value.
    Read,
    /// An exclusive lock: the client may already consider the write committed.
    Write,
}

/// The locks of one transaction.
pub(crate) struct Locked {
    pub(crate) transaction: UnresolvedTransaction,
    /// The earliest possible commit timestamp.
    pub(crate) commit: Timestamp,
    pub(crate) keys: Vec<(Vec<u8>, Access)>,
    /// Shared range locks, which also cover absent keys.
    pub(crate) ranges: Vec<KeyRange>,
    /// The transaction's size in memory.
    pub(crate) bytes: usize,
    /// Signals that this leader has queued the step that releases the locks.
    pub(crate) finish_queued: Arc<Notify>,
}

#[derive(Default)]
struct Table {
    keys: BTreeMap<Vec<u8>, Vec<(TransactionId, Access)>>,
    transactions: BTreeMap<TransactionId, Locked>,
    /// The range locks of all transactions.
    ranges: Vec<(KeyRange, TransactionId)>,
    bytes: usize,
    staged_bytes: usize,
    /// The number of times that a transaction was removed or replaced.
    removals: u64,
    /// The transactions of the last removals, oldest first.
    removed: VecDeque<TransactionId>,
}

/// A replica's lock table.
#[derive(Default)]
pub(crate) struct Locks {
    /// The number of unresolved transactions.
    count: AtomicUsize,
    /// Whether any transaction was registered since the replica was opened.
    was_used: AtomicBool,
    /// The number of tasks waiting for a transaction.
    waiting: AtomicUsize,
    /// The number of waiting multi-key reads.
    readers: AtomicUsize,
    table: RwLock<Table>,
    released: Notify,
}

/// Counts a waiter until it is dropped.
pub struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The encoded keys that a read covers.
#[derive(Clone, Copy, Debug)]
pub enum ReadKeys<'a> {
    /// Individual keys.
    Keys(&'a [&'a [u8]]),
    /// A key range.
    Range(&'a KeyRange),
}

impl Locks {
    /// Returns whether there are no unresolved transactions.
    pub(crate) fn is_idle(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Replaces the locks of a transaction.
    pub(crate) fn set(&self, locked: Locked) {
        let mut table = self.table.write();
        let id = locked.transaction.id;
        table.remove(id);
        for (key, access) in &locked.keys {
            table.keys.entry(key.clone()).or_insert_with(|| Vec::with_capacity(1)).push((id, *access));
        }
        *table.bytes_of(&locked) += locked.bytes;
        table.ranges.extend(locked.ranges.iter().map(|range| (range.clone(), id)));
        table.transactions.insert(id, locked);
        self.was_used.store(true, Ordering::Release);
        self.count.store(table.transactions.len(), Ordering::Release);
        drop(table);
        self.released.notify_waiters();
    }

    /// Removes resolved transactions and wakes their waiters.
    pub(crate) fn end(&self, ended: impl IntoIterator<Item = TransactionId>) {
        let mut table = self.table.write();
        ended.into_iter().for_each(|id| table.remove(id));
        self.count.store(table.transactions.len(), Ordering::Release);
        drop(table);
        self.released.notify_waiters();
    }

    /// Returns whether no transaction was registered since the replica was opened.
    pub(crate) fn is_unused(&self) -> bool {
        !self.was_used.load(Ordering::Acquire)
    }

    /// Whether another transaction may be prepared.
    pub(crate) fn has_room(&self, is_staged: bool) -> bool {
        let table = self.table.read();
        let fits = if is_staged { table.staged_bytes < STAGED_BYTES_MAX } else { table.bytes < BYTES_MAX };
        fits && table.transactions.len() < TRANSACTIONS_MAX
    }

    /// Returns whether a staged transaction holds locks.
    pub(crate) fn has_staged(&self) -> bool {
        !self.is_idle() && self.table.read().staged_bytes > 0
    }

    /// Runs `take` while none of `keys` is write-locked. Otherwise returns the transactions to wait for.
    pub(crate) fn between<T>(&self, keys: &[&[u8]], take: impl Fn() -> T) -> Result<T, Vec<TransactionId>> {
        if self.is_unused() {
            let taken = take();
            if self.is_unused() {
                return Ok(taken);
            }
        }
        let table = self.table.read();
        let writers: Vec<_> = keys.iter().flat_map(|key| table.holders(key, Access::Read)).collect();
        if writers.is_empty() { Ok(take()) } else { Err(writers) }
    }

    /// Delays new prepares until the guard is dropped, so that a multi-key read of busy keys does not starve.
    pub(crate) fn read_first(&self) -> WaiterGuard<'_> {
        WaiterGuard::new(&self.readers)
    }

    /// Counts a task as waiting for a transaction until the guard is dropped.
    pub(crate) fn count_waiter(&self) -> WaiterGuard<'_> {
        WaiterGuard::new(&self.waiting)
    }

    /// Returns whether a task is waiting for a transaction.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Returns whether a multi-key read is waiting.
    pub(crate) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    /// Empties the table before the replica's transactions are reloaded.
    pub(crate) fn clear(&self) {
        let mut table = self.table.write();
        *table = Table { removals: table.removals + 1, ..Table::default() };
        self.count.store(0, Ordering::Release);
    }

    /// Returns the current count of removals, to pass to [`Locks::held_since`] later.
    pub(crate) fn removals(&self) -> u64 {
        self.table.read().removals
    }

    /// Returns the transactions that were in the table at any time since it had this count of [`Locks::removals`], or
    /// `None` if it has forgotten some.
    pub(crate) fn held_since(&self, removals: u64) -> Option<BTreeSet<TransactionId>> {
        let table = self.table.read();
        let earlier = table.removed.len().checked_sub(usize::try_from(table.removals - removals).ok()?)?;
        Some(table.removed.range(earlier..).chain(table.transactions.keys()).copied().collect())
    }

    /// Returns the unresolved transactions.
    pub(crate) fn unfinished(&self) -> Vec<UnresolvedTransaction> {
        self.table.read().transactions.values().map(|locked| locked.transaction.clone()).collect()
    }

    /// Returns a transaction if it is prepared.
    pub(crate) fn prepared(&self, id: TransactionId) -> Option<UnresolvedTransaction> {
        let table = self.table.read();
        table.transactions.get(&id).map(|locked| &locked.transaction).filter(|one| one.committed.is_none()).cloned()
    }

    /// Returns the oldest transaction that still holds locks.
    pub(crate) fn oldest(&self) -> Option<UnresolvedTransaction> {
        if self.is_idle() {
            return None;
        }
        let table = self.table.read();
        let prepared =
            table.transactions.values().map(|locked| &locked.transaction).filter(|one| one.committed.is_none());
        prepared.min_by_key(|transaction| transaction.began).cloned()
    }

    /// Returns whether a transaction selected by `counts` holds a lock that conflicts with this access.
    pub(crate) fn keeps_out(&self, key: &[u8], access: Access, counts: impl Fn(TransactionId) -> bool) -> bool {
        self.table.read().holders(key, access).any(counts)
    }

    /// Returns whether a transaction selected by `counts` holds a write lock in `range`.
    pub(crate) fn changes_within(&self, range: &KeyRange, counts: impl Fn(TransactionId) -> bool) -> bool {
        self.table.read().writers(range).any(counts)
    }

    /// Returns the transactions that conflict with these key accesses or range reads.
    pub(crate) fn holders<'k>(
        &self,
        keys: impl Iterator<Item = (&'k [u8], Access)>,
        ranges: impl Iterator<Item = KeyRange>,
    ) -> Vec<UnresolvedTransaction> {
        let table = self.table.read();
        let mut ids: Vec<_> = keys.flat_map(|(key, access)| table.holders(key, access)).collect();
        ranges.for_each(|range| ids.extend(table.writers(&range)));
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().filter_map(|id| Some(table.transactions.get(&id)?.transaction.clone())).collect()
    }

    /// Returns the transactions whose writes may be visible to a read at `at`, or to a read of the latest state.
    pub(crate) fn writers(&self, among: ReadKeys<'_>, at: Option<Timestamp>) -> Vec<TransactionId> {
        let table = self.table.read();
        let mut ids: Vec<TransactionId> = match among {
            ReadKeys::Keys(keys) => keys.iter().flat_map(|key| table.holders(key, Access::Read)).collect(),
            ReadKeys::Range(range) => table.writers(range).collect(),
        };
        ids.dedup();
        ids.retain(|id| at.is_none_or(|at| table.transactions.get(id).is_some_and(|locked| locked.commit <= at)));
        ids
    }

    /// Waits until these transactions hold no locks.
    pub(crate) async fn released(&self, ids: &[TransactionId]) {
        let _waits = self.count_waiter();
        loop {
            // Subscribe before checking, so that no notification is missed.
            let released = self.released.notified();
            if self.have_released(ids) {
                return;
            }
            released.await;
        }
    }

    /// Returns the signal [`Locked::finish_queued`] of an unresolved transaction.
    pub(crate) fn finish_queued(&self, id: TransactionId) -> Option<Arc<Notify>> {
        self.table.read().transactions.get(&id).map(|locked| Arc::clone(&locked.finish_queued))
    }

    fn have_released(&self, ids: &[TransactionId]) -> bool {
        let table = self.table.read();
        ids.iter().all(|id| {
            table.transactions.get(id).is_none_or(|locked| locked.keys.is_empty() && locked.ranges.is_empty())
        })
    }
}

impl Table {
    /// Returns the total that a transaction's size counts towards.
    fn bytes_of(&mut self, locked: &Locked) -> &mut usize {
        if locked.transaction.is_staged { &mut self.staged_bytes } else { &mut self.bytes }
    }

    fn remove(&mut self, id: TransactionId) {
        let Some(locked) = self.transactions.remove(&id) else { return };
        self.removals += 1;
        if self.removed.len() == REMOVED_MAX {
            self.removed.pop_front();
        }
        self.removed.push_back(id);
        *self.bytes_of(&locked) -= locked.bytes;
        if !locked.ranges.is_empty() {
            self.ranges.retain(|(_, reading)| *reading != id);
        }
        for (key, _) in locked.keys {
            let Some(holders) = self.keys.get_mut(&key) else { continue };
            holders.retain(|(holder, _)| *holder != id);
            if holders.is_empty() {
                self.keys.remove(&key);
            }
        }
    }

    fn holders(&self, key: &[u8], access: Access) -> impl Iterator<Item = TransactionId> {
        let holders = self.keys.get(key).into_iter().flatten();
        let holders = holders.filter(move |(_, held)| access == Access::Write || *held == Access::Write);
        let ranges = if access == Access::Write { self.ranges.as_slice() } else { &[] };
        let reading = ranges.iter().filter(move |(range, _)| range.contains(key));
        holders.map(|(id, _)| *id).chain(reading.map(|(_, id)| *id))
    }

    /// Returns the transactions with a write lock in `range`.
    fn writers(&self, range: &KeyRange) -> impl Iterator<Item = TransactionId> {
        let end = if range.end().is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end().as_ref()) };
        let within = self.keys.range::<[u8], _>((Bound::Included(range.start().as_ref()), end));
        within.flat_map(|(_, holders)| holders).filter(|(_, held)| *held == Access::Write).map(|(id, _)| *id)
    }
}
