//! Admission control for cross-shard transactions that change the same key. Their coordinator sends only a few of them
//! to the participants at a time, and refuses those whose turn does not come in time.
//!
//! Such transactions commit one after another. If all of them waited at the participants, each would reach the front
//! just before its deadline, lock some of its shards and time out, with an unknown outcome. A transaction that waits
//! here has sent nothing, so its refusal is certain and costs the other transactions no time.
//!
//! Invariants: all keys use the same order, so waits cannot form a cycle; dropping a ticket leaves the queue.
//!
//! Not here: the order at the participants, which serve all coordinators (`lock_queue`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The transactions per key that run at once: one that takes the locks, one that waits for their handoff, and one on
/// its way to the participants.
const RUNNING_MAX: usize = 3;

/// The length at which a line refuses new transactions. A waiter occupies memory and a call of its client's stream.
/// Retries with priority have as much room again, because a new transaction takes their place at once.
const LINE_LENGTH_MAX: usize = 1024;

/// The share of its time that a transaction may wait. The rest is for the commit. It is above half, because clients then
/// give their next attempt more time.
const WAIT_PERCENT_MAX: u32 = 60;

/// A transaction that has waited may retry this long after its deadline. If that was its request's deadline, the client
/// fails at once. It would otherwise make ever shorter attempts, until one timed out with an unknown outcome.
const RETRY_AFTER_DEADLINE: Duration = Duration::from_millis(100);

/// The least delay before the retry of a transaction that found a line full.
const RETRY_AFTER_FULL_LINE: Duration = Duration::from_secs(1);

/// The transactions that a full line refuses get retry times this far apart, up to a limit. With one fixed delay, their
/// retries would multiply the overload, and refusing them would take the CPU time of the commits.
const RETRY_SPACING: Duration = Duration::from_millis(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// The class of a transaction. Earlier variants go first, and each class is served in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The transaction has reserved its keys, so the running transactions may be waiting for it.
    Reserved,
    /// The transaction has had a turn, and was aborted in favour of another.
    Aborted,
    /// Any other transaction.
    New,
}

/// A transaction's class, and its number in the order of arrival.
type Position = (Priority, u64);

#[derive(Default)]
struct State {
    arrivals: u64,
    lines: HashMap<Bytes, Line>,
}

/// The transactions of one key.
#[derive(Default)]
struct Line {
    /// The running and waiting transactions, with the signal that wakes them.
    members: BTreeMap<Position, Arc<Notify>>,
    /// The retry time of the last transaction that found the line full.
    last_retry: Option<Instant>,
}

impl Line {
    /// Returns the delay before the retry of a transaction that finds the line full.
    fn schedule_retry(&mut self, now: Instant) -> Duration {
        let spaced = self.last_retry.map_or(now, |last| last + RETRY_SPACING);
        let delay = spaced.saturating_duration_since(now).clamp(RETRY_AFTER_FULL_LINE, RETRY_AFTER_MAX);
        self.last_retry = Some(now + delay);
        delay
    }
}

/// The transactions that this node coordinates, by the keys that they change.
#[derive(Default)]
pub struct CoordinatorQueue(Mutex<State>);

/// A transaction's entry in the [`CoordinatorQueue`].
pub struct CoordinatorTicket<'q> {
    queue: &'q CoordinatorQueue,
    position: Position,
    keys: BTreeSet<Bytes>,
}

/// The refusal of a transaction that cannot commit in time.
#[derive(Debug, PartialEq, Eq)]
pub struct Contended {
    /// A key for which too many transactions were ahead.
    pub key: Bytes,
    /// The minimum delay before a retry.
    pub retry_after: Duration,
}

impl CoordinatorQueue {
    /// Waits until a transaction that changes these encoded keys may prepare. Keep the ticket until it has a verdict.
    pub async fn admit(
        &self,
        keys: BTreeSet<Bytes>,
        priority: Priority,
        deadline: Instant,
    ) -> Result<CoordinatorTicket<'_>, Contended> {
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) * WAIT_PERCENT_MAX / 100;
        let advanced = Arc::default();
        let ticket = self.enter(keys, priority, &advanced)?;
        while let Some(key) = ticket.blocked_key() {
            if Instant::now() >= until || timeout_at(until, advanced.notified()).await.is_err() {
                let retry_after = deadline.saturating_duration_since(Instant::now()) + RETRY_AFTER_DEADLINE;
                return Err(Contended { key, retry_after });
            }
        }
        Ok(ticket)
    }

    fn enter(
        &self,
        keys: BTreeSet<Bytes>,
        priority: Priority,
        advanced: &Arc<Notify>,
    ) -> Result<CoordinatorTicket<'_>, Contended> {
        let mut state = self.0.lock();
        let length_max = if priority == Priority::New { LINE_LENGTH_MAX } else { 2 * LINE_LENGTH_MAX };
        for key in &keys {
            if let Some(line) = state.lines.get_mut(key).filter(|line| line.members.len() >= length_max) {
                return Err(Contended { key: key.clone(), retry_after: line.schedule_retry(Instant::now()) });
            }
        }
        state.arrivals += 1;
        let position = (priority, state.arrivals);
        for key in &keys {
            state.lines.entry(key.clone()).or_default().members.insert(position, Arc::clone(advanced));
        }
        Ok(CoordinatorTicket { queue: self, position, keys })
    }
}

