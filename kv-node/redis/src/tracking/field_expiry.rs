//! Invalidates cached hashes whose fields expire. A field expires without a write, so no watch reports it. Instead, the
//! node asks in the background for the earliest deadline of each hash that a tracking client has read.
//!
//! Invariants: a hash whose deadline cannot be read or remembered is invalidated immediately.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_proto::slot::Slot;
use kv_resp::Reply;
use tokio::time::{Instant, sleep};

use super::{MAINTENANCE_INTERVAL, Tracking, TrackingState};
use crate::sizes::ask;

/// The memory limit of one set of timers.
const TIMERS_BYTES_MAX: usize = 8 << 20;
const TIMER_OVERHEAD_BYTES: usize = 128;
const CONCURRENT_LOOKUPS_MAX: usize = 256;
/// A later deadline is looked up again after this time, in case the clocks have moved.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// A database number and a key.
type Key = (u32, Bytes);

/// A bounded set of hashes, each with the time of its next lookup.
#[derive(Default)]
pub(super) struct HashTimers {
    due: BTreeMap<Key, Instant>,
    bytes: usize,
}

impl HashTimers {
    /// Returns false if the set is full.
    fn insert(&mut self, database: u32, key: &Bytes, due: Instant) -> bool {
        let has_room = self.bytes < TIMERS_BYTES_MAX;
        if has_room && self.due.insert((database, Bytes::copy_from_slice(key)), due).is_none() {
            self.bytes += key.len() + TIMER_OVERHEAD_BYTES;
        }
        has_room
    }

    fn take_due(&mut self, now: Instant) -> Vec<Key> {
        let keys: Vec<Key> = self.due.iter().filter(|(_, due)| **due <= now).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.due.remove(key);
            self.bytes -= key.1.len() + TIMER_OVERHEAD_BYTES;
        }
        keys
    }
}

impl Tracking {
    /// Schedules a lookup for hashes that a tracking client has read.
    pub(crate) fn hashes_read(&self, database: u32, keys: &[Bytes]) {
        for key in keys {
            let mut state = self.state.lock();
            if !state.read_hashes.insert(database, key, Instant::now()) {
                state.table.changed(database, slice::from_ref(key));
            }
        }
    }

    /// Runs the lookups that are due. Never returns.
    pub(super) async fn expire_fields(&self) {
        loop {
            sleep(MAINTENANCE_INTERVAL).await;
            stream::iter(self.due_hashes()).for_each_concurrent(CONCURRENT_LOOKUPS_MAX, |key| self.look_up(key)).await;
        }
    }

    fn due_hashes(&self) -> Vec<Key> {
        // A lookup would create a database that has been deleted.
        let databases = self.node.databases();
        let TrackingState { table, read_hashes, expiring_hashes, .. } = &mut *self.state.lock();
        let mut keys = [expiring_hashes, read_hashes].map(|timers| timers.take_due(Instant::now())).concat();
        keys.retain(|(database, key)| databases.contains(database) && table.may_be_cached(*database, key));
        keys
    }

    async fn look_up(&self, (database, key): Key) {
        let words = vec!["OBJECT".into(), "FIELDTTL".into(), key.clone()];
        let reply = ask(&*self.node, self.node.queue_id(database, Slot::of(&key)), words).await;
        let mut state = self.state.lock();
        let is_valid = match reply {
            Some(Reply::Null) => true,
            Some(Reply::Integer(ms @ 1..)) => {
                let due = Instant::now() + Duration::from_millis(ms.unsigned_abs()).min(RECHECK_INTERVAL);
                state.expiring_hashes.insert(database, &key, due)
            }
            // Fields cannot expire while a leader runs an older build.
            Some(Reply::Error(text)) => text.starts_with("ERR unknown subcommand"),
            Some(_) | None => false,
        };
        if !is_valid {
            state.table.changed(database, &[key]);
        }
    }
}
