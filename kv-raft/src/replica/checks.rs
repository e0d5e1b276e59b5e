//! Consistency checks, which detect a corrupt replica by comparing checksums of the data.
//!
//! The leader proposes a check entry. Each replica checksums its state at that entry in the background and reports to
//! the leader. The majority of voters defines the correct checksum, even against the leader. A second entry, the
//! verdict, names the replicas that differ.
//!
//! Such a replica durably quarantines itself: it does not serve, lead or send snapshots until the placement controller
//! replaces it. It still votes and acknowledges entries, because its log is intact.
//!
//! Invariants: a verdict needs a majority of voters; a check never blocks applying; a node computes one checksum at a
//! time, with a rate limit; a shard without writes is woken for a check at most once a day.
//!
//! Not here: computing the checksum (`data_engine::checksum`); replacing the replica (kv-node, `cluster::controller`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::ReplicaId;
use kv_proto::pb::raft::v1::FrameKind;
use openraft::errors::ClientWriteError;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::entry::not_confirmed;
use super::{ProposeError, Replica};
use crate::admin_command::AdminCommand;
use crate::command::{CHECKSUM_ALGORITHM, CommandBatch};
use crate::data_engine::DataError;
use crate::data_engine::checksum::NewestView;
use crate::failpoint;
use crate::tasks::SpawnBoxed as _;
use crate::transport::{self, ChecksumReport};
use crate::types::ReplicaState;

/// The check interval of a shard without writes, whose data can still decay on disk.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The check interval is at least this multiple of the time to check all replicas of a node. The margin covers growth,
/// and followers that hold more data than the leader.
const READ_TIME_FACTOR: u64 = 4;

/// The longest interval that the amount of data can cause.
const PACED_INTERVAL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The number of attempts to deliver a report to a leader.
const REPORT_ATTEMPTS: u32 = 10;

/// The result of a consistency check so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckOutcome {
    /// The entry whose state is compared.
    pub index: u64,
    /// The replicas that match the majority of voters.
    pub equal: BTreeSet<ReplicaId>,
    /// The replicas that differ from the majority. Empty until a majority agrees.
    pub wrong: BTreeSet<ReplicaId>,
    /// Members that have not reported.
    pub missing: BTreeSet<ReplicaId>,
    /// The replicas that reported, if their checksums differ and none has a majority.
    pub undecided: BTreeSet<ReplicaId>,
    /// Each member's reported checksum.
    pub digests: BTreeMap<ReplicaId, u64>,
}

/// The reports for the newest check, and the time of this replica's last check.
pub(super) struct Checks {
    tally: Mutex<Tally>,
    /// Raised with each report.
    reports: watch::Sender<u64>,
    last: Mutex<LastCheck>,
    /// The uncompressed size of the rows that the last complete check has read.
    read_bytes: AtomicU64,
}

#[derive(Default)]
struct Tally {
    index: u64,
    digests: BTreeMap<ReplicaId, u64>,
    accused: BTreeSet<ReplicaId>,
    counted: bool,
}

struct LastCheck {
    at: Instant,
    /// None before the first check of this process.
    index: Option<u64>,
}

impl Checks {
    pub(super) fn new() -> Self {
        let last = Mutex::new(LastCheck { at: Instant::now(), index: None });
        Self { tally: Mutex::default(), reports: watch::Sender::new(0), last, read_bytes: AtomicU64::new(0) }
    }

    /// Estimates the bytes that the next check counts toward the rate limit. Those are uncompressed, and often several
    /// times the replica's `stored_bytes`.
    pub(super) fn expected_bytes(&self, stored_bytes: u64) -> u64 {
        stored_bytes.max(self.read_bytes.load(Ordering::Relaxed))
    }

    fn completed(&self, read_bytes: u64) {
        self.read_bytes.store(read_bytes, Ordering::Relaxed);
    }

    /// Index of the last check this replica took part in since its process began; 0 if none.
    pub(super) fn last_index(&self) -> u64 {
        self.last.lock().index.unwrap_or(0)
    }

