//! The tracking table: which clients of this node may have cached which keys.
//!
//! Invariants: a key is listed under its client exactly while the client is listed under the key. A key that is evicted
//! from a full table is invalidated.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use kv_values::db::allows;

use super::tracker::Tracker;
use crate::client::{Client, reads_any};

/// The memory limit of the table. Unit tests have a small one, so that they can reach it.
const TABLE_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// The memory charged for each key of each client, in addition to the key's name.
const ENTRY_OVERHEAD_BYTES: usize = 320;
/// One eviction removes this fraction of a client's keys, so that searching for the largest client is rare.
const EVICTION_DIVISOR: usize = 16;

#[derive(Default)]
pub(super) struct TrackingTable {
    /// Indexed by client ID.
    trackers: BTreeMap<u64, Tracker>,
    /// The IDs of the clients in broadcast mode.
    broadcast_ids: BTreeSet<u64>,
    /// Client IDs by database and key.
    readers: BTreeMap<u32, HashMap<Bytes, BTreeSet<u64>>>,
    bytes: usize,
}

fn weight(key: &[u8]) -> usize {
    key.len() + ENTRY_OVERHEAD_BYTES
}

impl TrackingTable {
    pub(super) fn add_client(
        &mut self,
        client: &Arc<Client>,
        prefixes: BTreeSet<Bytes>,
        redirect: Option<&Arc<Client>>,
    ) {
        if !prefixes.is_empty() {
            self.broadcast_ids.insert(client.id);
        }
        let tracker = self.trackers.entry(client.id).or_insert_with(|| Tracker::new(Arc::clone(client)));
        tracker.prefixes = prefixes;
        tracker.redirect = redirect.map(|target| (target.id, Arc::downgrade(target)));
    }

    pub(super) fn remove_client(&mut self, id: u64) {
        self.forget_some(id, usize::MAX);
        self.trackers.remove(&id);
        self.broadcast_ids.remove(&id);
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.trackers.values().map(|tracker| &*tracker.client)
    }

    pub(super) fn broadcast_clients(&self) -> impl Iterator<Item = &Client> {
        self.broadcast_ids.iter().filter_map(|id| Some(&*self.trackers.get(id)?.client))
    }

    pub(super) fn prefixes(&self, id: u64) -> BTreeSet<Bytes> {
        self.trackers.get(&id).map(|tracker| tracker.prefixes.clone()).unwrap_or_default()
    }

    pub(super) fn key_count(&self) -> usize {
        self.readers.values().map(HashMap::len).sum()
    }

    pub(super) fn has_keys(&self, database: u32) -> bool {
        self.readers.contains_key(&database)
    }

    pub(super) fn may_be_cached(&self, database: u32, key: &Bytes) -> bool {
        !self.broadcast_ids.is_empty() || self.readers.get(&database).is_some_and(|readers| readers.contains_key(key))
    }

    /// Registers a read. `watched` is its database, or `None` if changes of that database may currently be missed.
    pub(super) fn begin_read(&mut self, id: u64, watched: Option<u32>, keys: &[Bytes]) {
        for key in keys {
            let Some(tracker) = self.trackers.get_mut(&id) else { return };
            // Copy the key: a slice would keep the whole read buffer alive.
            let key = Bytes::copy_from_slice(key);
            tracker.begin_read(key.clone(), watched.is_some());
            if let Some(database) = watched
                && tracker.prefixes.is_empty()
                && tracker.keys.insert((database, key.clone()))
            {
                tracker.bytes += weight(&key);
                self.bytes += weight(&key);
                self.readers.entry(database).or_default().entry(key).or_default().insert(id);
                self.evict();
            }
        }
    }

