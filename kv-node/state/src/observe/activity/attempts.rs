//! Groups the request records of one trace id into client requests and their retries. No I/O.
//!
//! Also keeps a bounded history of the requests that clients retried at this node, so that a request counts as slow by
//! the total duration of its attempts.
//!
//! Invariants: a record is a retry only if it follows a retryable failure of the same RPC. Any other record starts a
//! new request, since a trace may contain many.

use std::collections::{BTreeMap, VecDeque};

use kv_proto::pb::admin::v1::{RequestRecord, RequestStage};
use kv_raft::timeline::keep;

use super::record::{DetailedRecord, Record, Stages};

/// The only stage of a record that stands for several attempts.
pub const STAGE: &str = "attempts";
/// The assumed maximum offset between synchronized clocks.
pub(super) const CLOCK_SKEW_US: u64 = 10_000;
/// The longest backoff of a client between two attempts.
const CLIENT_BACKOFF_MAX_US: u64 = 10_000_000;
/// Limits on open requests, on ended ones, and on the attempts of each: a few MiB in total.
const REQUESTS_MAX: usize = 256;
const ATTEMPTS_MAX: usize = 64;

/// Describes what a client waits for when it retries after this error reason; `None` if it does not retry.
pub(super) fn awaited(failure: &str) -> Option<&'static str> {
    Some(match failure {
        "NO_LEADER" | "NOT_LEADER" | "OUTCOME_UNKNOWN" => "a leader",
        "STALE_ROUTE" | "SHARD_NOT_FOUND" => "a shard that was moved or split",
        "LOCKED" | "YIELDED" => "other transactions",
        "OVERLOADED" => "a node that was overloaded",
        "DEADLINE_EXCEEDED" => "a response that did not arrive",
        "CLOCK_AHEAD" => "a clock to catch up",
        "NOT_READY" | "READ_ONLY" | "INTERNAL" => "a node that could serve it",
        _ => return None,
    })
}

/// The attempts of the requests that clients retried at this node.
#[derive(Default)]
pub(super) struct RetriedRequests {
    open: BTreeMap<(u128, &'static str), Vec<DetailedRecord>>,
    /// Completed requests; only slow ones are kept.
    ended: VecDeque<Vec<DetailedRecord>>,
}

impl RetriedRequests {
    /// Records an attempt with this trace id.
    pub(super) fn note(&mut self, id: u128, attempt: DetailedRecord, slow_us: u64) {
        let name = (id, attempt.record.call);
        let goes_on = awaited(attempt.record.failure).is_some();
        let mut attempts = self.open.remove(&name).unwrap_or_default();
        if is_given_up(&attempts, attempt.began_us) {
            self.end(std::mem::take(&mut attempts), slow_us);
        }
        if attempts.is_empty() && !goes_on {
            return;
        }
        attempts.truncate(ATTEMPTS_MAX - 1);
        attempts.push(attempt);
        if goes_on && self.open.len() < REQUESTS_MAX {
            self.open.insert(name, attempts);
        } else {
            self.end(attempts, slow_us);
        }
    }

    /// Ends the requests that their clients have stopped retrying.
    pub(super) fn sweep(&mut self, now_us: u64, slow_us: u64) {
        for (name, attempts) in std::mem::take(&mut self.open) {
            if is_given_up(&attempts, now_us) {
                self.end(attempts, slow_us);
            } else {
                self.open.insert(name, attempts);
            }
        }
    }

    fn end(&mut self, attempts: Vec<DetailedRecord>, slow_us: u64) {
        if as_one(&attempts).is_some_and(|whole| u64::from(whole.record.took_us) >= slow_us) {
            keep(&mut self.ended, attempts, REQUESTS_MAX);
        }
    }

    pub(super) fn attempts(&self) -> impl Iterator<Item = &DetailedRecord> {
        self.ended.iter().chain(self.open.values()).flatten()
    }

