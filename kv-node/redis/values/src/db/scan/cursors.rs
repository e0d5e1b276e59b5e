//! SCAN cursors, and this process's cache of the keys that they stand for.
//!
//! The low 14 bits of a cursor are a slot. The next 39 bits are zero for the start of that slot, or else a hash of the
//! next key to return. Some JavaScript clients parse a cursor as a double, which has 53 bits.
//!
//! The cache only saves time: a node that lacks a cursor searches the slot for the key with that hash. Each key that
//! it compares, or has cached for the slot, is mistaken for that key with a probability of 2^-39.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use bytes::Bytes;
use kv_proto::slot::{SLOTS, Slot};
use parking_lot::Mutex;

const HASH_BITS: u32 = f64::MANTISSA_DIGITS - SLOTS.ilog2();
/// The size of each of the cache's two generations.
const GENERATION_BYTES_MAX: usize = 2 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 128;

static CACHE: LazyLock<Mutex<CursorCache>> = LazyLock::new(Mutex::default);
/// The cursor at which RANDOMKEY continues, by database and slot.
static ROTATIONS: Mutex<BTreeMap<(u32, Slot), u64>> = Mutex::new(BTreeMap::new());

/// Keys by database and cursor. A full generation replaces the previous one.
#[derive(Default)]
struct CursorCache {
    current: HashMap<(u32, u64), Bytes>,
    previous: HashMap<(u32, u64), Bytes>,
    current_bytes: usize,
}

impl CursorCache {
    fn get(&self, id: (u32, u64)) -> Option<&Bytes> {
        self.current.get(&id).or_else(|| self.previous.get(&id))
    }
}

pub(super) fn slot(cursor: u64) -> Slot {
    Slot::new((cursor % u64::from(SLOTS)) as u16).expect("the remainder is a slot")
}

pub(super) fn is_inside_slot(cursor: u64) -> bool {
    cursor >= u64::from(SLOTS)
}

/// Returns the cursor that continues at `key`. All nodes and builds must agree on it.
pub(super) fn of_key(key: &[u8]) -> u64 {
    let digest = sha1_smol::Sha1::from(key).digest().bytes();
    let hash = u64::from_be_bytes(*digest.first_chunk().expect("a digest has 20 bytes")) >> (u64::BITS - HASH_BITS);
    hash.max(1) * u64::from(SLOTS) + u64::from(Slot::of(key).get())
}

/// Caches and returns the cursor of `key`, unless that cursor already stands for another key.
pub(super) fn issue(database: u32, key: &[u8]) -> Option<u64> {
    let cursor = of_key(key);
    // A copy, so that the cache does not keep a whole page alive.
    let key = Bytes::copy_from_slice(key);
    let cache = &mut *CACHE.lock();
    if cache.get((database, cursor)).is_some_and(|other| *other != key) {
        return None;
    }
    if cache.current_bytes >= GENERATION_BYTES_MAX {
        cache.previous = std::mem::take(&mut cache.current);
        cache.current_bytes = 0;
    }
    cache.current_bytes += key.len() + ENTRY_OVERHEAD_BYTES;
    cache.current.insert((database, slot(cursor).get().into()), key.clone());
    cache.current.insert((database, cursor), key);
    Some(cursor)
}

/// Returns the key of a cursor. For a bare slot number, returns the key of the last cursor issued in that slot.
pub(super) fn cached(database: u32, cursor: u64) -> Option<Bytes> {
    CACHE.lock().get((database, cursor)).cloned()
}

pub(super) fn take_rotation(database: u32, of: Slot) -> Option<u64> {
    ROTATIONS.lock().remove(&(database, of))
}

/// Records where RANDOMKEY continues in a slot, unless the cursor has left that slot.
pub(super) fn set_rotation(database: u32, of: Slot, cursor: u64) {
    if is_inside_slot(cursor) && slot(cursor) == of {
        ROTATIONS.lock().insert((database, of), cursor);
    }
}
