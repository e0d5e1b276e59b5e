//! Decides whether and how an execution round of Redis jobs is repeated, and until when. A pure state machine: the
//! caller makes the attempts and sleeps between them.
//!
//! Invariants: a round that fails with an error of its commit is repeated only if that commit was refused; each refusal
//! restricts the writes further, so refusals cannot repeat forever.
//!
//! Not here: evaluating and validating a round (kv-node-serving, `redis::execute`).

use std::time::Duration;

use kv_proto::errors::ServiceError;
use tokio::time::Instant;

/// How long a job is retried while its queue makes no progress. It outlasts a few elections, because many Redis clients
/// never retry.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The additional time for a job that is making progress, such as a long script or a staged transaction.
pub const LARGE_JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// The minimum time allowed for a round. With less, it would only produce unknown outcomes.
pub const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Once a round has retried for this long, a job whose rows cannot be read fails without holding up the others. An
/// election takes less time.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The conflicts after which reads use a snapshot. It briefly blocks the writers of all shards, so the cheaper key
/// reservations get a few attempts first.
const CONFLICTS_BEFORE_SNAPSHOT: u32 = 4;

/// The widest window for the random pause between two attempts.
const BACKOFF_MS_MAX: u64 = 20;

/// The time at which Redis jobs fail. Signs of progress postpone it.
#[derive(Clone, Copy, Debug)]
pub struct JobDeadline {
    at: Instant,
    limit: Option<Instant>,
}

impl JobDeadline {
    /// Returns a deadline that can be postponed without limit.
    #[must_use]
    pub fn new(at: Instant) -> Self {
        Self { at, limit: None }
    }

    /// Returns a deadline that can be postponed by [`LARGE_JOB_TIMEOUT`] in all.
    #[must_use]
    pub fn limited(at: Instant) -> Self {
        Self { at, limit: Some(at + LARGE_JOB_TIMEOUT) }
    }

    /// Returns the current deadline.
    #[must_use]
    pub fn at(self) -> Instant {
        self.at
    }

    /// Does not count this much time against the jobs.
    pub fn exclude(&mut self, time: Duration) {
        self.postpone(self.at + time);
    }

    /// Gives the jobs a whole [`COMMAND_TIMEOUT`] after a sign of progress.
    pub fn renew(&mut self, progress: Instant) {
        self.postpone(progress + COMMAND_TIMEOUT);
    }

    fn postpone(&mut self, to: Instant) {
        self.at = self.at.max(self.limit.map_or(to, |limit| limit.min(to)));
    }
}

/// Why an execution round was not committed.
#[derive(Debug)]
pub enum RoundFailure {
    /// A row changed after the round read it.
    Conflict,
    /// A row could not be read.
    Unread,
    /// The round needs more memory than it has reserved.
    NotAdmitted,
    /// The keyspace does not accept writes.
    Closed(ServiceError),
    /// Any other error.
    Failed(ServiceError),
}

/// The jobs of an attempt that may write. Any other job that tries gets the variant's error reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WriteMode {
    /// All jobs may write.
    #[default]
    Allowed,
    /// The disk is nearly full, so only the commands that need no storage may write.
    OnlyRemovals(String),
    /// No job may write.
    Refused(String),
}

/// How the next attempt runs.
#[derive(Clone, Debug, Default)]
pub struct AttemptPlan {
    /// The jobs that may write.
    pub writes: WriteMode,
    /// Only the first job is evaluated, to isolate the cause of a refused batch.
    pub takes_one: bool,
    /// A job whose rows cannot be read fails without failing the round.
    pub is_last_try: bool,
    /// The conflicts so far. After the first, reads reserve their keys.
    pub conflicts: u32,
    /// If all jobs only read, they read a snapshot, which cannot conflict.
    pub prefers_snapshot: bool,
}

/// The action after a failed attempt.
#[derive(Debug, PartialEq)]
pub enum RetryStep {
    /// Make another attempt.
    Repeat {
        /// The pause before it is drawn at random, up to this.
        backoff_ms: u64,
    },
    /// Wait for memory, call [`RoundRetry::memory_acquired`], and make another attempt.
    AwaitMemory {
        /// The end of the wait.
        until: Instant,
    },
    /// End the round without responses, so that the other job batches start again without the withdrawn one.
    Regroup,
    /// Fail, because the deadline has passed. The round has changed nothing.
    TimeOut,
    /// Fail with this error.
    Fail(ServiceError),
}

