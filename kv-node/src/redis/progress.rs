//! The deadlines of queued Redis jobs. Waiting in a queue that moves is no failure, so a job's time runs from the later
//! of its arrival and the queue's last progress. Pure.

use kv_resp::Reply;
use kv_values::round::JobResponse;
use tokio::time::Instant;

use super::{COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT};

/// The latest signs that the shard of a queue is available.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// When a job last completed, or the leader asked for a pause.
    advanced: Option<Instant>,
    /// When the leader last responded, even if only that another shard is unavailable.
    responded: Option<Instant>,
}

impl Progress {
    /// Records that the leader completed a job, or is slowing down its writers.
    pub(super) fn note_advanced(&mut self, now: Instant) {
        (self.advanced, self.responded) = (Some(now), Some(now));
    }

    /// Records the leader's responses to a job batch.
    pub(super) fn note_responses(&mut self, responses: &[Option<JobResponse>], now: Instant) {
        let is_unavailable = |reply: &Reply| matches!(reply, Reply::Error(text) if text.starts_with("LOADING"));
        self.responded = Some(now);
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
    use std::time::Duration;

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
}
