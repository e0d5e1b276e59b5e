//! Expires client leases: the leader deletes unrenewed leases and their attached keys through the Raft log.
//!
//! Leases run on the shard's session clock, which each log entry advances by at most ten seconds. An outage therefore
//! does not expire the lease of an owner that returns, and a new leader adds only enough time for a renewal. While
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
use kv_proto::levels::{ETCD_COPIES, LEASES};
use kv_proto::pb::etcd::shard::Call;
use kv_proto::timestamp::Timestamp;

use super::{ProposeError, Replica};
use crate::blocking::spawn_blocking;
use crate::command::{EncodedCommand, EtcdOperation, LEASED, Operation};
use crate::data_engine::Revisions;
use crate::tasks::SpawnBoxed as _;

/// The maximum interval between entries while leases exist. The session clock counts at most ten seconds per entry.
const TICK_MS: u64 = 8_000;

/// No lease expires for this long after an election or a forward step of the time, which owners could not foresee.
const RENEWAL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The node's time was stepped if it gains more than this on the monotonic clock between two checks.
const TIME_GAIN_MAX: Duration = Duration::from_secs(1);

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

/// Tracks the [`RENEWAL_GRACE_PERIOD`] of a leader.
#[derive(Debug)]
pub(super) struct RenewalGrace {
    began: Instant,
    /// The Raft term at the last check. A replica can lose and regain its leadership between two checks.
    term: u64,
    /// The monotonic clock at the last check.
    checked: Instant,
    /// The node's time at the last check.
    checked_ms: u64,
}

impl RenewalGrace {
    fn begin(now: Instant, time_ms: u64, term: u64) -> Self {
        Self { began: now, term, checked: now, checked_ms: time_ms }
    }

    /// Returns whether the period is over. It begins again in a new term, and after a forward step of the time.
    fn is_over(&mut self, now: Instant, time_ms: u64, term: u64) -> bool {
        let advance = Duration::from_millis(time_ms.saturating_sub(self.checked_ms));
        if std::mem::replace(&mut self.term, term) != term || advance > now.duration_since(self.checked) + TIME_GAIN_MAX
        {
            self.began = now;
        }
        (self.checked, self.checked_ms) = (now, time_ms);
        now.duration_since(self.began) >= RENEWAL_GRACE_PERIOD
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

    /// Starts expiring leases if this replica leads and any are due.
    pub(super) fn consider_leases(&self, now: Timestamp) {
        if !self.is_leader() || self.context.data.level() < LEASES {
            self.leased.forget();
            return;
        }
        if self.leased.is_known() && !self.is_due(now) || self.ends_leases.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn_boxed(replica.end_leases());
        }
    }

    /// Returns whether this replica leads and has leases or attached keys, or has yet to load or discard their index.
    pub(super) fn tracks_leases(&self) -> bool {
        if !self.is_leader() || self.context.data.level() < LEASES {
            return self.leased.is_known();
        }
        self.ends_leases.load(Ordering::Acquire) || !self.leased.is_known_to_be_empty()
    }

    /// Returns whether a lease has expired, a pause must begin or end, or the session clock needs an entry.
    fn is_due(&self, now: Timestamp) -> bool {
        let clock = || self.view().map(|view| view.session_clock());
        if self.pause_or_resume().is_some() {
            return true;
        }
        self.leased.has_leases()
            && !self.has_paused_leases()
            && clock().is_ok_and(|clock| {
                let is_over = || self.may_expire() && !self.leased.ended(clock.at(now).0).is_empty();
                // The absolute difference also covers a last entry from a leader whose clock was ahead.
                now.millis().abs_diff(clock.last_stamp()) >= TICK_MS || is_over()
            })
    }

    /// Returns whether clients have had time to renew their leases with this leader.
    fn may_expire(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let mut grace = self.renewal_grace.lock();
        grace
            .as_mut()
            .is_some_and(|grace| grace.is_over(Instant::now(), self.context.clock.millis_or_wall(), leader.term))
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
        if !matches!(ended, Some(Ok(()))) {
            self.leased.forget();
        }
        self.ends_leases.store(false, Ordering::Release);
    }

    async fn end_some(&self) -> Result<(), ProposeError> {
        let view = || self.view().map_err(|_| ProposeError::Stopped);
        if !self.leased.is_known() {
            let term = self.leader().map_or(0, |leader| leader.term);
            *self.renewal_grace.lock() =
                Some(RenewalGrace::begin(Instant::now(), self.context.clock.millis_or_wall(), term));
            self.leased.begin();
            let view = view()?;
            let Ok(Ok(found)) = spawn_blocking(move || view.leased()).await else { return Err(ProposeError::Stopped) };
            self.leased.found(found);
            return Ok(());
        }
        if let Some(command) = self.pause_or_resume() {
            return self.propose(command).await.map(drop);
        }
        self.propose_nothing().await?;
        let ended = self.leased.ended(view()?.session_clock().now().0);
        // Checked second, so that it sees every step that has reached the session clock.
        if !self.may_expire() {
            return Ok(());
        }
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
    fn within_a_term_only_a_forward_step_of_the_time_restarts_the_grace_period() {
        let start = Instant::now();
        for (step_ms, restarts) in [(0, false), (1000, false), (-31_000, false), (1001, true), (31_000, true)] {
            let mut grace = RenewalGrace::begin(start, 0, 1);
            let mut is_over = |elapsed_ms: u64, offset_ms: i64| {
                grace.is_over(start + Duration::from_millis(elapsed_ms), elapsed_ms.saturating_add_signed(offset_ms), 1)
            };
            assert_eq!([4999, 5000].map(|elapsed_ms| is_over(elapsed_ms, 0)), [false, true]);
            let after_step = [60_000, 64_999, 65_000].map(|elapsed_ms| is_over(elapsed_ms, step_ms));
            assert_eq!(after_step, [!restarts, !restarts, true], "a step of {step_ms} ms");
        }
    }

    #[test]
    fn a_leader_that_is_elected_again_between_two_checks_restarts_the_grace_period() {
        let start = Instant::now();
        let mut grace = RenewalGrace::begin(start, 0, 1);
        let is_over = |(elapsed_ms, term)| grace.is_over(start + Duration::from_millis(elapsed_ms), elapsed_ms, term);
        assert_eq!([(5000, 1), (5400, 3), (10_399, 3), (10_400, 3)].map(is_over), [true, false, false, true]);
    }

    #[test]
    fn a_command_that_deletes_leased_keys_is_bounded_in_keys_and_bytes() {
        let keys = [Bytes::from("session/1"), Bytes::from(vec![0; KEY_BYTES_MAX])];
        assert_eq!(keys_per_command(keys.iter().take(0)), COMMAND_KEYS_MAX);
        assert_eq!(keys_per_command(keys.iter().take(1)), COMMAND_KEYS_MAX);
        assert_eq!(keys_per_command(keys.iter()) * KEY_BYTES_MAX, COMMAND_BYTES_MAX);
    }
}
