//! The timing and limits of append requests. Most tests step the stream manually, so that no time passes.

use futures::FutureExt as _;
use futures::stream::{self, Pending};
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::TaskTracker;

use super::*;
use crate::command::{Command, CommandBatch, EncodedCommand, Operation};
use crate::types::{Entry, LeaderId, Vote};

const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };
/// Held until something else has it sent.
const LONG: Duration = Duration::from_secs(3600);

type Sends = Arc<Mutex<VecDeque<(Request, oneshot::Sender<Appended>)>>>;
type Send = Box<dyn Fn(&Request) -> Append + std::marker::Send>;

fn log_id(index: u64) -> LogId {
    LogId { leader_id: LEADER, index }
}

fn entry(index: u64, commands: usize, bytes: usize) -> Entry {
    let value = vec![0; bytes];
    let operations = vec![Operation::Put { key: b"k", value: &value }];
    let command = EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations });
    let batch = CommandBatch::new(Timestamp(1), &vec![command; commands]);
    assert_eq!(batch.count(), commands);
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(batch) }
}

/// A request after those of `last`.
fn request(last: &mut Option<LogId>, entries: Vec<Entry>, committed: Option<LogId>) -> Request {
    let prev_log_id = *last;
    *last = entries.last().map(|entry| entry.log_id).or(prev_log_id);
    Request { vote: Vote { leader_id: LEADER, committed: true }, prev_log_id, entries, leader_commit: committed }
}

fn recorded(sends: &Sends) -> Send {
    let sends = Arc::clone(sends);
    Box::new(move |request| {
        let (answer, answered) = oneshot::channel();
        sends.lock().push_back((request.clone(), answer));
        Append { answer: async { answered.await.expect("the test answers") }.boxed(), bytes: 1 }
    })
}

/// A stream to a follower whose steps are taken by hand.
struct Steps {
    appends: Appends<Pending<Request>, Send>,
    sends: Sends,
    last: Option<LogId>,
    committed: Option<LogId>,
}

impl Steps {
    fn new() -> Self {
        let sends = Sends::default();
        let appends = Appends::new(
            stream::pending(),
            recorded(&sends),
            DelayLimits::until(Arc::default(), Arc::default(), Arc::new(Grouping::of_commits())),
        );
        Self { appends, sends, last: None, committed: None }
    }

    /// One entry of so many commands with values of so many bytes.
    fn ask(&mut self, commands: usize, bytes: usize) {
        let next = self.last.map_or(0, |last| last.index + 1);
        let request = request(&mut self.last, vec![entry(next, commands, bytes)], self.committed);
        self.appends.accept(request);
    }

    /// A majority has everything, and the stream is told.
    fn commit(&mut self) {
        self.committed = self.last;
        let request = request(&mut self.last, Vec::new(), self.committed);
        self.appends.accept(request);
    }

    /// The next request that was sent: of which entries, and what it told of commits.
    fn sent(&mut self) -> Option<(Vec<u64>, Option<u64>)> {
        let (request, _) = self.sends.lock().pop_front()?;
        let indexes = request.entries.iter().map(|entry| entry.log_id.index).collect();
        Some((indexes, request.leader_commit.map(|id| id.index)))
    }

    /// It answers the oldest request; through which index.
    fn answers(&mut self) -> Option<u64> {
        let last = self.appends.sent.front().unwrap().last;
        let appended = self.appends.appended(Ok(Ok(last)));
        appended.unwrap().unwrap().map(|id| id.index)
    }

    /// Entries that are committed before it answers, until it is deferred.
    fn deferred() -> Self {
        let mut steps = Self::new();
        for index in 0..3_u64 {
            assert!(!steps.appends.deferral.is_deferred());
            steps.ask(1, 100);
            assert_eq!(steps.sent(), Some((vec![index], index.checked_sub(1))));
            steps.commit();
            assert_eq!(steps.answers(), Some(index));
        }
        assert!(steps.appends.deferral.is_deferred());
        steps
    }
}

