//! A node's schedules of Redis hashes whose fields expire, and of large Redis values that expire.
//!
//! They belong to the request server, because restores and imports publish large values with ordinary batches.
//!
//! Not here: the scheduled work, and the other sources of entries (`redis`).

use std::time::Duration;

use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::pb::v1::BatchWriteRequest;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::redis_rows::{Sort, database};
use kv_raft::clock::Clock;
use kv_values::deadlines::{HashKey, HeadDeadlines, PagedValue, Schedule, Subject};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The shares of the memory budget that the schedules may take, as divisors.
const HASHES_BUDGET_DIVISOR: u64 = 32;
const VALUES_BUDGET_DIVISOR: u64 = 64;

/// A timer reads the node's clock at least this often, because the clock may step.
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// A schedule whose entries can be awaited. Times are Unix time in milliseconds.
pub(crate) struct Timers<S, V> {
    schedule: Mutex<Schedule<S, V>>,
    has_new_first: Notify,
}

impl<S: Subject, V: Copy + Ord> Timers<S, V> {
    fn new(bytes_max: u64) -> Self {
        Self { schedule: Mutex::new(Schedule::new(bytes_max as usize)), has_new_first: Notify::new() }
    }

    pub(crate) fn insert(&self, subject: S, due: u64, value: V) {
        let mut schedule = self.schedule.lock();
        let first = schedule.next_due();
        schedule.insert(subject, due, value);
        if schedule.next_due() != first {
            self.has_new_first.notify_one();
        }
    }

    /// Waits until entries are due, and takes up to `most`. Only one task may call this.
    pub(crate) async fn take_due(&self, clock: &Clock, most: usize) -> Vec<(S, V)> {
        loop {
            let now = clock.millis().unwrap_or(0);
            let (due, next) = {
                let mut schedule = self.schedule.lock();
                (schedule.take_due(now, most), schedule.next_due())
            };
            if !due.is_empty() {
                return due;
            }
            let changed = self.has_new_first.notified();
            match next {
                Some(next) => {
                    _ = timeout(Duration::from_millis(next.saturating_sub(now)).min(SLEEP_MAX), changed).await
                }
                None => changed.await,
            }
        }
    }
}

/// The background work that this node knows of, also in shards that it does not lead.
pub(crate) struct RedisDeadlines {
    pub(crate) hashes: Timers<HashKey, ()>,
    /// Each entry has the version up to which a head has linked the value's rows.
    pub(crate) values: Timers<PagedValue, u64>,
}

impl RedisDeadlines {
    pub(super) fn new(memory_budget: u64) -> Self {
        Self {
            hashes: Timers::new(memory_budget / HASHES_BUDGET_DIVISOR),
            values: Timers::new(memory_budget / VALUES_BUDGET_DIVISOR),
        }
    }

    /// Schedules the deadlines of a head that was committed at this version.
    pub(crate) fn add(&self, database: u32, HeadDeadlines { fields, pages }: HeadDeadlines, version: u64) {
        if let Some((key, due)) = fields {
            self.hashes.insert((database, key), due, ());
        }
        if let Some((id, due)) = pages {
            self.values.insert((database, id), due, version);
        }
    }

    /// Schedules the heads of a committed batch that publishes a large value, which may expire before a search sees it.
    pub(super) fn add_published(&self, batch: &BatchWriteRequest, cipher: Option<&TenantCipher>, version: u64) {
        let Some(database) = batch.header.as_ref().and_then(|header| database(&header.keyspace)) else { return };
        if !batch.conditions.iter().any(|condition| Sort::Owner.matches(&condition.key)) {
            return;
        }
        for operation in &batch.operations {
            let Some(Operation::Put(put)) = &operation.operation else { continue };
            let value = cipher.map_or_else(|| Some(put.value.clone()), |cipher| cipher.decrypt(&put.key, &put.value));
            let when = put.expiry.as_ref().and_then(|expiry| expiry.when.as_ref());
            let expires = if let Some(When::AtMs(at)) = when { Some(*at) } else { None };
            if let Some(head) = value.and_then(|value| HeadDeadlines::of(&put.key, &value, expires)) {
                self.add(database, head, version);
            }
        }
    }

    /// Returns whether a schedule has dropped an entry that is due by `until`, which only a search can find again.
    pub(crate) fn take_overflow(&self, until: u64) -> bool {
        let has_dropped_hashes = self.hashes.schedule.lock().take_overflow(until);
        let has_dropped_values = self.values.schedule.lock().take_overflow(until);
        has_dropped_hashes || has_dropped_values
    }
}
