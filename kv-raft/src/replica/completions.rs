//! A completion queue for proposed commands, from which one task collects the results of many as they arrive.
//!
//! Invariants: each command gets exactly one result. If the task that handles it is dropped, the result is an unknown
//! outcome.
//!
//! Not here: producing the results (`proposals`).

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::future::poll_fn;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ProposeError;
use crate::command::Reply;

/// The size of the values in uncollected refusals from which a task counts as backlogged.
const UNREAD_BYTES_MAX: usize = 16 << 20;

/// The result of a proposed command.
pub type ProposeResult = Result<Reply, ProposeError>;

/// Receives the results of one task's commands. Dropping it cancels the commands that are still queued; those already
/// proposed may still apply.
#[derive(Debug, Default)]
pub struct ProposeResults {
    posted: Arc<CompletionQueue>,
}

/// The destination of one command's result.
#[derive(Clone, Copy, Debug)]
pub struct ResultSlot<'a> {
    /// The receiver of the result.
    pub results: &'a ProposeResults,
    /// The number under which the result arrives.
    pub number: usize,
}

#[derive(Debug, Default)]
struct CompletionQueue {
    /// The results, each with the number that the task gave its command.
    answers: Mutex<Vec<(usize, ProposeResult)>>,
    /// The size of the values in `answers`. It changes under their lock.
    unread_bytes: AtomicUsize,
    reader: AtomicWaker,
    is_given_up: AtomicBool,
}

impl ProposeResults {
    /// Returns the slot for the command with this number.
    #[must_use]
    pub fn slot(&self, number: usize) -> ResultSlot<'_> {
        ResultSlot { results: self, number }
    }

    /// Polls for all available results, with their command numbers. A ready list is never empty.
    pub fn poll_some(&mut self, context: &mut Context<'_>) -> Poll<Vec<(usize, ProposeResult)>> {
        self.posted.reader.register(context.waker());
        let some = {
            let mut answers = self.posted.answers.lock();
            self.posted.unread_bytes.store(0, Ordering::Relaxed);
            mem::take(&mut *answers)
        };
        if some.is_empty() { Poll::Pending } else { Poll::Ready(some) }
    }

    /// Waits for the result of a single command.
    pub async fn only(mut self) -> ProposeResult {
        let some = poll_fn(|context| self.poll_some(context)).await;
        some.into_iter().next().map_or(Err(ProposeError::OutcomeUnknown), |(_, answer)| answer)
    }

    pub(super) fn caller(&self, number: usize, deadline: Option<Instant>) -> Caller {
        Caller { posted: Some(Arc::clone(&self.posted)), number, deadline }
    }
}

impl Drop for ProposeResults {
    fn drop(&mut self) {
        self.posted.is_given_up.store(true, Ordering::Release);
    }
}

/// The sending side for one command's result.
#[derive(Debug)]
pub(super) struct Caller {
    /// `None` after the result was sent.
    posted: Option<Arc<CompletionQueue>>,
    number: usize,
    pub(super) deadline: Option<Instant>,
}

impl Caller {
    pub(super) fn answer(mut self, answer: ProposeResult) {
        self.post(answer);
    }

    pub(super) fn has_gone(&self) -> bool {
        self.posted.as_ref().is_none_or(|posted| posted.is_given_up.load(Ordering::Acquire))
    }

    /// Returns whether the task leaves many large values uncollected, because its client reads them slowly.
    pub(super) fn is_backlogged(&self) -> bool {
        self.posted.as_ref().is_some_and(|posted| posted.unread_bytes.load(Ordering::Relaxed) >= UNREAD_BYTES_MAX)
    }

    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    fn post(&mut self, answer: ProposeResult) {
        let Some(posted) = self.posted.take() else { return };
        let is_first = {
            let mut answers = posted.answers.lock();
            if let bytes @ 1.. = answer.as_ref().map_or(0, Reply::returned_bytes) {
                posted.unread_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            answers.push((self.number, answer));
            answers.len() == 1
        };
        // One wake-up suffices, because the reader takes all results.
        if is_first {
            posted.reader.wake();
        }
    }
}

/// Reports an unknown outcome, because the dropped owner may have proposed the command.
impl Drop for Caller {
    fn drop(&mut self) {
        self.post(Err(ProposeError::OutcomeUnknown));
    }
}

/// The callers of one entry.
pub(super) struct Callers {
    /// `None` for callers that timed out before the entry completed.
    callers: Vec<Option<Caller>>,
    /// A lower bound on the remaining deadlines.
    first_deadline: Option<Instant>,
}

impl Callers {
    pub(super) fn new(callers: Vec<Caller>) -> Self {
        let first_deadline = callers.iter().filter_map(|caller| caller.deadline).min();
        Self { callers: callers.into_iter().map(Some).collect(), first_deadline }
    }