#[test]
fn entries_are_sent_at_once_and_a_commit_notice_waits_for_the_next_message() {
    let mut steps = Steps::new();
    steps.commit();
    assert_eq!(steps.sent(), Some((vec![], None)), "a probe");
    steps.ask(1, 100);
    steps.commit();
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![0], None)), None));
    let until = steps.appends.delayed.as_ref().unwrap().until;
    steps.commit();
    assert_eq!(steps.appends.delayed.as_ref().unwrap().until, until, "it waits no longer for being told twice");
    steps.ask(1, 100);
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![1], Some(0))), None));
    steps.commit();
    steps.appends.send_delayed(true);
    assert_eq!(steps.sent(), Some((vec![], Some(1))));
    assert_eq!([(); 4].map(|()| steps.answers()), [None, Some(0), Some(1), Some(1)]);
}

#[test]
fn a_late_follower_gets_the_entries_of_a_single_caller_in_one_batch() {
    let mut steps = Steps::deferred();
    for _ in 3..6 {
        steps.ask(1, 100);
        steps.commit();
    }
    assert_eq!(steps.sent(), None);
    steps.appends.send_delayed(true);
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![3, 4, 5], Some(5))), None));
    assert_eq!(steps.answers(), Some(5));
    assert!(steps.appends.deferral.is_deferred(), "a majority did without it");
}

#[test]
fn a_shard_that_favours_latency_announces_each_commit_unless_it_is_busy() {
    let mut steps = Steps::deferred();
    steps.appends.delays.favours_latency.store(true, Ordering::Relaxed);
    steps.ask(1, 100);
    assert_eq!(steps.sent(), None);
    steps.commit();
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![3], Some(3))), None));
    steps.ask(SMALL_COMMANDS_MAX + 1, 100);
    steps.commit();
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![4], Some(3))), None));
}

#[test]
fn deferred_entries_are_bounded_and_sent_before_later_urgent_ones() {
    let mut steps = Steps::deferred();
    steps.ask(1, 100);
    steps.ask(SMALL_COMMANDS_MAX + 1, 100);
    assert_eq!((steps.sent(), steps.sent()), (Some((vec![3], Some(2))), Some((vec![4], Some(2)))));
    steps.ask(1, SMALL_BYTES_MAX);
    assert_eq!(steps.sent(), Some((vec![5], Some(2))), "too large");
    for index in 6..15 {
        steps.ask(1, SMALL_BYTES_MAX - 100);
        assert_eq!(steps.sent().is_some(), index == 14, "eight of them fill it");
    }
    steps.ask(1, 100);
    steps.appends.send_delayed(false);
    assert_eq!(steps.sent(), Some((vec![14, 15], Some(2))));
}

#[test]
fn a_follower_that_is_needed_for_a_commit_is_no_longer_deferred() {
    let mut steps = Steps::deferred();
    steps.ask(1, 100);
    steps.appends.send_delayed(true);
    assert_eq!(steps.sent(), Some((vec![3], Some(2))));
    steps.ask(1, 100);
    assert_eq!(steps.sent(), Some((vec![4], Some(2))));
    assert_eq!((steps.answers(), steps.answers()), (Some(3), Some(4)));
    steps.commit();
    for _ in 0..2 {
        steps.ask(1, 100);
        assert!(steps.sent().is_some());
        steps.commit();
        steps.answers();
    }
    assert!(!steps.appends.deferral.is_deferred(), "late twice since");
}

#[test]
fn only_small_entries_sent_at_once_mark_a_follower_as_late() {
    let mut steps = Steps::new();
    for _ in 0..10 {
        steps.ask(SMALL_COMMANDS_MAX + 1, 100);
        steps.commit();
        steps.answers();
    }
    assert!(!steps.appends.deferral.is_deferred());
}

#[test]
fn a_hurry_signal_sends_deferred_entries_and_the_follower_stays_deferred() {
    let mut steps = Steps::deferred();
    steps.ask(1, 100);
    steps.appends.send_delayed(false);
    assert_eq!(steps.sent(), Some((vec![3], Some(2))));
    assert!(steps.appends.deferral.is_deferred());
}