    fn saw(&self, index: u64) {
        *self.last.lock() = LastCheck { at: Instant::now(), index: Some(index) };
    }
}

impl Tally {
    fn add(&mut self, from: ReplicaId, checked: ChecksumReport) {
        if checked.index > self.index {
            *self = Self { index: checked.index, ..Self::default() };
        }
        if checked.index == self.index {
            self.digests.insert(from, checked.digest);
        }
    }
}

/// Derives a check's outcome from the reports, as a pure function.
fn evaluate_reports(
    index: u64,
    voters: &BTreeSet<ReplicaId>,
    members: &BTreeSet<ReplicaId>,
    digests: &BTreeMap<ReplicaId, u64>,
) -> CheckOutcome {
    let mut votes: BTreeMap<u64, usize> = BTreeMap::new();
    let reported = digests.iter().filter(|(replica, _)| members.contains(replica));
    let reported: BTreeMap<ReplicaId, u64> = reported.map(|(replica, digest)| (*replica, *digest)).collect();
    for (_, digest) in reported.iter().filter(|(replica, _)| voters.contains(replica)) {
        *votes.entry(*digest).or_default() += 1;
    }
    let missing = members.iter().filter(|member| !reported.contains_key(member)).copied().collect();
    let mut outcome = CheckOutcome { index, missing, digests: reported.clone(), ..CheckOutcome::default() };
    let right = votes.iter().find(|(_, count)| **count * 2 > voters.len()).map(|(digest, _)| *digest);
    match right {
        Some(right) => {
            for (replica, digest) in reported {
                let side = if digest == right { &mut outcome.equal } else { &mut outcome.wrong };
                side.insert(replica);
            }
        }
        None if votes.len() > 1 => outcome.undecided = reported.into_keys().collect(),
        None => {}
    }
    outcome
}

/// Returns the check interval of a node whose checks read `bytes`, at `rate` bytes per second. If checks start
/// faster than they end, each replica skips different ones, and their checksums are never compared.
pub(super) fn paced_interval(configured: Duration, bytes: u64, rate: u64) -> Duration {
    let seconds = bytes.saturating_mul(READ_TIME_FACTOR).checked_div(rate).unwrap_or(0);
    configured.max(Duration::from_secs(seconds).min(PACED_INTERVAL_MAX))
}

/// Limits the read rate of a checksum.
struct ReadThrottle {
    began: Instant,
    bytes: u64,
    rate: u64,
    stopping: CancellationToken,
}

impl ReadThrottle {
    /// Accounts for bytes read, and sleeps as needed. Returns false if the replica is stopping.
    fn read(&mut self, bytes: usize) -> bool {
        self.bytes += u64::try_from(bytes).unwrap_or(0);
        if let Some(due) = self.bytes.saturating_mul(1000).checked_div(self.rate).map(Duration::from_millis) {
            std::thread::sleep(due.saturating_sub(self.began.elapsed()).min(Duration::from_secs(1)));
        }
        !self.stopping.is_cancelled()
    }
}

impl Replica {
    /// Returns whether a consistency check found that this replica's data differs from the majority's.
    #[must_use]
    pub fn is_quarantined(&self) -> bool {
        self.quarantined.borrow().is_some()
    }

    /// Runs a check, and returns its outcome when all members have reported or `within` has passed.
    pub async fn check(&self, within: Duration) -> Result<CheckOutcome, ProposeError> {
        let began = tokio::time::Instant::now();
        let index = self.propose_admin(&AdminCommand::Check { algorithm: CHECKSUM_ALGORITHM }).await?;
        Ok(self.await_check(index, within.saturating_sub(began.elapsed())).await)
    }

    /// Returns the outcome of the check at `index`, or of a later one that has replaced it, when all members have
    /// reported or `within` has passed.
    pub async fn await_check(&self, index: u64, within: Duration) -> CheckOutcome {
        let deadline = tokio::time::Instant::now() + within;
        let mut reports = self.checks.reports.subscribe();
        loop {
            reports.mark_unchanged();
            let newest = self.checks.tally.lock().index.max(index);
            let outcome = self.check_outcome(newest);
            if outcome.missing.is_empty()
                || self.stopping.is_cancelled()
                || !matches!(tokio::time::timeout_at(deadline, reports.changed()).await, Ok(Ok(())))
            {
                return outcome;
            }
        }
    }

