//! The unanswered calls of one stream, and their deadlines.
//!
//! Invariants: a call ends by the limit of its [`CallDeadline`]. Until then, it does not time out while bulk data moves
//! on its connection, because the call or its response may be waiting behind that data. A call to a leader times out
//! early if the stream is silent and the shard has another leader; the stream and its other calls continue.
//!
//! Not here: sending and receiving (`pipeline`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::errors::{Explained, ServiceError};
use kv_proto::pb::v1::{PipelineCall, PipelineResponse, pipeline_reply};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use super::error::{CallFailure, ConnectionError};
use super::timeouts::{SILENCE_TIMEOUT, silence_check_delay};

pub(super) type CallResult = Result<pipeline_reply::Response, CallFailure>;

/// How long the window of an overloaded node applies, unless another response renews it.
const WINDOW_LIFETIME: Duration = Duration::from_secs(10);

/// The delay before a write that did not fit into the window is tried again.
const WINDOW_RETRY: Duration = Duration::from_millis(50);

/// Why a stream ended.
#[derive(Clone, Debug)]
pub(crate) struct Closed {
    /// Whether the stream failed, as opposed to an orderly end.
    pub(crate) failed: bool,
    pub(crate) why: String,
    pub(crate) at: Instant,
}

/// When a call times out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallDeadline {
    pub(crate) at: Instant,
    /// The time that the call gains whenever it is due and its connection has made progress.
    pub(crate) extension: Duration,
    /// The latest time to which `at` may move.
    pub(crate) limit: Instant,
}

impl From<Instant> for CallDeadline {
    /// A deadline that never moves.
    fn from(at: Instant) -> Self {
        Self { at, extension: Duration::ZERO, limit: at }
    }
}

/// Returns whether a call's shard is known to have another leader than the called node. Does not block. It runs in the
/// caller's task, and only while the stream is silent.
pub(crate) type LeaderCheck<'a> = &'a (dyn Fn() -> bool + Sync);

/// A message from a stream to a caller.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every notice is a result, so a box would cost each call")]
pub(super) enum Notice {
    Ended(CallResult),
    /// The stream is silent. The next notice arrives on this channel.
    Silent(oneshot::Receiver<Notice>),
}

struct PendingCall {
    /// Whether the caller has a [`LeaderCheck`].
    is_checked: bool,
    sent: bool,
    deadline: CallDeadline,
    /// The connection's progress when the call started or was last extended.
    progress: u64,
    answer: oneshot::Sender<Notice>,
}

impl PendingCall {
    /// Extends a call that is due if its connection has made progress, and returns whether it has time left.
    fn keep_alive(&mut self, now: Instant, progress: u64) -> bool {
        if self.deadline.at <= now && self.progress != progress {
            self.progress = progress;
            self.deadline.at = self.deadline.limit.min(now + self.deadline.extension);
        }
        self.deadline.at > now
    }
}

#[derive(Default)]
struct State {
    waiting: HashMap<u64, PendingCall>,
    /// When the reader next checks for timeouts: no later than the earliest deadline.
    next_timeout: Option<Instant>,
    closed: Option<Closed>,
    /// Since when the node has owed a response without sending any.
    silent_since: Option<Instant>,
    /// The number of unanswered calls from which writes are held back, and until when.
    window: Option<(usize, Instant)>,
}

/// The unanswered calls of one stream.
pub(crate) struct Calls {
    pub(super) address: Arc<str>,
    state: Mutex<State>,
    /// Grows while bulk data moves on the connection, in either direction.
    progress: Arc<AtomicU64>,
    /// Wakes the reader when a new call has the earliest deadline.
    deadline_changed: Notify,
}

impl Calls {
    pub(super) fn new(address: Arc<str>, progress: Arc<AtomicU64>) -> Self {
        Self { address, state: Mutex::default(), progress, deadline_changed: Notify::new() }
    }