    pub(super) fn first_deadline(&self) -> Option<Instant> {
        self.first_deadline
    }

    /// Fails the callers whose deadline has passed. Their commands are already proposed.
    pub(super) fn fail_late(&mut self, now: Instant) {
        if self.first_deadline.is_none_or(|first| now < first) {
            return;
        }
        for caller in &mut self.callers {
            if let Some(late) = caller.take_if(|caller| caller.is_late(now)) {
                late.answer(Err(ProposeError::TimedOut { proposed: true }));
            }
        }
        self.first_deadline = self.callers.iter().flatten().filter_map(|caller| caller.deadline).min();
    }

    /// Fails all callers before their entry completes.
    pub(super) fn fail_all(&mut self, error: &ProposeError) {
        self.callers.iter_mut().filter_map(Option::take).for_each(|caller| caller.answer(Err(error.clone())));
        self.first_deadline = None;
    }

    /// Removes and returns the callers from position `first` on, with `None` for those that have timed out.
    pub(super) fn split_off(&mut self, first: usize) -> Vec<Option<Caller>> {
        self.callers.split_off(first)
    }

    pub(super) fn answer(self, replies: Result<Vec<Reply>, ProposeError>) {
        match replies {
            Ok(replies) => {
                for (caller, reply) in self.callers.into_iter().zip(replies) {
                    if let Some(caller) = caller {
                        caller.answer(Ok(reply));
                    }
                }
            }
            Err(error) => self.callers.into_iter().flatten().for_each(|caller| caller.answer(Err(error.clone()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    fn some(answers: &mut ProposeResults) -> Vec<(usize, ProposeResult)> {
        poll_fn(|context| answers.poll_some(context)).now_or_never().unwrap_or_default()
    }

    #[tokio::test]
    async fn ready_results_are_collected_together_and_only_once() {
        let mut answers = ProposeResults::default();
        let callers = [7, 3, 5].map(|number| answers.caller(number, None));
        assert_eq!(some(&mut answers), []);
        let [seven, three, five] = callers;
        let take = tokio_util::task::TaskTracker::new().spawn(async move {
            let some = poll_fn(|context| answers.poll_some(context)).await;
            (answers, some)
        });
        tokio::task::yield_now().await;
        seven.answer(Ok(Reply::SessionStale));
        five.answer(Err(ProposeError::NoQuorum));
        let (mut answers, taken) = take.await.unwrap();
        assert_eq!(taken, [(7, Ok(Reply::SessionStale)), (5, Err(ProposeError::NoQuorum))]);
        drop(three);
        assert_eq!(some(&mut answers), [(3, Err(ProposeError::OutcomeUnknown))], "whoever had it is gone");
        assert_eq!(some(&mut answers), []);
    }

    #[test]
    fn a_caller_counts_as_gone_once_its_task_is_dropped() {
        let answers = ProposeResults::default();
        let caller = answers.caller(1, None);
        assert!(!caller.has_gone());
        drop(answers);
        assert!(caller.has_gone());
    }

    #[test]
    fn a_proposed_command_that_times_out_fails_at_once_and_the_others_complete_later() {
        let (mut answers, now) = (ProposeResults::default(), Instant::now());
        let late = answers.caller(1, Some(now));
        let mut callers = Callers::new(vec![late, answers.caller(2, Some(now + Duration::from_secs(1)))]);
        callers.fail_late(now);
        assert_eq!(some(&mut answers), [(1, Err(ProposeError::TimedOut { proposed: true }))]);
        callers.answer(Ok(vec![Reply::SessionStale, Reply::SessionsFull]));
        assert_eq!(some(&mut answers), [(2, Ok(Reply::SessionsFull))], "each has the reply of its own command");
    }
}