#[tokio::test]
async fn the_stream_sends_deferred_entries_on_a_hurry_or_at_its_end_and_stops_on_rejection() {
    let begin = |sends: &Sends, hurry: &Arc<Notify>| {
        let (requests, input) = mpsc::channel(16);
        let delays = DelayLimits {
            favours_latency: Arc::default(),
            hurry: Arc::clone(hurry),
            notice: LONG,
            deferred: LONG,
            groups: Arc::new(Grouping::of_commits()),
        };
        let appends = Appends::new(ReceiverStream::new(input), recorded(sends), delays);
        (requests, stream::unfold(appends, Appends::next).boxed())
    };
    let (sends, hurry) = (Sends::default(), Arc::<Notify>::default());
    let (requests, mut answers) = begin(&sends, &hurry);
    let (tasks, mut last) = (TaskTracker::new(), None);
    let answering = Arc::clone(&sends);
    let follower = tasks.spawn(async move {
        let mut indexes = Vec::new();
        while indexes.last() != Some(&2) {
            let Some((request, answer)) = answering.lock().pop_front() else {
                tokio::task::yield_now().await;
                continue;
            };
            indexes.push(request.leader_commit.map_or(0, |id| id.index));
            let _ = answer.send(Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id))));
        }
        indexes
    });
    for committed in [None, Some(log_id(0))] {
        let entries = committed.is_none().then(|| entry(0, 1, 100)).into_iter().collect();
        requests.send(request(&mut last, entries, committed)).await.unwrap();
    }
    assert_eq!(answers.next().await.unwrap().unwrap().unwrap(), Some(log_id(0)));
    assert!(answers.next().now_or_never().is_none(), "the notice waits");
    hurry.notify_one();
    assert!(answers.next().await.is_some());
    requests.send(request(&mut last, Vec::new(), Some(log_id(2)))).await.unwrap();
    drop(requests);
    assert!(answers.next().await.is_some(), "the end of the stream sends what is held");
    assert!(answers.next().await.is_none());
    assert_eq!(follower.await.unwrap(), [0, 0, 2]);

    let sends = Sends::default();
    let (requests, mut answers) = begin(&sends, &hurry);
    requests.send(request(&mut None, vec![entry(0, 1, 100)], None)).await.unwrap();
    assert!(answers.next().now_or_never().is_none());
    let (_, answer) = sends.lock().pop_front().unwrap();
    let rejection = Err(openraft::raft::AppendError::HigherVote(Vote::new(2, 2)));
    answer.send(Ok(rejection.clone())).unwrap();
    assert_eq!(answers.next().await.unwrap().unwrap(), rejection);
    assert!(answers.next().await.is_none(), "a rejection ends the stream");
}

/// Offers a follower many requests that each count as `bytes`. Returns how many are sent before its first response,
/// and how many more after it.
fn sent_to_a_slow_follower(bytes: usize) -> (usize, usize) {
    let (sends, mut last) = (Sends::default(), None);
    let indexes = (0_u64..).take(4 * IN_FLIGHT);
    let requests: Vec<_> = indexes.map(|index| request(&mut last, vec![entry(index, 1, 100)], None)).collect();
    let record = recorded(&sends);
    let send: Send = Box::new(move |request| Append { bytes, ..record(request) });
    let delays = DelayLimits::until(Arc::default(), Arc::default(), Arc::new(Grouping::of_commits()));
    let mut answers = stream::unfold(Appends::new(stream::iter(requests), send, delays), Appends::next).boxed();
    assert!(answers.next().now_or_never().is_none());
    let mut unanswered = std::mem::take(&mut *sends.lock());
    let before = unanswered.len();

    let (_, answer) = unanswered.pop_front().unwrap();
    answer.send(Ok(Ok(Some(log_id(0))))).unwrap();
    assert!(answers.next().now_or_never().flatten().is_some());
    assert!(answers.next().now_or_never().is_none());
    let after = sends.lock().len();
    (before, after)
}

#[test]
fn requests_in_flight_are_limited_by_count_and_by_bytes() {
    assert_eq!(sent_to_a_slow_follower(100), (IN_FLIGHT, 1));
    assert_eq!(sent_to_a_slow_follower(BYTES_IN_FLIGHT / 4), (4, 1));
    assert_eq!(sent_to_a_slow_follower(2 * BYTES_IN_FLIGHT), (1, 1), "an oversized request is sent alone");
}
