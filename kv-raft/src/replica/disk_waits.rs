//! Limits the effects of a replica that lacks the disk space for a committed entry: it takes few further entries, no
//! snapshot and no leadership.
//!
//! Followers apply only what their leader has applied, so a leader that waits would stop its whole shard. It offers its
//! leadership to each voter in turn. If they all wait, it keeps leading.
//!
//! Not here: the wait itself (`state_machine::disk_gate`); reserving the space beforehand (`disk_promises`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Replica;
use crate::disk_space::account::DiskWait;
use crate::tasks::SpawnBoxed as _;

/// A waiting follower accepts this many unapplied entries, so that it can still take part in a change of members. More
/// would fill openraft's queue of entries to apply, which blocks the Raft core.
const UNAPPLIED_ENTRIES_MAX: u64 = 256;

/// The limit on their size, because the log cannot be purged meanwhile.
const UNAPPLIED_BYTES_MAX: u64 = 16 << 20;

/// The longest pause between two rounds of offers.
const OFFER_BACKOFF_MAX: Duration = Duration::from_secs(10);

impl Replica {
    /// Returns whether this replica lacks the disk space for a committed entry, and therefore applies nothing.
    #[must_use]
    pub fn waits_for_disk(&self) -> bool {
        self.disk_wait().is_some()
    }

    fn disk_wait(&self) -> Option<DiskWait> {
        self.context.data.disk().wait_of(self.shard)
    }

    /// Fails while this replica waits for disk space.
    pub(super) fn check_applies(&self) -> Result<(), String> {
        self.disk_wait().map_or(Ok(()), |wait| Err(wait.to_string()))
    }

    /// Fails if this replica waits for disk space, and has all the unapplied entries that it may hold.
    pub(super) fn check_unapplied_entries(&self) -> Result<(), String> {
        let Some(wait) = self.disk_wait() else { return Ok(()) };
        let status = self.standing();
        let is_full = status.last.saturating_sub(status.applied) >= UNAPPLIED_ENTRIES_MAX
            || self.log_bytes_between(status.applied, status.last) >= UNAPPLIED_BYTES_MAX;
        if is_full { Err(wait.to_string()) } else { Ok(()) }
    }

    /// Completes with the reason once this replica has waited for disk space for an election timeout.
    pub(super) async fn stopped_by_disk(&self) -> String {
        loop {
            tokio::time::sleep(self.context.timing.election_max).await;
            if let Some(wait) = self.lasting_disk_wait() {
                return wait.to_string();
            }
        }
    }

    fn lasting_disk_wait(&self) -> Option<DiskWait> {
        self.disk_wait().filter(|wait| wait.since.elapsed() >= self.context.timing.election_max)
    }

    /// Starts to offer the leadership to the other voters, if this replica leads and waits. Called periodically.
    pub(super) fn consider_disk_wait(&self) {
        if self.is_leader()
            && self.lasting_disk_wait().is_some()
            && let Some(replica) = self.arc()
            && !self.offers_leadership.swap(true, Ordering::AcqRel)
        {
            self.tasks.spawn_boxed(replica.offer_leadership());
        }
    }

    async fn offer_leadership(self: Arc<Self>) {
        let is_due = || self.is_leader() && self.waits_for_disk();
        let offers = async {
            let mut backoff = self.context.timing.election_max;
            while is_due() {
                for (voter, _) in self.standing().voters {
                    if voter != self.replica && is_due() && self.transfer_leader(voter).await.is_ok() {
                        return;
                    }
                }
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(OFFER_BACKOFF_MAX);
            }
        };
        self.stopping.run_until_cancelled(offers).await;
        self.offers_leadership.store(false, Ordering::Release);
    }
}
