//! The locks of transactions that have not ended at a replica, for whoever meets one to wait by.
//!
//! Invariants: a lock is there before the entry that takes it counts as applied, and goes only after what its transaction wrote can
//! be read; where no transaction is going on, all that is paid is one look at a counter.
//!
//! Not here: which commands are locked out (state machine, transactions).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::transaction::{TransactionId, Unfinished};

/// Transactions that one replica holds at a time; they are held in memory.
const TRANSACTIONS_MAX: usize = 16_384;

/// The same in bytes.
const BYTES_MAX: usize = 64 << 20;

/// How a transaction uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// It goes by what it read: others may read as well.
    Read,
    /// It may have written it already, as far as its caller knows.
    Write,
}

/// What one transaction has locked.
pub(crate) struct Locked {
    pub(crate) transaction: Unfinished,
    /// The timestamp that it commits at, at the earliest.
    pub(crate) commit: Timestamp,
    pub(crate) keys: Vec<(Vec<u8>, Access)>,
    /// What it reads all keys of, also those that do not exist.
    pub(crate) ranges: Vec<KeyRange>,
    /// What is held in memory of it.
    pub(crate) bytes: usize,
}

#[derive(Default)]
struct Table {
    keys: BTreeMap<Vec<u8>, Vec<(TransactionId, Access)>>,
    transactions: BTreeMap<TransactionId, Locked>,
    /// Of all transactions.
    ranges: Vec<(KeyRange, TransactionId)>,
    bytes: usize,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Locks {
    /// Transactions that have not ended.
    count: AtomicUsize,
    /// Whether there ever was one since the replica was opened.
    was_used: AtomicBool,
    /// Who waits for any of them.
    waiting: AtomicUsize,
    /// Who waits to read many keys at one moment.
    readers: AtomicUsize,
    table: RwLock<Table>,
    released: Notify,
}

/// Counts somebody who waits.
pub struct Waits<'a>(&'a AtomicUsize);

impl<'a> Waits<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Which keys of an encoded key space somebody reads.
#[derive(Clone, Copy, Debug)]
pub enum Among<'a> {
    /// These.
    Keys(&'a [&'a [u8]]),
    /// All of a range.
    Range(&'a KeyRange),
}

impl Locks {
    /// Whether no transaction is going on.
    pub(crate) fn is_idle(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Notes what a transaction has locked from now on, in the place of what it had.
    pub(crate) fn set(&self, locked: Locked) {
        let mut table = self.table.write();
        let id = locked.transaction.id;
        table.remove(id);
        for (key, access) in &locked.keys {
            table.keys.entry(key.clone()).or_default().push((id, *access));
        }
        table.bytes += locked.bytes;
        table.ranges.extend(locked.ranges.iter().map(|range| (range.clone(), id)));
        table.transactions.insert(id, locked);
        self.was_used.store(true, Ordering::Release);
        self.count.store(table.transactions.len(), Ordering::Release);
        drop(table);
        self.released.notify_waiters();
    }

    /// Forgets transactions that have ended.
    pub(crate) fn end(&self, ended: impl IntoIterator<Item = TransactionId>) {
        let mut table = self.table.write();
        ended.into_iter().for_each(|id| table.remove(id));
        self.count.store(table.transactions.len(), Ordering::Release);
        drop(table);
        self.released.notify_waiters();
    }

    /// Whether no transaction was ever going on since the replica was opened.
    pub(crate) fn is_unused(&self) -> bool {
        !self.was_used.load(Ordering::Acquire)
    }

    /// Whether another transaction may be prepared.
    pub(crate) fn has_room(&self) -> bool {
        let table = self.table.read();
        table.transactions.len() < TRANSACTIONS_MAX && table.bytes < BYTES_MAX
    }

    /// Takes a state while no transaction may have changed these keys that has not changed them in it; else tells which to wait for.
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

    /// While it lives nobody prepares: who reads many keys that are written all the time would wait for ever.
    pub(crate) fn read_first(&self) -> Waits<'_> {
        Waits::new(&self.readers)
    }