    pub(super) fn closed(&self) -> Option<Closed> {
        self.state.lock().closed.clone()
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Registers a call. If `is_limited`, the call is refused while the window is full.
    pub(super) fn enter(
        &self,
        id: u64,
        is_limited: bool,
        deadline: CallDeadline,
        is_checked: bool,
        answer: oneshot::Sender<Notice>,
    ) -> Result<(), CallFailure> {
        let is_first = {
            let mut state = self.state.lock();
            if let Some(closed) = &state.closed {
                return Err(self.lost(closed, false).into());
            }
            let is_full = |(calls_max, until)| state.waiting.len() >= calls_max && Instant::now() < until;
            if is_limited && state.window.is_some_and(is_full) {
                let queue = format!("the window of requests that the node at {} allows", self.address);
                return Err(ServiceError::Overloaded { queue, retry_after: WINDOW_RETRY }.into());
            }
            let progress = self.progress.load(Ordering::Relaxed);
            state.waiting.insert(id, PendingCall { is_checked, sent: false, deadline, progress, answer });
            state.silent_since.get_or_insert_with(Instant::now);
            let is_first = state.next_timeout.is_none_or(|at| deadline.at < at);
            if is_first {
                state.next_timeout = Some(deadline.at);
            }
            is_first
        };
        if is_first {
            self.deadline_changed.notify_one();
        }
        Ok(())
    }

    /// Unregisters a call. Returns whether it was sent, or `None` if it was not registered.
    pub(super) fn leave(&self, id: u64) -> Option<bool> {
        self.state.lock().waiting.remove(&id).map(|waiting| waiting.sent)
    }

    /// Drops cancelled and expired calls, and marks the rest as sent.
    pub(super) fn send(&self, calls: &mut Vec<PipelineCall>, now: Instant) {
        let mut state = self.state.lock();
        let progress = self.progress.load(Ordering::Relaxed);
        calls.retain(|call| {
            let Some(waiting) = state.waiting.get_mut(&call.id) else { return false };
            waiting.sent = waiting.keep_alive(now, progress);
            if !waiting.sent {
                // The call is dropped, so later progress must not extend it.
                waiting.deadline = waiting.deadline.at.into();
            }
            waiting.sent
        });
    }

    pub(super) fn complete(&self, PipelineResponse { replies, calls_max }: PipelineResponse) {
        if replies.is_empty() {
            // A receipt: the node is receiving this client's requests.
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
        let mut answers = Vec::with_capacity(replies.len());
        {
            let mut state = self.state.lock();
            if !replies.is_empty() {
                state.window = (calls_max > 0).then(|| (calls_max as usize, Instant::now() + WINDOW_LIFETIME));
            }
            for reply in replies {
                if let Some(waiting) = state.waiting.remove(&reply.id) {
                    answers.push((waiting.answer, reply.response));
                }
            }
            state.silent_since = (!state.waiting.is_empty()).then(Instant::now);
        }
        for (answer, response) in answers {
            // A caller that just gave up does not listen any more.
            let _ = answer.send(Notice::Ended(to_answer(response)));
        }
    }

    /// Fails the calls that have timed out, and returns the earliest remaining deadline.
    pub(super) fn expire(&self, now: Instant) -> Option<Instant> {
        let (expired, next_timeout) = {
            let mut state = self.state.lock();
            let progress = self.progress.load(Ordering::Relaxed);
            let expired: Vec<PendingCall> = state
                .waiting
                .extract_if(|_, waiting| !waiting.keep_alive(now, progress))
                .map(|(_, waiting)| waiting)
                .collect();
            state.next_timeout = state.waiting.values().map(|waiting| waiting.deadline.at).min();
            (expired, state.next_timeout)
        };
        for call in expired {
            let _ = call.answer.send(Notice::Ended(self.timed_out(call.sent)));
        }
        next_timeout
    }

    /// Fails each call when its time is up.
    pub(super) async fn keep_deadlines(&self) {
        loop {
            match self.expire(Instant::now()) {
                None => self.deadline_changed.notified().await,
                Some(at) => tokio::select! {
                    () = sleep_until(at) => {}
                    () = self.deadline_changed.notified() => {}
                },
            }
        }
    }

    /// Makes the callers of a silent stream check whether their shards have other leaders.
    pub(super) async fn monitor_silence(&self) {
        loop {
            let silence = self.state.lock().silent_since.map_or(Duration::ZERO, |since| since.elapsed());
            if silence >= SILENCE_TIMEOUT {
                self.notify_of_silence();
            }
            sleep(silence_check_delay(silence)).await;
        }
    }

    fn notify_of_silence(&self) {
        for call in self.state.lock().waiting.values_mut().filter(|call| call.is_checked) {
            let (sender, next) = oneshot::channel();
            let _ = std::mem::replace(&mut call.answer, sender).send(Notice::Silent(next));
        }
    }

    /// Waits for the result of call `id`, or until `check` finds a successor. Cancel safe.
    pub(super) async fn result(
        &self,
        id: u64,
        answer: &mut oneshot::Receiver<Notice>,
        check: Option<LeaderCheck<'_>>,
    ) -> Result<CallResult, oneshot::error::RecvError> {
        loop {
            match (&mut *answer).await? {
                Notice::Ended(result) => return Ok(result),
                Notice::Silent(next) => *answer = next,
            }
            // A call that is no longer registered has a result.
            if check.is_some_and(|has_successor| has_successor())
                && let Some(sent) = self.leave(id)
            {
                return Ok(self.timed_out(sent));
            }
        }
    }

    fn timed_out(&self, sent: bool) -> CallResult {
        Err(ConnectionError::TimedOut { address: self.address.clone(), sent }.into())
    }

    pub(crate) fn close(&self, failed: bool, why: String) {
        let closed = Closed { failed, why, at: Instant::now() };
        let waiting = {
            let mut state = self.state.lock();
            if state.closed.is_some() {
                return;
            }
            state.closed = Some(closed.clone());
            std::mem::take(&mut state.waiting)
        };
        for waiting in waiting.into_values() {
            let _ = waiting.answer.send(Notice::Ended(Err(self.lost(&closed, waiting.sent).into())));
        }
    }

    fn lost(&self, closed: &Closed, sent: bool) -> ConnectionError {
        ConnectionError::Lost { address: self.address.clone(), why: closed.why.clone(), sent }
    }
}

fn to_answer(response: Option<pipeline_reply::Response>) -> CallResult {
    match response {
        Some(pipeline_reply::Response::Failure(failure)) => Err(Explained::from_failure(failure).into()),
        Some(response) => Ok(response),
        None => {
            let message = "the node sent a response type that this client does not support".to_owned();
            Err(ServiceError::Foreign { code: Code::Unimplemented, message }.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use kv_proto::pb::v1::PipelineReply;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_window_holds_back_writes_until_it_is_lifted_or_expires() {
        let calls = Calls::new(Arc::from("nowhere"), Arc::default());
        let enter =
            |id, is_write| calls.enter(id, is_write, Instant::now().into(), false, oneshot::channel().0).is_ok();
        let reply = |id, calls_max| {
            calls.complete(PipelineResponse { replies: vec![PipelineReply { id, response: None }], calls_max });
        };
        assert!((1..=3).all(|id| enter(id, true)));
        reply(1, 3);
        assert!(enter(4, true) && !enter(5, true) && enter(5, false));
        calls.complete(PipelineResponse::default());
        assert!(!enter(6, true), "a receipt carries no window");
        reply(2, 0);
        assert!(enter(6, true));
        reply(3, 2);
        tokio::time::advance(WINDOW_LIFETIME).await;
        assert!(enter(7, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_early_only_if_its_stream_is_silent_and_its_leader_has_a_successor() {
        let calls = Calls::new(Arc::from("nowhere"), Arc::default());
        let calls = &calls;
        let enter = |id, has_successor: bool| {
            let (sender, mut answer) = oneshot::channel();
            calls.enter(id, false, Instant::now().into(), true, sender).unwrap();
            async move { calls.result(id, &mut answer, Some(&|| has_successor)).await }
        };
        let story = async {
            sleep(SILENCE_TIMEOUT * 3).await;
            let (mut moved, mut stays) = (pin!(enter(1, true)), pin!(enter(2, false)));
            for _ in 0..5 {
                assert!(timeout(Duration::from_millis(600), &mut moved).await.is_err());
                calls.complete(PipelineResponse::default());
            }
            let last_response = Instant::now();
            assert!(moved.await.unwrap().unwrap_err().is_timeout());
            assert_eq!(last_response.elapsed(), SILENCE_TIMEOUT);
            assert!(enter(3, true).await.unwrap().is_err());
            assert_eq!(last_response.elapsed(), Duration::from_millis(725), "a later call does not wait as long again");
            assert!(timeout(SILENCE_TIMEOUT, &mut stays).await.is_err());
            assert!(calls.count() == 1 && calls.closed().is_none());
        };
        tokio::select! {
            () = story => {}
            () = calls.monitor_silence() => panic!("the monitor never ends"),
        }
    }

    #[tokio::test]
    async fn progress_extends_a_call_up_to_its_limit_and_silence_ends_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let calls = Calls::new(Arc::from("nowhere"), Arc::default());
        let [mut short, mut long] = [(1, 5), (2, 60)].map(|(id, limit)| {
            let (sender, answer) = oneshot::channel();
            let deadline = CallDeadline { at: at(2), extension: Duration::from_secs(2), limit: at(limit) };
            calls.enter(id, false, deadline, false, sender).unwrap();
            answer
        });
        for (now, next) in [(2, 4), (4, 5), (5, 6), (6, 8)] {
            calls.complete(PipelineResponse::default());
            assert_eq!(calls.expire(at(now)), Some(at(next)));
        }
        assert!(matches!(short.try_recv(), Ok(Notice::Ended(Err(_)))) && long.try_recv().is_err());
        assert_eq!(calls.expire(at(8)), None);
        assert!(calls.result(2, &mut long, None).await.unwrap().unwrap_err().is_timeout());
    }
}
