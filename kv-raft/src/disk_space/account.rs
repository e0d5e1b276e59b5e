//! The node's account of the disk space that deletions will fill with old versions (docs/adr/0129).
//!
//! A deletion of a few bytes copies all its values to the history. Its space is claimed in two steps:
//!
//! | step | when | without the space |
//! |---|---|---|
//! | promise | before the leader proposes the deletion | the leader refuses the request |
//! | use | before a replica applies the entry, which takes over its shard's promises | the replica waits |
//!
//! A scratch file, without which its request would only be slower, claims each of its writes with a wider margin.
//!
//! Invariants: claims are decided one at a time, each against a new measurement; a waiting replica reserves nothing;
//! the account decides when an entry is applied, never its result.
//!
//! Not here: asking the replicas (`replica::disk_promises`); waiting (`state_machine::disk_gate`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kv_proto::ids::ShardId;
use kv_proto::limits::disk_critical_level;
use parking_lot::Mutex;

use super::floor;

/// Smaller copies need no claim. They are no larger than an ordinary log entry, which the disk monitor allows for.
pub const CLAIM_BYTES_MIN: u64 = 4 << 20;

/// A deletion with this estimate may use the space below `disk_free_min`. It is about that of the largest ordinary etcd
/// command.
pub const SMALL_DELETION_BYTES_MAX: u64 = 144 << 20;

/// Why a claim was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Shortage {
    /// The size of the claim, and the margin that must stay free.
    pub needed: u64,
    /// The free space that other claims leave.
    pub available: u64,
}

/// A replica that lacks the space for a committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskWait {
    /// The replica's shard.
    pub shard: ShardId,
    /// When the wait began.
    pub since: Instant,
    /// The result of the last attempt.
    pub shortage: Shortage,
}

impl fmt::Display for DiskWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the old versions of a log entry of shard {} need {} MiB of free disk space, and the node has {} MiB: \
             free space, grow the disk, or move the replica",
            self.shard,
            self.shortage.needed >> 20,
            self.shortage.available >> 20
        )
    }
}

/// The step of a deletion for which space is claimed, or a write to a scratch file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Promise,
    Use,
    Scratch,
}

impl Purpose {
    /// Returns the space that must stay free beside a claim. A promise leaves more than its use needs, so that other
    /// writes may continue in between.
    fn margin(self, bytes: u64, free_min: u64) -> u64 {
        match (self, bytes <= SMALL_DELETION_BYTES_MAX) {
            (Self::Promise, false) => free_min,
            (Self::Use, false) => disk_critical_level(free_min),
            (Self::Promise, true) => free_min / 4,
            (Self::Use, true) => floor(free_min),
            (Self::Scratch, _) => free_min.saturating_mul(2),
        }
    }
}

/// The space that one deletion has yet to fill.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) shard: ShardId,
    pub(crate) purpose: Purpose,
    pub(crate) bytes: u64,
}

/// The granted claims and the waiting replicas, by ascending ids.
#[derive(Default)]
struct Ledger {
    last_id: u64,
    claims: BTreeMap<u64, Claim>,
    waits: BTreeMap<u64, DiskWait>,
}

impl Ledger {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn sum(&self, counts: impl Fn(&Claim) -> bool) -> u64 {
        self.claims.values().filter(|claim| counts(claim)).fold(0, |sum, claim| sum.saturating_add(claim.bytes))
    }

    /// Returns the claimed space that `claim` may not count on. A use that was promised ignores all promises, because
    /// two replicas would otherwise wait for each other after the disk has lost space.
    fn ahead_of(&self, claim: Claim) -> u64 {
        let promised = self.sum(|other| other.purpose == Purpose::Promise && other.shard == claim.shard);
        let was_promised = claim.purpose == Purpose::Use && promised > 0;
        self.sum(|other| other.purpose == Purpose::Use || !was_promised)
    }

    /// Reduces a shard's claims for one purpose by `bytes`, oldest first.
    fn reduce(&mut self, shard: ShardId, purpose: Purpose, mut bytes: u64) {
        for claim in self.claims.values_mut().filter(|claim| claim.shard == shard && claim.purpose == purpose) {
            let taken = bytes.min(claim.bytes);
            claim.bytes -= taken;
            bytes -= taken;
        }
    }
}

/// The claims on a node's disk.
#[derive(Default)]
pub struct DiskAccount {
    ledger: Arc<Mutex<Ledger>>,
    /// Held from a measurement until its claim is recorded. The ledger's lock is never held during a system call.
    deciding: Mutex<()>,
    free_min: AtomicU64,
    /// Held by the only scratch file, so that paused clients cannot hold the disk with many.
    scratch_file: Arc<tokio::sync::Mutex<()>>,
}

/// Removes a claim or a wait from the account when it is dropped.
pub(crate) struct Reservation {
    ledger: Arc<Mutex<Ledger>>,
    id: u64,
}

impl Reservation {
    /// Records the result of a waiting replica's latest attempt.
    pub(crate) fn update_wait(&self, wait: DiskWait) {
        self.ledger.lock().waits.insert(self.id, wait);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut ledger = self.ledger.lock();
        ledger.claims.remove(&self.id);
        ledger.waits.remove(&self.id);
    }
}

impl DiskAccount {
    /// Sets the current value of `disk_free_min`, from which the margins follow.
    pub fn set_free_min(&self, bytes: u64) {
        self.free_min.store(bytes, Ordering::Relaxed);
    }