    /// Whether somebody waits for a transaction to end.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Whether somebody waits to read many keys.
    pub(crate) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    /// Before all that a replica holds is loaded.
    pub(crate) fn clear(&self) {
        *self.table.write() = Table::default();
        self.count.store(0, Ordering::Release);
    }

    /// Those that have not ended.
    pub(crate) fn unfinished(&self) -> Vec<Unfinished> {
        self.table.read().transactions.values().map(|locked| locked.transaction.clone()).collect()
    }

    /// Of those that keep keys locked, the one that was begun first.
    pub(crate) fn oldest(&self) -> Option<Unfinished> {
        if self.is_idle() {
            return None;
        }
        let table = self.table.read();
        let holding =
            table.transactions.values().map(|locked| &locked.transaction).filter(|one| one.committed.is_none());
        holding.min_by_key(|transaction| transaction.began).cloned()
    }

    /// Whether a transaction that counts keeps a key from being used so.
    pub(crate) fn keeps_out(&self, key: &[u8], access: Access, counts: impl Fn(TransactionId) -> bool) -> bool {
        self.table.read().holders(key, access).any(counts)
    }

    /// Whether a transaction that counts changes any key of a range.
    pub(crate) fn changes_within(&self, range: &KeyRange, counts: impl Fn(TransactionId) -> bool) -> bool {
        self.table.read().writers(range).any(counts)
    }

    /// Who keeps these keys from being used so, or these ranges from being read.
    pub(crate) fn holders<'k>(
        &self,
        keys: impl Iterator<Item = (&'k [u8], Access)>,
        ranges: impl Iterator<Item = KeyRange>,
    ) -> Vec<Unfinished> {
        let table = self.table.read();
        let mut ids: Vec<_> = keys.flat_map(|(key, access)| table.holders(key, access)).collect();
        ranges.for_each(|range| ids.extend(table.writers(&range)));
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().filter_map(|id| Some(table.transactions.get(&id)?.transaction.clone())).collect()
    }

    /// Who may have changed what is read at a timestamp, or now.
    pub(crate) fn writers(&self, among: Among<'_>, at: Option<Timestamp>) -> Vec<TransactionId> {
        let table = self.table.read();
        let mut ids: Vec<TransactionId> = match among {
            Among::Keys(keys) => keys.iter().flat_map(|key| table.holders(key, Access::Read)).collect(),
            Among::Range(range) => table.writers(range).collect(),
        };
        ids.retain(|id| at.is_none_or(|at| table.transactions.get(id).is_some_and(|locked| locked.commit <= at)));
        ids
    }

    /// Waits until none of these has anything locked.
    pub(crate) async fn released(&self, ids: &[TransactionId]) {
        let _waits = Waits::new(&self.waiting);
        loop {
            // It hears of whatever comes after this line.
            let released = self.released.notified();
            if self.have_released(ids) {
                return;
            }
            released.await;
        }
    }

    fn have_released(&self, ids: &[TransactionId]) -> bool {
        let table = self.table.read();
        ids.iter().all(|id| {
            table.transactions.get(id).is_none_or(|locked| locked.keys.is_empty() && locked.ranges.is_empty())
        })
    }
}

impl Table {
    fn remove(&mut self, id: TransactionId) {
        let Some(locked) = self.transactions.remove(&id) else { return };
        self.bytes -= locked.bytes;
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

    /// Those that keep others from reading some key of a range.
    fn writers(&self, range: &KeyRange) -> impl Iterator<Item = TransactionId> {
        let end = if range.end().is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end().as_ref()) };
        let within = self.keys.range::<[u8], _>((Bound::Included(range.start().as_ref()), end));
        within.flat_map(|(_, holders)| holders).filter(|(_, held)| *held == Access::Write).map(|(id, _)| *id)
    }
}
