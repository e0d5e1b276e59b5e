//! Expires client leases: the leader deletes unrenewed leases and their attached keys through the Raft log.
//!
//! Time in which a renewal could not be served does not count against the lease's owner (docs/adr/0120). The leader
//! measures that time, and needs no list of its causes:
//! - its lease clock stands still while the shard as a whole serves no renewals;
//! - a renewal that has reached the leader holds its lease, even if it then waits or fails.
//!
//! The stored deadlines are on the shard's session clock, from which a new leader takes each lease's remaining time. While
//! leases exist, the leader proposes no-ops to keep that clock running.
//!
//! The leases of an etcd keyspace are paused while it is closed to its clients, who cannot renew them.
//!
//! Invariants: a lease ends only through a log entry that follows all accepted renewals.
//!
//! Not here: the index of attached keys (`data_engine::leased`); checking leases of other shards (kv-node, `serve`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use kv_proto::ids::LeaseId;
use kv_proto::levels::{ETCD_COPIES, LEASE_GUARDS, LEASES};
use kv_proto::pb::etcd::shard::Call;
use kv_proto::timestamp::Timestamp;

use super::{ProposeError, Replica};
use crate::blocking::spawn_blocking;
use crate::command::{EncodedCommand, EtcdOperation, Expiry, LEASED, Operation};
use crate::data_engine::session_clock::{STEP_MAX_MS, SessionTime};
use crate::data_engine::{PendingRenewal, Revisions};
use crate::tasks::SpawnBoxed as _;

/// The maximum interval between entries while leases exist. The session clock counts at most ten seconds per entry.
const TICK_MS: u64 = 8_000;

/// A shard whose no-op has waited for this long serves no renewals. A slow shard thus counts about this much per commit.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The most keys that one command deletes: 100,000 keys take 49 commits, and other writes wait for one command at most.
const COMMAND_KEYS_MAX: usize = 2048;

/// The most bytes of keys in one command.
const COMMAND_BYTES_MAX: usize = 512 << 10;

/// The most leases of an etcd keyspace that are ended concurrently.
const CONCURRENT_LEASE_ENDS: usize = 32;

/// Ended leases whose keys in this shard are still to be deleted. They wait while a command is in flight, and share the
/// next one.
#[derive(Debug, Default)]
pub(super) struct ReleaseQueue {
    ended: BTreeSet<LeaseId>,
    /// Whether a task is emptying the queue.
    has_task: bool,
}

/// The state of an etcd keyspace in this node's catalog.
#[derive(Clone, Copy, Debug)]
pub(super) struct EtcdState {
    generation: u64,
    is_closed: bool,
    /// The Unix time in milliseconds until which etcd requests wait.
    paused_until_ms: u64,
}

/// What a replica has observed of its shard's ability to serve renewals.
#[derive(Debug)]
pub(super) struct Availability {
    /// The last check at which this replica led and the shard was available, or its creation. None after a restart.
    last_available: Option<Instant>,
    /// The Raft term at the last check. A replica can lose and regain its leadership between two checks.
    term: u64,
    /// Since when the no-ops, or the deletions after one, have waited or failed.
    probing_since: Option<Instant>,
}

impl Availability {
    pub(super) fn new(is_new_replica: bool) -> Self {
        Self { last_available: is_new_replica.then(Instant::now), term: 0, probing_since: None }
    }

    /// Returns how much of the session clock's time the latest outage may have consumed, given the time since another
    /// leader was last heard.
    fn outage_ms(&self, leader_silence: Option<Duration>) -> u64 {
        let own = self.last_available.map(|available| available.elapsed());
        let outage = own.into_iter().chain(leader_silence).min().unwrap_or(Duration::MAX);
        u64::try_from(outage.as_millis()).unwrap_or(u64::MAX).min(STEP_MAX_MS)
    }
}

