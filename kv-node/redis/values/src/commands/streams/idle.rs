//! The CLAIM option of XREADGROUP, which takes over the pending entries that have been idle longest.
//!
//! Pending entries are indexed by ID and not by delivery time, so a claim scans all those of its group. It keeps only the
//! entries that it may return in memory.
//!
//! Not here: XCLAIM and XAUTOCLAIM (`pending`).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::group::{self, PendingEntry, now};
use super::id::Id;
use super::stream::Entry;
use crate::db::Db;
use crate::errors::Result;

/// The shortest interval at which a blocked reader checks for entries that were delivered after its last attempt.
const RECHECK_MS_MIN: i64 = 500;

/// An entry, with its idle time and number of deliveries before this command. Both are 0 for a new entry.
pub(super) struct Delivery {
    pub(super) entry: Entry,
    pub(super) idle_ms: i64,
    pub(super) deliveries: i64,
}

impl From<Entry> for Delivery {
    fn from(entry: Entry) -> Self {
        Self { entry, idle_ms: 0, deliveries: 0 }
    }
}

/// The claims of one command, over all its streams.
pub(super) struct IdleClaim {
    min_idle_ms: i64,
    /// The time until another attempt may find an entry, even if no stream changes.
    retry_ms: i64,
}

impl IdleClaim {
    pub(super) fn new(min_idle_ms: i64) -> Self {
        // A delivery to another consumer does not wake every blocked reader. That entry stays unclaimable for this long.
        Self { min_idle_ms, retry_ms: min_idle_ms.max(RECHECK_MS_MIN) }
    }

    /// Returns how long a reader that found nothing may sleep, which is never 0. A timeout of 0 is unlimited.
    pub(super) fn sleep_ms(&self, timeout_ms: u64) -> u64 {
        let retry_ms = self.retry_ms.unsigned_abs();
        if timeout_ms == 0 { retry_ms } else { retry_ms.min(timeout_ms) }
    }

    /// Assigns up to `count` idle entries to the consumer. An entry that was deleted from the stream stays pending, as
    /// in Redis.
    pub(super) fn take(
        &mut self,
        db: &mut Db,
        key: &Bytes,
        name: &Bytes,
        consumer: &Bytes,
        count: u64,
    ) -> Result<Vec<Delivery>> {
        let now = now(db);
        let (mut stream, group) = group::open(db, key, name, "")?;
        let all = stream.pending_between(&group, None, Id::MIN, Id::MAX)?;
        let scanned_bytes = (all.end - all.start) * size_of::<PendingEntry>() as u64;
        let main = &mut stream.trees.main;
        let mut oldest = BTreeMap::new();
        stream.trees.index.visit(all, |(index_key, value)| {
            let pending = PendingEntry::decode(Id::of_key(&index_key)?, value)?;
            let idle_ms = pending.idle(now);
            let order = (pending.delivered, pending.id);
            let is_full = oldest.len() as u64 == count;
            if idle_ms < self.min_idle_ms {
                self.retry_ms = self.retry_ms.min(self.min_idle_ms - idle_ms);
            } else if (!is_full || oldest.last_key_value().is_some_and(|(last, _)| order < *last))
                && let Some(fields) = main.get(&pending.id.key())?
            {
                let entry = (pending.id, Some(fields));
                oldest.insert(order, Delivery { entry, idle_ms, deliveries: pending.deliveries });
                if is_full {
                    oldest.pop_last();
                }
            }
            Ok(())
        })?;
        for &Delivery { entry: (id, _), deliveries, .. } in oldest.values() {
            let deliveries = deliveries.saturating_add(1);
            stream.put_pending(&group, &PendingEntry { id, consumer: consumer.clone(), delivered: now, deliveries })?;
        }
        db.count_scan(scanned_bytes)?;
        Ok(oldest.into_values().collect())
    }
}