    fn check_outcome(&self, index: u64) -> CheckOutcome {
        let (voters, members) = groups(&self.standing());
        let tally = self.checks.tally.lock();
        let none = BTreeMap::new();
        evaluate_reports(index, &voters, &members, if tally.index == index { &tally.digests } else { &none })
    }

    /// Proposes a check if one is due. `paced` is the result of [`paced_interval`].
    pub(super) fn consider_check(&self, configured: Duration, paced: Duration) {
        if !self.is_leader() || self.is_quarantined() || self.stopping.is_cancelled() {
            return;
        }
        // The first check of a process comes at a point of the paced interval that varies with the term. Otherwise a
        // node that restarts within every interval would never check.
        let interval = if self.checks.last_index() == 0 {
            let seed = self.shard.0.wrapping_add(self.leader().map_or(0, |leader| leader.term));
            configured.max(paced / 256 * u32::try_from(seed.wrapping_mul(101) % 256).unwrap_or(0))
        } else {
            paced
        };
        // Stagger the checks of different shards.
        let spread = interval.mul_f64(f64::from(u8::try_from(self.shard.0 * 37 % 256).unwrap_or(0)) / 1024.0);
        let due = {
            let mut last = self.checks.last.lock();
            let applied = self.context.data.replica_state(self.shard).ok().and_then(|held| held.progress().applied);
            let unchanged = last.index.is_some_and(|index| applied.is_some_and(|applied| applied.index <= index));
            let due = last.at.elapsed()
                >= if unchanged { IDLE_CHECK_INTERVAL.max(interval + spread) } else { interval + spread };
            if due {
                last.at = Instant::now();
            }
            due
        };
        if due && let Some(replica) = self.arc() {
            self.tasks.spawn_boxed(async move {
                let admin = AdminCommand::Check { algorithm: CHECKSUM_ALGORITHM };
                let proposed = replica.stopping.run_until_cancelled(replica.propose_admin(&admin)).await;
                if let Some(Err(error)) = proposed {
                    tracing::info!(shard = %replica.shard, %error, "cannot propose a consistency check; retrying at the next interval");
                }
            });
        }
    }

    /// Computes and reports the checksum for each check entry, one at a time.
    pub(super) async fn take_checks(self: Arc<Self>, views: Arc<NewestView>) {
        while let Some(view) = self.stopping.run_until_cancelled(views.take()).await {
            let index = view.index();
            self.checks.saw(index);
            let Some(Ok(_guard)) = self.stopping.run_until_cancelled(self.context.checking.acquire()).await else {
                return;
            };
            let rate = self.context.check_rate();
            let mut pace = ReadThrottle { began: Instant::now(), bytes: 0, rate, stopping: self.stopping.clone() };
            let taken = crate::blocking::spawn_blocking(move || {
                let digest = view.digest(&mut |bytes| pace.read(bytes));
                digest.map(|digest| digest.map(|digest| (digest, pace.bytes)))
            });
            let taken = taken.await;
            match taken.map_err(|stopped| DataError::Failed(stopped.to_string())).and_then(|digest| digest) {
                Ok(Some((digest, read_bytes))) => {
                    self.checks.completed(read_bytes);
                    self.context.metrics.checks.inc();
                    failpoint!("check.report");
                    self.report_check(ChecksumReport { index, digest }).await;
                }
                Ok(None) => return,
                // The engine has failed, which ends the process.
                Err(error) => {
                    tracing::warn!(shard = %self.shard, %error, "cannot read the data for a consistency check")
                }
            }
        }
    }

