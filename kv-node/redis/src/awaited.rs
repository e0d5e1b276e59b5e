//! Tracks the keys on which clients of any node are blocked, and the pushes of this node's clients to those keys.
//!
//! A node announces the hashes of its keys, and repeats them while its clients keep blocking. An entry that is outdated,
//! or belongs to another key with the same hash, only costs a needless call.
//!
//! Not here: the blocked clients themselves (`waits`); which commands wait for them (`connection::ordering`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How long an announcement is valid.
pub(crate) const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(20);

/// The most keys in the table, at about 200 bytes each. Further keys are not tracked.
const KEYS_MAX: usize = 32_768;

/// Identifies a key of a database. All builds must agree on it.
pub(crate) fn key_hash(database: u32, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, database.into())
}

/// The node that a blocked client is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Location {
    Local,
    Peer(u64),
}

#[derive(Default)]
pub(crate) struct AwaitedKeys {
    /// Whether the table has entries. Commands check only this while no client blocks.
    is_active: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    keys: HashMap<u64, AwaitedKey>,
    /// A logical clock that orders announcements, pushes and handoffs.
    clock: u64,
    pruned: Option<Instant>,
}

#[derive(Default)]
struct AwaitedKey {
    /// The last announcement of each node.
    announcements: Vec<Announcement>,
    pushes_in_flight: usize,
    /// The logical time at which the last push completed.
    pushed: u64,
    /// The logical time at which the last completed handoff was planned.
    served: u64,
}

struct Announcement {
    node: Location,
    expires: Instant,
    /// The logical time of its arrival.
    arrived: u64,
}

/// A request in flight that may add elements to awaited keys. Dropping it records its completion.
pub(crate) struct Push {
    awaited: Arc<AwaitedKeys>,
    hashes: Vec<u64>,
}

/// The work that lets blocked clients take the elements pushed so far.
pub(crate) struct Handoff {
    /// The keys with such elements.
    pub(crate) hashes: BTreeSet<u64>,
    /// The nodes whose clients block on them.
    pub(crate) nodes: BTreeSet<Location>,
    planned: u64,
}

impl AwaitedKeys {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Locks the table, and occasionally removes expired announcements.
    fn lock(&self) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        let now = Instant::now();
        if table.pruned.is_none_or(|pruned| now - pruned >= ANNOUNCEMENT_TTL / 4) {
            table.pruned = Some(now);
            table.keys.retain(|_, key| {
                key.announcements.retain(|announcement| now < announcement.expires);
                !key.announcements.is_empty() || key.pushes_in_flight > 0
            });
            self.is_active.store(!table.keys.is_empty(), Ordering::Release);
        }
        table
    }

    /// Records that clients of a node block on these keys.
    pub(crate) fn record(&self, node: Location, hashes: &[u64]) {
        if hashes.is_empty() {
            return;
        }
        let Table { keys, clock, .. } = &mut *self.lock();
        *clock += 1;
        let expires = Instant::now() + ANNOUNCEMENT_TTL;
        for hash in hashes {
            if keys.len() < KEYS_MAX || keys.contains_key(hash) {
                let announcements = &mut keys.entry(*hash).or_default().announcements;
                announcements.retain(|announcement| announcement.node != node);
                announcements.push(Announcement { node, expires, arrived: *clock });
            }
        }
        self.is_active.store(true, Ordering::Release);
    }

    /// Records the start of a push. Returns `None` if none of its keys is awaited.
    pub(crate) fn begin_push(self: &Arc<Self>, mut hashes: Vec<u64>) -> Option<Push> {
        let mut table = self.lock();
        hashes.retain(|hash| table.keys.get_mut(hash).map(|key| key.pushes_in_flight += 1).is_some());
        (!hashes.is_empty()).then(|| Push { awaited: Arc::clone(self), hashes })
    }

    /// Returns the handoff that must precede a command on these keys, if any.
    pub(crate) fn plan_handoff(&self, hashes: impl Iterator<Item = u64>) -> Option<Handoff> {
        let table = self.lock();
        let mut handoff = Handoff { hashes: BTreeSet::new(), nodes: BTreeSet::new(), planned: table.clock };
        for hash in hashes {
            if let Some(key) = table.keys.get(&hash).filter(|key| key.pushes_in_flight > 0 || key.pushed > key.served) {
                handoff.hashes.insert(hash);
                handoff.nodes.extend(key.announcements.iter().map(|announcement| announcement.node));
            }
        }
        (!handoff.nodes.is_empty()).then_some(handoff)
    }

    /// Records that a handoff found no more clients of a node on these keys. A later announcement stays valid.
    pub(crate) fn withdraw(&self, handoff: &Handoff, node: Location, hashes: &[u64]) {
        let mut table = self.lock();
        for hash in hashes {
            if let Some(key) = table.keys.get_mut(hash) {
                key.announcements
                    .retain(|announcement| announcement.node != node || announcement.arrived > handoff.planned);
            }
        }
    }

    pub(crate) fn complete(&self, handoff: &Handoff) {
        let mut table = self.lock();
        for hash in &handoff.hashes {
            if let Some(key) = table.keys.get_mut(hash) {
                key.served = key.served.max(handoff.planned);
            }
        }
    }
}

impl Push {
    pub(crate) fn hashes(&self) -> &[u64] {
        &self.hashes
    }
}

impl Drop for Push {
    fn drop(&mut self) {
        let Table { keys, clock, .. } = &mut *self.awaited.table.lock();
        *clock += 1;
        for hash in &self.hashes {
            if let Some(key) = keys.get_mut(hash) {
                key.pushes_in_flight -= 1;
                key.pushed = *clock;
            }
        }
    }
}