/// Returns how many of these keys fit into one command.
fn keys_per_command<'k>(keys: impl Iterator<Item = &'k Bytes>) -> usize {
    let longest = keys.map(Bytes::len).max().unwrap_or(0);
    (COMMAND_BYTES_MAX / longest.max(1)).clamp(1, COMMAND_KEYS_MAX)
}

impl Replica {
    /// Sets the generation of the shard's etcd keyspace, whether the keyspace refuses etcd clients, and until when their
    /// requests wait.
    pub fn set_etcd_state(&self, generation: u64, is_closed: bool, paused_until_ms: u64) {
        *self.etcd_state.lock() = Some(EtcdState { generation, is_closed, paused_until_ms });
    }

    /// Returns the state of an etcd keyspace in the catalog and in the shard.
    fn etcd_states(&self) -> Option<(EtcdState, Revisions)> {
        let catalog = (*self.etcd_state.lock())?;
        Some((catalog, self.view().ok()?.progress().revisions?))
    }

    fn has_paused_leases(&self) -> bool {
        self.etcd_states().is_some_and(|(_, shard)| shard.is_paused)
    }

    /// Returns the command that pauses or resumes the leases, if one is due. A catalog that lags resumes nothing,
    /// because only the opening of a keyspace increases its generation.
    fn pause_or_resume(&self) -> Option<EncodedCommand> {
        let (catalog, shard) = self.etcd_states().filter(|_| self.context.data.level() >= ETCD_COPIES)?;
        if catalog.is_closed {
            let is_due = !shard.is_paused && catalog.generation >= shard.generation;
            return is_due.then(|| EtcdOperation::Pause { generation: catalog.generation }.command());
        }
        let has_opened = shard.is_paused
            && catalog.generation > shard.generation
            && self.context.clock.millis_or_wall() >= catalog.paused_until_ms;
        has_opened.then(|| EncodedCommand::etcd(&Call::default(), catalog.generation))
    }