    /// Sends a report to the current leader. If all attempts fail, the next check makes up for it.
    async fn report_check(&self, checked: ChecksumReport) {
        let pause = self.context.timing.election_max;
        for _ in 0..REPORT_ATTEMPTS {
            if self.is_leader() {
                return self.take_report(self.replica, checked);
            }
            if let Some(leader) = self.leader() {
                let body = transport::encode_checked(checked);
                let told = self.send(leader.node, leader.replica.0, FrameKind::Checked, body, pause);
                if let Some(Ok(_)) = self.stopping.run_until_cancelled(told).await {
                    return;
                }
            }
            if self.stopping.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// Handles another replica's report.
    pub(super) fn checked(&self, from: ReplicaId, body: &[u8]) -> Result<Bytes, String> {
        let checked = transport::decode_checked(body).map_err(|e| e.to_string())?;
        if !self.is_leader() {
            return Err("this replica is not the leader".to_owned());
        }
        self.take_report(from, checked);
        Ok(Bytes::new())
    }

    fn take_report(&self, from: ReplicaId, checked: ChecksumReport) {
        let status = self.standing();
        let (voters, members) = groups(&status);
        let newly = {
            let mut tally = self.checks.tally.lock();
            tally.add(from, checked);
            // No verdict is issued during joint consensus.
            let outcome = evaluate_reports(tally.index, &voters, &members, &tally.digests);
            let newly: Vec<u64> = outcome.wrong.difference(&tally.accused).map(|replica| replica.0).collect();
            let done = !status.joint && (outcome.missing.is_empty() || !newly.is_empty());
            if done {
                tally.accused.extend(outcome.wrong.iter().copied());
                self.count(&outcome, &mut tally.counted);
            }
            (done && !newly.is_empty()).then(|| AdminCommand::Verdict { checked: tally.index, wrong: newly })
        };
        self.checks.reports.send_modify(|reports| *reports += 1);
        if let Some(verdict) = newly
            && let Some(replica) = self.arc()
        {
            tracing::error!(shard = %self.shard, ?verdict, "quarantining replicas that differ from the majority");
            self.tasks.spawn_boxed(async move {
                if let Some(Err(error)) = replica.stopping.run_until_cancelled(replica.propose_admin(&verdict)).await {
                    tracing::warn!(shard = %replica.shard, %error, "cannot propose the quarantine; the next check retries");
                }
            });
        }
    }

    fn count(&self, outcome: &CheckOutcome, counted: &mut bool) {
        if std::mem::replace(counted, true) {
            return;
        }
        let differs = !outcome.wrong.is_empty() || !outcome.undecided.is_empty();
        let metrics = &self.context.metrics;
        if differs {
            metrics.checks_differing.inc()
        } else {
            metrics.checks_equal.inc()
        };
        if !outcome.undecided.is_empty() {
            tracing::error!(shard = %self.shard, ?outcome, "replicas differ, and no checksum has a majority");
        }
        tracing::debug!(shard = %self.shard, ?outcome, "replicas compared");
    }

    /// Proposes an admin command and returns its log index. Wakes a hibernated shard.
    pub(super) async fn propose_admin(&self, admin: &AdminCommand) -> Result<u64, ProposeError> {
        self.check_leads()?;
        self.touch_and_wake();
        self.quorum_round().await.map_err(not_confirmed)?;
        if self.proposals.is_paused() {
            // The target of a leader transfer must have every entry.
            return Err(ProposeError::Overloaded { queue: "the shard's queue of proposals" });
        }
        match self.write_batch(CommandBatch::admin(self.stamp()?, admin)).await? {
            Ok(response) => Ok(response.log_id.index),
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                Err(ProposeError::NotLeader { leader: self.forwarded(&forward) })
            }
            Err(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Transfers leadership away when this replica is quarantined.
    pub(super) async fn follow_quarantine(self: Arc<Self>) {
        let mut mark = self.quarantined.clone();
        let marked = async { mark.wait_for(Option::is_some).await.is_ok_and(|checked| checked.is_some()) };
        if self.stopping.run_until_cancelled(marked).await == Some(true) {
            tracing::error!(shard = %self.shard, replica = %self.replica, "content differs from its peers': quarantined");
            self.set_elections();
            if self.is_leader() {
                self.step_aside().await;
            }
        }
    }

    /// Returns whether the replica is allowed to lead and is not quarantined.
    pub(super) fn leads_if_elected(&self) -> bool {
        self.candidacy.may_lead.load(Ordering::Acquire) && !self.is_quarantined()
    }
}

fn groups(status: &ReplicaState) -> (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) {
    let voters: BTreeSet<ReplicaId> = status.voters.iter().map(|(replica, _)| *replica).collect();
    let members = voters.iter().copied().chain(status.learners.iter().map(|(replica, _)| *replica)).collect();
    (voters, members)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn judged(voters: &[u64], learners: &[u64], reports: &[(u64, u64)]) -> CheckOutcome {
        let voters = ids(voters);
        let members = voters.union(&ids(learners)).copied().collect();
        evaluate_reports(
            9,
            &voters,
            &members,
            &reports.iter().map(|(replica, digest)| (ReplicaId(*replica), *digest)).collect(),
        )
    }

    #[test]
    fn a_replica_that_differs_from_the_majority_of_voters_is_marked_wrong() {
        let outcome = judged(&[1, 2, 3], &[], &[(1, 7), (2, 8), (3, 8)]);
        assert_eq!((outcome.equal, outcome.wrong), (ids(&[2, 3]), ids(&[1])));
        let outcome = judged(&[1, 2, 3], &[4], &[(1, 8), (2, 8), (4, 7)]);
        assert_eq!((outcome.equal, outcome.wrong, outcome.missing), (ids(&[1, 2]), ids(&[4]), ids(&[3])));
    }

    #[test]
    fn without_a_majority_no_replica_is_marked_wrong() {
        let outcome = judged(&[1, 2, 3], &[], &[(1, 7), (2, 8)]);
        assert_eq!((outcome.wrong, outcome.undecided), (ids(&[]), ids(&[1, 2])));
        let outcome = judged(&[1, 2], &[], &[(1, 7), (2, 8)]);
        assert_eq!((outcome.wrong, outcome.undecided), (ids(&[]), ids(&[1, 2])));
        // Learners have no say, and one report of three is no majority.
        let outcome = judged(&[1, 2, 3], &[4, 5], &[(1, 8), (4, 7), (5, 7)]);
        assert_eq!((outcome.wrong, outcome.equal), (ids(&[]), ids(&[])));
        // Who is no member any more has none either.
        let outcome = judged(&[1, 2, 3], &[], &[(1, 8), (8, 7), (9, 7)]);
        assert_eq!((outcome.wrong, outcome.missing), (ids(&[]), ids(&[2, 3])));
    }

    #[test]
    fn checks_start_no_faster_than_a_node_reads_its_data() {
        let seconds = |bytes, rate| paced_interval(Duration::from_secs(600), bytes, rate).as_secs();
        assert_eq!(seconds(2 << 30, 32 << 20), 600);
        assert_eq!(seconds(100 << 30, 32 << 20), 12_800);
        assert_eq!(seconds(100 << 30, 0), 600);
        assert_eq!(seconds(u64::MAX, 1), PACED_INTERVAL_MAX.as_secs());
    }

    #[test]
    fn checks_of_compressed_data_take_a_quarter_of_the_time() {
        let (checks, stored_bytes, rate) = (Checks::new(), 62 << 30, 32 << 20);
        assert_eq!(checks.expected_bytes(stored_bytes), stored_bytes);
        checks.completed(3 * stored_bytes);
        let interval = paced_interval(Duration::from_secs(600), checks.expected_bytes(stored_bytes), rate);
        assert_eq!(interval.as_secs(), 4 * (3 * stored_bytes / rate));
        assert_eq!(checks.expected_bytes(5 * stored_bytes), 5 * stored_bytes, "the replica has grown since");
    }

    #[test]
    fn only_reports_of_the_newest_check_count() {
        let mut tally = Tally::default();
        tally.add(ReplicaId(1), ChecksumReport { index: 5, digest: 1 });
        tally.add(ReplicaId(2), ChecksumReport { index: 9, digest: 2 });
        tally.add(ReplicaId(3), ChecksumReport { index: 5, digest: 1 });
        assert_eq!((tally.index, tally.digests), (9, BTreeMap::from([(ReplicaId(2), 2)])));
    }
}