    pub(super) fn end_read(&mut self, id: u64, keys: &[Bytes]) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            keys.iter().for_each(|key| tracker.end_read(key));
        }
    }

    /// Sends one invalidation for each key to a client.
    pub(super) fn invalidate(&mut self, id: u64, keys: &[Bytes]) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            keys.chunks(1).for_each(|key| tracker.invalidate(key));
        }
    }

    /// Invalidates keys for all clients that may have cached them.
    pub(super) fn changed(&mut self, database: u32, keys: &[Bytes]) {
        self.invalidate_readers(database, keys);
        self.broadcast(database, keys);
    }

    /// Invalidates keys for the clients that have read them, and stops tracking them until their next read.
    pub(super) fn invalidate_readers(&mut self, database: u32, keys: &[Bytes]) {
        for key in keys {
            let ids = self.readers.get(&database).and_then(|readers| readers.get(key)).cloned();
            for id in ids.into_iter().flatten() {
                self.forget(id, database, key);
                self.invalidate(id, slice::from_ref(key));
            }
        }
    }

    /// Invalidates keys for the broadcast clients that have a matching prefix and may currently read them.
    fn broadcast(&mut self, database: u32, keys: &[Bytes]) {
        for id in &self.broadcast_ids {
            let Some(tracker) = self.trackers.get_mut(id) else { continue };
            let mut own: Vec<Bytes> = keys.iter().filter(|key| tracker.has_prefix_of(key)).cloned().collect();
            if own.is_empty() {
                continue;
            }
            let Ok(permissions) = tracker.client.caller().permissions(database) else { continue };
            own.retain(|key| permissions.as_ref().is_none_or(|permissions| allows(&permissions.read, key)));
            if !own.is_empty() {
                tracker.invalidate(&own);
            }
        }
    }

    /// Flushes the caches of all clients that may hold keys of a database.
    pub(super) fn flush(&mut self, database: u32) {
        let readers = self.readers.get(&database).into_iter().flat_map(HashMap::values).flatten().copied();
        let broadcast = self.broadcast_clients().filter(|client| reads_any(&*client.caller(), database));
        let ids: BTreeSet<u64> = readers.chain(broadcast.map(|client| client.id)).collect();
        for id in ids {
            self.forget_some(id, usize::MAX);
            if let Some(tracker) = self.trackers.get_mut(&id) {
                tracker.flush();
            }
        }
    }

    /// Stops tracking a key for a client. Returns whether it was tracked.
    pub(super) fn forget(&mut self, id: u64, database: u32, key: &Bytes) -> bool {
        let Some(tracker) = self.trackers.get_mut(&id) else { return false };
        if !tracker.keys.remove(&(database, key.clone())) {
            return false;
        }
        if tracker.keys.len() < tracker.keys.capacity() / 4 {
            tracker.keys.shrink_to_fit();
        }
        tracker.bytes -= weight(key);
        self.bytes -= weight(key);
        if let Some(readers) = self.readers.get_mut(&database) {
            if readers.get_mut(key).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                readers.remove(key);
            }
            if readers.is_empty() {
                self.readers.remove(&database);
            }
        }
        true
    }

    /// Stops tracking up to `count` arbitrary keys for a client, and returns them.
    fn forget_some(&mut self, id: u64, count: usize) -> Vec<Bytes> {
        let keys = self.trackers.get(&id).into_iter().flat_map(|tracker| &tracker.keys);
        let keys: Vec<_> = keys.take(count).cloned().collect();
        keys.into_iter().filter(|(database, key)| self.forget(id, *database, key)).map(|(_, key)| key).collect()
    }

    /// Keeps the table within its limit, at the expense of the clients that use most of it.
    fn evict(&mut self) {
        while self.bytes > TABLE_BYTES_MAX {
            let Some((&id, tracker)) = self.trackers.iter().max_by_key(|(_, tracker)| tracker.bytes) else { return };
            let count = tracker.keys.len().div_ceil(EVICTION_DIVISOR);
            let keys = self.forget_some(id, count);
            self.invalidate(id, &keys);
        }
    }
}