/// The retry state of one round.
#[derive(Debug)]
pub struct RoundRetry {
    plan: AttemptPlan,
    deadline: JobDeadline,
    /// The start of the round, or the end of its last wait for memory.
    began: Instant,
    memory_until: Instant,
    repeats: u64,
}

impl RoundRetry {
    /// Returns the state before the first attempt of jobs whose deadline is `until`.
    #[must_use]
    pub fn new(now: Instant, until: Instant) -> Self {
        Self {
            plan: AttemptPlan::default(),
            deadline: JobDeadline::new(until.clamp(now + ROUND_TIMEOUT_MIN, now + COMMAND_TIMEOUT)),
            began: now,
            // The other half of the time is for the round itself.
            memory_until: now + LARGE_JOB_TIMEOUT / 2,
            repeats: 0,
        }
    }

    /// Returns how the next attempt runs.
    #[must_use]
    pub fn plan(&self) -> &AttemptPlan {
        &self.plan
    }

    /// Returns the round's deadline.
    #[must_use]
    pub fn until(&self) -> Instant {
        self.deadline.at()
    }

    /// Records a failed attempt. `has_withdrawal` is true if the caller of a job batch has stopped waiting.
    pub fn after_failure(&mut self, failure: RoundFailure, now: Instant, has_withdrawal: bool) -> RetryStep {
        let plan = &mut self.plan;
        let read_only = |why| format!("READONLY You can't write against a read only replica. {why}");
        match (failure, &plan.writes) {
            (RoundFailure::Conflict, _) => plan.conflicts += 1,
            (RoundFailure::Unread, _) => {}
            // A withdrawn batch must not wait for memory ahead of other commands.
            (RoundFailure::NotAdmitted, _) if has_withdrawal => return RetryStep::Regroup,
            (RoundFailure::NotAdmitted, _) => return RetryStep::AwaitMemory { until: self.memory_until },
            (RoundFailure::Closed(why @ ServiceError::ReadOnly { .. }), WriteMode::Allowed) => {
                plan.writes = WriteMode::OnlyRemovals(read_only(why));
            }
            // Reads still succeed. A repeated batch fails anyway, because it must write its deduplication row.
            (RoundFailure::Closed(why), WriteMode::Allowed | WriteMode::OnlyRemovals(_)) => {
                plan.writes = WriteMode::Refused(read_only(why));
            }
            // For example, the batch spans too many shards.
            (
                RoundFailure::Failed(why @ (ServiceError::Invalid { .. } | ServiceError::Refused { .. })),
                WriteMode::Allowed,
            ) => {
                if std::mem::replace(&mut plan.takes_one, true) {
                    plan.writes = WriteMode::Refused(format!("ERR {why}"));
                }
            }
            (RoundFailure::Closed(error) | RoundFailure::Failed(error), _) => return RetryStep::Fail(error),
        }
        let elapsed = now - self.began;
        plan.is_last_try = elapsed >= UNREADABLE_TIMEOUT;
        let is_slow = plan.conflicts > 0 && plan.is_last_try;
        plan.prefers_snapshot = is_slow || plan.conflicts >= CONFLICTS_BEFORE_SNAPSHOT;
        if is_slow && self.repeats == 0 {
            // The round was large, or waited for the locks of a large one. Its time for retries starts now.
            self.deadline.exclude(elapsed);
        }
        if now >= self.deadline.at() {
            return RetryStep::TimeOut;
        }
        if has_withdrawal {
            // The withdrawn batch may be the one that conflicts.
            return RetryStep::Regroup;
        }
        self.repeats += 1;
        RetryStep::Repeat { backoff_ms: if self.repeats > 1 { self.repeats.min(BACKOFF_MS_MAX) } else { 0 } }
    }

    /// Records the end of a wait for memory, from which the round's time starts again.
    pub fn memory_acquired(&mut self, now: Instant) {
        self.deadline.exclude(now - std::mem::replace(&mut self.began, now));
    }
}

#[cfg(test)]
mod tests;