impl CoordinatorTicket<'_> {
    /// Returns a key for which [`RUNNING_MAX`] or more transactions are ahead.
    fn blocked_key(&self) -> Option<Bytes> {
        let state = self.queue.0.lock();
        let last_running = |key: &Bytes| state.lines.get(key)?.members.keys().nth(RUNNING_MAX - 1).copied();
        self.keys.iter().find(|key| last_running(key).is_some_and(|last| last < self.position)).cloned()
    }
}

impl Drop for CoordinatorTicket<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.0.lock();
        for key in &self.keys {
            let Some(Line { members: line, .. }) = state.lines.get_mut(key) else { continue };
            line.remove(&self.position);
            // At most one ticket has moved into the running part of the line.
            if let Some((_, advanced)) = line.iter().nth(RUNNING_MAX - 1).filter(|(last, _)| **last > self.position) {
                advanced.notify_one();
            }
            if line.is_empty() {
                state.lines.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures::future::{BoxFuture, join_all};
    use futures::{FutureExt as _, poll};
    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Each letter is a key.
    fn admit<'q>(
        queue: &'q CoordinatorQueue,
        keys: &str,
        priority: Priority,
    ) -> BoxFuture<'q, Result<CoordinatorTicket<'q>, Contended>> {
        let keys = keys.bytes().map(|key| Bytes::from(vec![key])).collect();
        queue.admit(keys, priority, Instant::now() + TIMEOUT).boxed()
    }

    fn fill<'q>(queue: &'q CoordinatorQueue, keys: &str) -> Vec<CoordinatorTicket<'q>> {
        (0..RUNNING_MAX).map(|_| admit(queue, keys, Priority::New).now_or_never().unwrap().unwrap()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_waits_for_all_its_keys_and_keeps_its_position() {
        let queue = CoordinatorQueue::default();
        let mut of_a = fill(&queue, "a");
        let mut of_b = fill(&queue, "b");
        let mut both = admit(&queue, "ab", Priority::New);
        let mut later = admit(&queue, "a", Priority::New);
        assert!(poll!(&mut both).is_pending() && poll!(&mut later).is_pending());
        drop(fill(&queue, "c"));
        of_a.pop();
        assert!(poll!(&mut both).is_pending() && poll!(&mut later).is_pending());
        of_b.pop();
        let Poll::Ready(Ok(ticket)) = poll!(both) else { panic!("both keys have room") };
        drop(ticket);
        assert!(matches!(poll!(later), Poll::Ready(Ok(_))));
        drop((of_a, of_b));
        assert!(queue.0.lock().lines.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_does_not_wait_behind_new_transactions() {
        let queue = CoordinatorQueue::default();
        let _running = fill(&queue, "a");
        for priority in [Priority::Reserved, Priority::Aborted] {
            assert!(matches!(poll!(admit(&queue, "a", priority)), Poll::Ready(Ok(_))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_has_waited_in_vain_is_not_retried_before_its_deadline() {
        let queue = CoordinatorQueue::default();
        let _running = fill(&queue, "a");
        let deadline = Instant::now() + TIMEOUT;
        let refusal = admit(&queue, "a", Priority::New).await.err().unwrap();
        assert!(Instant::now() < deadline && Instant::now() + refusal.retry_after > deadline, "{refusal:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_line_refuses_new_transactions_at_once() {
        let queue = CoordinatorQueue::default();
        let enter = |_| queue.enter([Bytes::from("b")].into(), Priority::New, &Arc::default()).unwrap();
        let _line: Vec<_> = (0..LINE_LENGTH_MAX).map(enter).collect();
        let refusal = admit(&queue, "ab", Priority::New).now_or_never().unwrap().err();
        assert_eq!(refusal, Some(Contended { key: "b".into(), retry_after: RETRY_AFTER_FULL_LINE }));
        assert_eq!(queue.0.lock().lines.len(), 1);
        assert!(matches!(poll!(admit(&queue, "ab", Priority::Aborted)), Poll::Ready(Ok(_))));
    }

    #[test]
    fn the_retries_of_a_full_line_are_spread_out_until_the_overload_ends() {
        let (mut line, now) = (Line::default(), Instant::now());
        let delays: Vec<Duration> = (0..5000).map(|_| line.schedule_retry(now)).collect();
        assert_eq!([delays[0], delays[500], delays[4999]].map(|delay| delay.as_millis()), [1000, 1500, 5000]);
        assert_eq!(line.schedule_retry(now + RETRY_AFTER_MAX), RETRY_AFTER_FULL_LINE);
    }

    #[tokio::test(start_paused = true)]
    async fn at_ten_times_the_capacity_the_key_stays_busy_and_no_admitted_transaction_is_late() {
        const COMMIT_TIME: Duration = Duration::from_millis(10);
        const OFFERED: u32 = 5000;
        let queue = CoordinatorQueue::default();
        let lock = tokio::sync::Mutex::new(());
        let transact = async |number: u32| {
            sleep(COMMIT_TIME / 10 * number).await;
            let deadline = Instant::now() + TIMEOUT;
            let _ticket = admit(&queue, "a", Priority::New).await.ok()?;
            let _locked = lock.lock().await;
            sleep(COMMIT_TIME).await;
            Some(Instant::now() < deadline)
        };
        let admitted: Vec<bool> = join_all((0..OFFERED).map(&transact)).await.into_iter().flatten().collect();
        assert!(admitted.len() >= OFFERED as usize / 10, "{} commits", admitted.len());
        assert!(admitted.iter().all(|is_in_time| *is_in_time));
    }
}
