//! The running replicas of a node, and the subset that periodic tasks poll. Idle work is proportional to that subset.
//!
//! A replica is polled from when it starts or wakes until it is hibernated and has no work due soon. The others are
//! dormant: their role, membership and log do not change. A caller that lists the replicas repeatedly therefore needs the
//! dormant ones only once.
//!
//! Invariants: every awake replica is polled; the version changes whenever a replica becomes dormant or stops.
//!
//! Not here: which work keeps a replica polled (`maintenance`); routing messages to replicas (`transport::registry`).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kv_proto::ids::ShardId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// The replicas that a caller does not know yet, or that may have changed.
#[derive(Debug)]
pub struct Listing<R> {
    /// All replicas, or only the polled ones if the caller already had this version. They are in shard order.
    pub replicas: Vec<Arc<R>>,
    /// The version to pass to the next call. It is never zero, and differs between processes.
    pub version: u64,
}

/// Serializes the starts of each shard's replica. Both the catalog and a local split may start a split child, and a
/// second state machine would clear the locks of the first.
#[derive(Default)]
pub(super) struct StartLocks(Mutex<BTreeMap<ShardId, Weak<AsyncMutex<()>>>>);

impl StartLocks {
    pub(super) fn lock(&self, shard: ShardId) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&shard).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(shard, Arc::downgrade(&lock));
        lock.lock_owned()
    }
}

pub(super) struct ReplicaSet<R>(RwLock<Members<R>>);

struct Members<R> {
    all: BTreeMap<ShardId, Weak<R>>,
    polled: BTreeMap<ShardId, Weak<R>>,
    version: u64,
}

fn running<R>(replicas: &BTreeMap<ShardId, Weak<R>>) -> Vec<Arc<R>> {
    replicas.values().filter_map(Weak::upgrade).collect()
}

impl<R> ReplicaSet<R> {
    pub(super) fn new() -> Self {
        let version = rand::random_range(1..u64::MAX / 2);
        Self(RwLock::new(Members { all: BTreeMap::new(), polled: BTreeMap::new(), version }))
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<Arc<R>> {
        self.0.read().all.get(&shard).and_then(Weak::upgrade)
    }

    pub(super) fn all(&self) -> Vec<Arc<R>> {
        running(&self.0.read().all)
    }

    pub(super) fn polled(&self) -> Vec<Arc<R>> {
        running(&self.0.read().polled)
    }

    /// Lists the replicas for a caller whose last listing had `version`, or zero if it has none.
    pub(super) fn since(&self, version: u64) -> Listing<R> {
        let members = self.0.read();
        let replicas = running(if version == members.version { &members.polled } else { &members.all });
        Listing { replicas, version: members.version }
    }

    /// Adds a replica, which starts as polled.
    pub(super) fn insert(&self, shard: ShardId, replica: &Arc<R>) {
        let mut members = self.0.write();
        members.all.insert(shard, Arc::downgrade(replica));
        members.polled.insert(shard, Arc::downgrade(replica));
    }

    /// Removes a shard's replica if `matches` accepts it.
    pub(super) fn remove(&self, shard: ShardId, matches: impl FnOnce(Arc<R>) -> bool) {
        let mut members = self.0.write();
        if members.all.get(&shard).and_then(Weak::upgrade).is_none_or(matches) {
            members.all.remove(&shard);
            members.polled.remove(&shard);
            members.version += 1;
        }
    }

    /// Makes a shard's replica polled. Call it after the change that needs the polls, so that a concurrent
    /// [`ReplicaSet::retain_polled`] cannot undo it.
    pub(super) fn start_polling(&self, shard: ShardId) {
        let mut members = self.0.write();
        if let Some(replica) = members.all.get(&shard).cloned() {
            members.polled.insert(shard, replica);
        }
    }

    /// Makes the polled replicas dormant, except those that `needs_polls` accepts. It must not use this set.
    pub(super) fn retain_polled(&self, needs_polls: impl Fn(&R) -> bool) {
        let mut members = self.0.write();
        let before = members.polled.len();
        members.polled.retain(|_, replica| replica.upgrade().is_some_and(|replica| needs_polls(&replica)));
        if members.polled.len() < before {
            members.version += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(replicas: &[Arc<u64>]) -> Vec<u64> {
        replicas.iter().map(|replica| **replica).collect()
    }

    #[test]
    fn dormant_replicas_are_listed_once_and_again_after_another_becomes_dormant_or_stops() {
        let set = ReplicaSet::new();
        let replicas = [1, 2, 3].map(Arc::new);
        replicas.iter().for_each(|replica| set.insert(ShardId(**replica), replica));
        set.retain_polled(|replica| *replica == 2);
        let mut version = 0;
        let mut list = || {
            let listing = set.since(version);
            version = listing.version;
            ids(&listing.replicas)
        };
        assert_eq!([list(), list()], [vec![1, 2, 3], vec![2]]);

        set.start_polling(ShardId(3));
        set.retain_polled(|_| true);
        assert_eq!(list(), [2, 3]);

        // A replica that wakes and becomes dormant between two listings may have changed.
        set.start_polling(ShardId(1));
        set.retain_polled(|_| false);
        assert_eq!([list(), list()], [vec![1, 2, 3], vec![]]);

        set.remove(ShardId(2), |_| true);
        set.remove(ShardId(3), |_| false);
        set.start_polling(ShardId(2));
        assert_eq!([list(), list()], [vec![1, 3], vec![]]);
    }
}