    /// Returns one record per request, from the start of its first attempt to the end of its last.
    pub(super) fn requests(&self) -> impl Iterator<Item = DetailedRecord> {
        self.ended.iter().chain(self.open.values()).filter_map(|attempts| as_one(attempts))
    }
}

fn is_given_up(attempts: &[DetailedRecord], now_us: u64) -> bool {
    attempts.last().is_some_and(|last| now_us.saturating_sub(last.ended_us()) > CLIENT_BACKOFF_MAX_US)
}

fn as_one(attempts: &[DetailedRecord]) -> Option<DetailedRecord> {
    let [first, .., last] = attempts else { return None };
    let took_us = u32::try_from(last.ended_us().saturating_sub(first.began_us)).unwrap_or(u32::MAX);
    let record = Record { arrived: first.record.arrived, took_us, ..last.record };
    Some(DetailedRecord { record, began_us: first.began_us, stages: Stages::One(STAGE), held_us: 0, ..*last })
}

pub(super) fn ended_us(record: &RequestRecord) -> u64 {
    record.began_us.saturating_add(record.took_us)
}

pub(super) fn is_forward(record: &RequestRecord) -> bool {
    record.stages.last().is_some_and(|stage| stage.name == "forward")
}

/// Whether `copy` is the record of `attempt` on the node that it was forwarded to.
pub(super) fn is_copy(copy: &RequestRecord, attempt: &RequestRecord) -> bool {
    // Failures follow each other closely, so clock skew is tolerated only for a success.
    let leeway = if is_forward(attempt) && copy.failure.is_empty() && !is_forward(copy) { CLOCK_SKEW_US } else { 0 };
    let meanwhile = attempt.began_us.saturating_sub(leeway)..=ended_us(attempt).saturating_add(leeway);
    // A node may forward an attempt and then win the election, so that the other node refuses it or sends it back.
    let is_returned = is_forward(copy) || matches!(copy.failure.as_str(), "NO_LEADER" | "NOT_LEADER");
    (is_forward(attempt) || !attempt.failure.is_empty() || is_returned)
        && (copy.node_id != attempt.node_id && copy.call == attempt.call && copy.took_us < attempt.took_us)
        && meanwhile.contains(&copy.began_us.saturating_add(copy.took_us / 2))
}

/// A request as its client saw it, including retries.
pub struct Request<'a> {
    /// The attempts before the last, by time.
    pub(super) failed: Vec<&'a RequestRecord>,
    pub(super) last: &'a RequestRecord,
}

impl<'a> Request<'a> {
    /// Groups all nodes' records of one id into requests, slowest first.
    #[must_use]
    pub fn all(records: &'a [RequestRecord]) -> Vec<Self> {
        let mut attempts: Vec<_> =
            records.iter().filter(|record| !records.iter().any(|other| is_copy(record, other))).collect();
        attempts.sort_by_key(|attempt| attempt.began_us);
        let mut all: Vec<Self> = Vec::new();
        for attempt in attempts {
            match all.iter_mut().rfind(|request| request.goes_on_with(attempt)) {
                Some(request) => request.failed.push(std::mem::replace(&mut request.last, attempt)),
                None => all.push(Self { failed: Vec::new(), last: attempt }),
            }
        }
        all.sort_by_key(|request| std::cmp::Reverse(request.took_us()));
        all
    }

    fn goes_on_with(&self, next: &RequestRecord) -> bool {
        let pause_us = next.began_us.saturating_sub(ended_us(self.last));
        self.last.call == next.call && awaited(&self.last.failure).is_some() && pause_us <= CLIENT_BACKOFF_MAX_US
    }

    pub(super) fn attempts(&self) -> impl Iterator<Item = &'a RequestRecord> {
        self.failed.iter().copied().chain([self.last])
    }

    pub(super) fn began_us(&self) -> u64 {
        self.failed.first().unwrap_or(&self.last).began_us
    }

    pub(super) fn took_us(&self) -> u64 {
        ended_us(self.last).saturating_sub(self.began_us())
    }

    /// Returns the main cause of waiting between attempts, and its total in microseconds.
    pub(super) fn longest_wait(&self) -> Option<(&'static str, u64)> {
        let mut waits = BTreeMap::<_, u64>::new();
        for (failed, next) in self.attempts().zip(self.attempts().skip(1)) {
            *waits.entry(awaited(&failed.failure)?).or_default() += next.began_us.saturating_sub(failed.began_us);
        }
        waits.into_iter().max_by_key(|(_, waited_us)| *waited_us)
    }

    /// Returns one record for the whole request, with the outcome of its last attempt.
    #[must_use]
    pub fn to_pb(&self) -> RequestRecord {
        let began_us = self.began_us();
        let took_us = self.took_us();
        let stages = vec![RequestStage { name: STAGE.to_owned(), took_us }];
        RequestRecord { began_us, took_us, stages, ..self.last.clone() }
    }
}