    /// Checks whether the shard serves renewals, and starts expiring leases if this replica leads and any are due.
    pub(super) fn consider_leases(&self, now: Timestamp) {
        if !self.is_leader() || self.context.data.level() < LEASES {
            self.leased.forget();
            return;
        }
        if self.leased.is_known() {
            self.leased.check(Instant::now(), self.check_availability());
            if !self.is_due(now) {
                return;
            }
        }
        if !self.ends_leases.swap(true, Ordering::AcqRel)
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(replica.end_leases());
        }
    }

    /// Returns whether this leader can serve renewals.
    fn check_availability(&self) -> bool {
        let is_open = !self.leased.has_leases() || self.is_open() && self.reaches_majority();
        let term = self.leader().map_or(0, |leader| leader.term);
        let mut availability = self.availability.lock();
        let is_stuck = availability.probing_since.is_some_and(|since| since.elapsed() >= PROBE_TIMEOUT);
        let is_available = std::mem::replace(&mut availability.term, term) == term && is_open && !is_stuck;
        if is_available {
            availability.last_available = Some(Instant::now());
        }
        is_available
    }

    /// Returns false while a merge or the state of an etcd keyspace refuses all renewals.
    fn is_open(&self) -> bool {
        let etcd_state = *self.etcd_state.lock();
        let is_refused = |etcd: EtcdState| etcd.is_closed || self.context.clock.millis_or_wall() < etcd.paused_until_ms;
        !self.is_frozen() && !etcd_state.is_some_and(is_refused)
    }

    /// Keeps a lease from ending while its renewal waits, and afterwards if the renewal fails.
    pub fn hold_lease(&self, renewal: PendingRenewal<'_>) {
        self.leased.hold(renewal, Instant::now());
    }

    /// Lets the renewals among the operations of a write pass the read locks of transactions. A renewal changes nothing
    /// that a transaction can depend on.
    #[inline]
    pub fn mark_renewals(&self, operations: &mut [Operation<'_>]) {
        if self.is_unlocked()
            || self.context.data.level() < LEASE_GUARDS
            || operations.first().is_some_and(Operation::is_step)
        {
            return;
        }
        for operation in operations {
            if let Operation::Expire { key, expiry: Some(expiry) } = operation
                && let Some((ms, owner)) = expiry.of_lease()
                && self.leased.is_lease(key)
            {
                *expiry = Expiry::Renewal { ms, owner };
            }
        }
    }

    /// Returns whether this replica leads and has leases or attached keys, or has yet to load or discard their index.
    pub(super) fn tracks_leases(&self) -> bool {
        if !self.is_leader() || self.context.data.level() < LEASES {
            return self.leased.is_known();
        }
        self.ends_leases.load(Ordering::Acquire) || !self.leased.is_known_to_be_empty()
    }

    /// Returns whether a lease has expired, a pause must begin or end, or a no-op is needed: for the session clock, or to
    /// find out whether the commands in the queue make progress.
    fn is_due(&self, now: Timestamp) -> bool {
        let clock = || self.view().map(|view| view.session_clock());
        if self.pause_or_resume().is_some() || self.availability.lock().probing_since.is_some() {
            return true;
        }
        self.leased.has_leases()
            && !self.has_paused_leases()
            && clock().is_ok_and(|clock| {
                // The absolute difference also covers a last entry from a leader whose clock was ahead.
                now.millis().abs_diff(clock.last_stamp()) >= TICK_MS
                    || !self.proposals.is_idle()
                    || !self.leased.ended(clock.at(now)).is_empty()
            })
    }

    /// Returns the remaining milliseconds of a lease whose deadline on the session clock is `until`.
    #[must_use]
    pub fn lease_left(&self, until: u64) -> u64 {
        let now = Timestamp::from_millis(self.context.clock.millis().unwrap_or(0));
        self.view().map_or(0, |view| until.saturating_sub(view.session_clock().at(now).0))
    }

    async fn end_leases(self: Arc<Self>) {
        let ended = self.stopping.run_until_cancelled(self.end_some()).await;
        tracing::debug!(shard = %self.shard, ?ended, "checked leases for expiry");
        self.ends_leases.store(false, Ordering::Release);
    }

    /// Loads the index of leases and attached keys.
    async fn load_leases(&self) -> Option<()> {
        let outage_ms = {
            let mut availability = self.availability.lock();
            availability.term = self.leader().map_or(0, |leader| leader.term);
            availability.probing_since = None;
            availability.outage_ms(self.has_heard_leader().then(|| self.leader_silence()))
        };
        self.leased.begin();
        let view = self.view().ok()?;
        let now = view.session_clock().at(Timestamp::from_millis(self.context.clock.millis_or_wall()));
        let found = spawn_blocking(move || view.leased()).await.ok()?.ok()?;
        self.leased.found(found, SessionTime(now.0.saturating_sub(outage_ms)));
        Some(())
    }

    async fn end_some(&self) -> Result<(), ProposeError> {
        if !self.leased.is_known() {
            return self.load_leases().await.ok_or(ProposeError::Stopped).inspect_err(|_| self.leased.forget());
        }
        if let Some(command) = self.pause_or_resume() {
            return self.propose(command).await.map(drop);
        }
        self.availability.lock().probing_since.get_or_insert_with(Instant::now);
        self.propose_nothing().await?;
        // No other no-op is proposed until the deletions are done, so they are timed in its place.
        self.availability.lock().probing_since = Some(Instant::now());
        self.delete_ended_leases().await?;
        self.availability.lock().probing_since = None;
        Ok(())
    }

    async fn delete_ended_leases(&self) -> Result<(), ProposeError> {
        let view = || self.view().map_err(|_| ProposeError::Stopped);
        let ended = self.leased.ended(view()?.session_clock().now());
        // The state machine skips leases that were renewed meanwhile or are locked by a transaction.
        let operations: Vec<_> = ended.iter().map(|key| Operation::Collect { key, expired: LEASED }).collect();
        if view()?.revision().is_none() {
            return self.collect(&operations, keys_per_command(ended.iter())).await;
        }
        // In an etcd keyspace, each lease ends with its keys in a revision of its own.
        for group in operations.chunks(CONCURRENT_LEASE_ENDS) {
            let ends: Vec<_> = group.chunks(1).map(|one| self.collect(one, 1)).collect();
            try_join_all(ends).await?;
        }
        Ok(())
    }

    /// Returns the leases that have keys in this shard, if this replica leads it and they are not paused.
    #[must_use]
    pub fn keeping_leases(&self) -> Vec<LeaseId> {
        if self.is_leader() && !self.has_paused_leases() { self.leased.keeping() } else { Vec::new() }
    }

    /// Returns those of `leases` that have keys in this shard, if this replica leads it.
    #[must_use]
    pub fn keeping_leases_among(&self, leases: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        if self.is_leader() { self.leased.keeping_among(leases) } else { Vec::new() }
    }

    /// Deletes this shard's keys of leases that have ended, in the background.
    ///
    /// Keys that are left after a failure or a leader change, or that a transaction has locked, stay in
    /// [`Replica::keeping_leases`] of the leader, so the caller finds them again.
    pub fn release(&self, ended: Vec<LeaseId>) {
        let Some(replica) = self.arc() else { return };
        let had_task = {
            let mut queue = self.releases.lock();
            queue.ended.extend(ended);
            std::mem::replace(&mut queue.has_task, true)
        };
        if !had_task {
            self.tasks.spawn_boxed(replica.release_queued());
        }
    }

    async fn release_queued(self: Arc<Self>) {
        while let Some(ended) = self.take_releases() {
            let keys_of = |lease: &LeaseId| self.leased.kept(*lease).into_iter().zip(std::iter::repeat(*lease));
            let mut keys: Vec<(Bytes, LeaseId)> = ended.iter().flat_map(keys_of).collect();
            // Neighbouring keys share blocks of the data engine.
            keys.sort_unstable();
            let operations: Vec<_> =
                keys.iter().map(|(key, lease)| Operation::Release { key, lease: *lease }).collect();
            let per_command = keys_per_command(keys.iter().map(|(key, _)| key));
            let result = self.stopping.run_until_cancelled(self.collect(&operations, per_command)).await;
            tracing::debug!(shard = %self.shard, leases = ended.len(), keys = keys.len(), ?result, "deleted keys of ended leases");
        }
    }

    /// Empties the queue. None means that it was empty, and the task must end.
    fn take_releases(&self) -> Option<BTreeSet<LeaseId>> {
        let mut queue = self.releases.lock();
        queue.has_task = !queue.ended.is_empty();
        queue.has_task.then(|| std::mem::take(&mut queue.ended))
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::limits::KEY_BYTES_MAX;

    use super::*;

    #[test]
    fn a_restarted_replica_assumes_the_longest_outage_unless_it_has_heard_a_leader() {
        let restarted = Availability::new(false);
        assert_eq!(restarted.outage_ms(None), STEP_MAX_MS);
        assert_eq!(restarted.outage_ms(Some(Duration::from_secs(2))), 2000);
    }

    #[test]
    fn a_command_that_deletes_leased_keys_is_bounded_in_keys_and_bytes() {
        let keys = [Bytes::from("session/1"), Bytes::from(vec![0; KEY_BYTES_MAX])];
        assert_eq!(keys_per_command(keys.iter().take(0)), COMMAND_KEYS_MAX);
        assert_eq!(keys_per_command(keys.iter().take(1)), COMMAND_KEYS_MAX);
        assert_eq!(keys_per_command(keys.iter()) * KEY_BYTES_MAX, COMMAND_BYTES_MAX);
    }
}