    /// Returns the space that accepted deletions have yet to fill.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.ledger.lock().sum(|_| true)
    }

    /// Returns the replicas that wait for space, beginning with the longest wait.
    #[must_use]
    pub fn waits(&self) -> Vec<DiskWait> {
        self.ledger.lock().waits.values().copied().collect()
    }

    /// Returns the right to have a scratch file, unless another request has it.
    pub(crate) fn admit_scratch_file(&self) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        Arc::clone(&self.scratch_file).try_lock_owned().ok()
    }

    /// Returns the wait of a shard's replica, if there is one.
    pub(crate) fn wait_of(&self, shard: ShardId) -> Option<DiskWait> {
        self.ledger.lock().waits.values().find(|wait| wait.shard == shard).copied()
    }

    /// Lists a replica as waiting.
    pub(crate) fn begin_wait(&self, wait: DiskWait) -> Reservation {
        let reservation = Reservation { id: self.ledger.lock().next_id(), ledger: Arc::clone(&self.ledger) };
        reservation.update_wait(wait);
        reservation
    }

    /// Grants a claim if the free space, which `measure` returns, covers it together with the others.
    pub(crate) fn claim(&self, claim: Claim, measure: impl FnOnce() -> u64) -> Result<Reservation, Shortage> {
        let _alone = self.deciding.lock();
        // The claims are read first. A deletion that writes meanwhile then counts twice, instead of not at all.
        let ahead = self.ledger.lock().ahead_of(claim);
        let available = measure().saturating_sub(ahead);
        let margin = claim.purpose.margin(claim.bytes, self.free_min.load(Ordering::Relaxed));
        let needed = claim.bytes.saturating_add(margin);
        if available < needed {
            return Err(Shortage { needed, available });
        }
        let mut ledger = self.ledger.lock();
        if claim.purpose == Purpose::Use {
            ledger.reduce(claim.shard, Purpose::Promise, claim.bytes);
        }
        let id = ledger.next_id();
        ledger.claims.insert(id, claim);
        Ok(Reservation { ledger: Arc::clone(&self.ledger), id })
    }

    /// Records that a replica has written a part of its copies, which measurements now include.
    pub(crate) fn note_written(&self, shard: ShardId, bytes: usize) {
        self.ledger.lock().reduce(shard, Purpose::Use, bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::Purpose::{Promise, Use};
    use super::*;

    fn account() -> DiskAccount {
        let account = DiskAccount::default();
        account.set_free_min(256 << 20);
        account
    }

    /// Claims `mib` on a disk with `free_mib`. A refusal has the needed and the available MiB.
    fn claim(
        account: &DiskAccount,
        (shard, purpose, mib): (u64, Purpose, u64),
        free_mib: u64,
    ) -> Result<Reservation, (u64, u64)> {
        let claimed = account.claim(Claim { shard: ShardId(shard), purpose, bytes: mib << 20 }, || free_mib << 20);
        claimed.map_err(|shortage| (shortage.needed >> 20, shortage.available >> 20))
    }

    #[test]
    fn deletions_that_fit_alone_are_not_granted_together() {
        let account = account();
        let first = claim(&account, (1, Promise, 200), 480).unwrap();
        assert_eq!(claim(&account, (2, Promise, 200), 480).err(), Some((456, 280)));
        assert_eq!(claim(&account, (1, Promise, 200), 480).err(), Some((456, 280)), "in the same shard");
        assert_eq!(claim(&account, (2, Use, 200), 480).err(), Some((328, 280)), "an entry without a promise");
        drop(first);
        assert_eq!(account.reserved_bytes(), 0);
        assert!(claim(&account, (2, Promise, 200), 480).is_ok());
    }

    #[test]
    fn a_deletion_counts_once_from_its_promise_until_it_is_written() {
        let account = account();
        let _promise = claim(&account, (1, Promise, 200), 480).unwrap();
        let used = claim(&account, (1, Use, 200), 480).unwrap();
        assert_eq!(account.reserved_bytes(), 200 << 20);
        account.note_written(ShardId(1), 150 << 20);
        account.note_written(ShardId(2), 10 << 20);
        assert_eq!(account.reserved_bytes(), 50 << 20);
        drop(used);
        assert_eq!(account.reserved_bytes(), 0);
    }

    #[test]
    fn after_a_loss_of_space_promised_deletions_take_turns() {
        let account = account();
        let _promises = [1, 2].map(|shard| claim(&account, (shard, Promise, 200), 1000).unwrap());
        let first = claim(&account, (1, Use, 200), 450).unwrap();
        assert_eq!(claim(&account, (2, Use, 200), 450).err(), Some((328, 250)));
        drop(first);
        assert!(claim(&account, (2, Use, 200), 350).is_ok());
    }

    #[test]
    fn only_small_deletions_may_use_the_reserve() {
        let needed = |purpose, mib| claim(&account(), (1, purpose, mib), 0).err().unwrap().0 - mib;
        assert_eq!(
            [needed(Promise, 145), needed(Use, 145), needed(Promise, 144), needed(Use, 144)],
            [256, 128, 64, 32]
        );
    }

    #[test]
    fn a_waiting_replica_is_listed_and_reserves_nothing() {
        let account = account();
        let wait =
            DiskWait { shard: ShardId(1), since: Instant::now(), shortage: Shortage { needed: 9, available: 1 } };
        let waiting = account.begin_wait(wait);
        assert_eq!((account.waits(), account.wait_of(ShardId(2)), account.reserved_bytes()), (vec![wait], None, 0));
        drop(waiting);
        assert_eq!(account.wait_of(ShardId(1)), None);
    }
}
