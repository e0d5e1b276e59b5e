//! The deadlines of queued Redis jobs. Waiting in a queue that moves is no failure, so a job's time runs from the later
//! of its arrival and the queue's last progress. Pure.

use std::time::Duration;

use kv_proto::levels::TRANSIENT_REDIS_REFUSALS;
use kv_resp::{Reply, error_code};
use kv_values::round::JobResponse;
use tokio::time::Instant;

use crate::redis::{COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT};

/// Below feature level [`TRANSIENT_REDIS_REFUSALS`], a job batch fails once its refusals span this time.
const REFUSALS_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest signs that the shard of a queue is available.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// When a job last completed, or the leader asked for a pause.
    advanced: Option<Instant>,
    /// When the leader last responded, even if only that another shard is unavailable.
    responded: Option<Instant>,
    /// When the current series of refusals began.
    refused: Option<Instant>,
}

impl Progress {
    /// Records that the leader completed a job, or is slowing down its writers.
    pub(super) fn note_advanced(&mut self, now: Instant) {
        (self.advanced, self.responded) = (Some(now), Some(now));
    }

    /// Records that an overloaded leader refused a job batch. Returns whether to send the batch again.
    pub(super) fn note_refusal(&mut self, now: Instant, level: u32) -> bool {
        self.note_advanced(now);
        let since = self.refused.unwrap_or(now);
        let repeats = level >= TRANSIENT_REDIS_REFUSALS || now < since + REFUSALS_TIMEOUT;
        self.refused = repeats.then_some(since);
        repeats
    }

    /// Records the leader's responses to a job batch.
    pub(super) fn note_responses(&mut self, responses: &[Option<JobResponse>], now: Instant) {
        let is_unavailable = |reply: &Reply| matches!(reply, Reply::Error(text) if error_code(text) == Some("LOADING"));
        (self.responded, self.refused) = (Some(now), None);
        if responses.iter().flatten().any(|response| !is_unavailable(&response.reply)) {
            self.note_advanced(now);
        }
    }

    /// Returns the deadline of a job that was submitted at this time.
    pub(super) fn deadline(self, submitted: Instant) -> Instant {
        let since = |sign: Option<Instant>| sign.map_or(submitted, |sign| sign.max(submitted));
        since(self.responded).min(since(self.advanced) + LARGE_JOB_TIMEOUT) + COMMAND_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_completed_jobs_postpone_a_deadline_without_limit() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let unavailable = [Some(Reply::error("LOADING a shard is not responding").into()), None];
        let mut progress = Progress::default();
        assert_eq!(progress.deadline(start), at(10));
        progress.note_responses(&unavailable, at(3));
        assert_eq!(progress.deadline(start), at(13));
        progress.note_responses(&unavailable, at(500));
        assert_eq!(progress.deadline(start), at(70));
        progress.note_responses(&[Some(Reply::OK.into()), None], at(600));
        assert_eq!((progress.deadline(start), progress.deadline(at(700))), (at(610), at(710)));
    }

    #[test]
    fn a_refused_batch_fails_only_while_an_older_node_may_lead() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut progress = Progress::default();
        assert_eq!([0, 29, 30].map(|seconds| progress.note_refusal(at(seconds), 16)), [true, true, false]);
        assert_eq!(progress.deadline(start), at(40), "the jobs behind the failed batch get their turn");
        assert!(progress.note_refusal(at(40), 16));
        progress.note_responses(&[Some(Reply::OK.into())], at(50));
        assert!(progress.note_refusal(at(80), 16));
        assert!(progress.note_refusal(at(8000), 17));
    }
}
