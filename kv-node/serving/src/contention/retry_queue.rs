//! The queue that keeps transactions from starving when they retry after a conflict.
//!
//! A transaction gets a *turn* for all its keys at once, so waits cannot form a cycle. One node holds the queue for a
//! keyspace. The queue is advisory: losing it costs only time.
//!
//! A waiter that is first in line for all its keys claims them. Any other waiter could not use a free key yet, so a
//! later transaction may take it (backfilling). In strict arrival order, chains of waiters would keep most keys idle.
//!
//! Invariants: transactions that share a key never have a turn at the same time; a waiter that is first in line is
//! never overtaken, so every waiter gets a turn; a turn lasts at most [`TURN_DURATION_MAX`].
//!
//! Not here: reserving keys against other writers (`reservations`).

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Maximum length of a turn: ample for a few reads and a cross-shard commit. It bounds the delay that a dead client
/// causes.
const TURN_DURATION_MAX: Duration = Duration::from_millis(200);

/// Maximum queue length. Further transactions retry without queueing.
const WAITING_MAX: usize = 4096;

struct QueuedRetry {
    owner: u64,
    keys: Vec<Bytes>,
    granted: oneshot::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The keys and expiry time of each active turn, by owner.
    turns: HashMap<u64, (Vec<Bytes>, Instant)>,
    waiting: VecDeque<QueuedRetry>,
}

/// Grants turns to retrying transactions.
#[derive(Default)]
pub struct RetryQueue(Mutex<State>);

impl State {
    /// Grants a turn to every waiter that shares no key with an active turn or with a waiter that is first in line.
    fn grant(&mut self, now: Instant) {
        self.turns.retain(|_, (_, until)| *until > now);
        let mut claimed: HashSet<Bytes> = self.turns.values().flat_map(|(keys, _)| keys.iter().cloned()).collect();
        let mut queued: HashSet<Bytes> = HashSet::new();
        let mut left = VecDeque::with_capacity(self.waiting.len());
        // Drop cancelled waiters.
        for waiting in self.waiting.drain(..).filter(|waiting| !waiting.granted.is_closed()) {
            let is_free = !waiting.keys.iter().any(|key| claimed.contains(key));
            let is_first_in_line = !waiting.keys.iter().any(|key| queued.contains(key));
            if is_free || is_first_in_line {
                claimed.extend(waiting.keys.iter().cloned());
            }
            if !is_free {
                queued.extend(waiting.keys.iter().cloned());
                left.push_back(waiting);
            } else if waiting.granted.send(()).is_ok() {
                self.turns.insert(waiting.owner, (waiting.keys, now + TURN_DURATION_MAX));
            }
        }
        self.waiting = left;
    }

    /// Returns the earliest expiry time of an active turn.
    fn next_end(&self, now: Instant) -> Instant {
        self.turns.values().map(|(_, until)| *until).min().unwrap_or(now)
    }
}

impl RetryQueue {
    /// Waits for `owner`'s turn on `keys`. Returns false if the deadline passes first.
    pub async fn take(&self, owner: u64, keys: Vec<Bytes>, deadline: Instant) -> bool {
        let (granted, mut turn) = oneshot::channel();
        let mut next_end = {
            let mut state = self.0.lock();
            let now = Instant::now();
            if state.waiting.len() >= WAITING_MAX {
                return true;
            }
            state.waiting.push_back(QueuedRetry { owner, keys, granted });
            state.grant(now);
            state.next_end(now)
        };
        loop {
            if timeout_at(next_end.min(deadline), &mut turn).await.is_ok() {
                return true;
            }
            let mut state = self.0.lock();
            let now = Instant::now();
            if now >= deadline {
                return false;
            }
            state.grant(now);
            next_end = state.next_end(now).max(now + Duration::from_millis(1));
        }
    }

    /// Ends `owner`'s turn and grants the next ones.
    pub fn end(&self, owner: u64) {
        let mut state = self.0.lock();
        if state.turns.remove(&owner).is_some() {
            state.grant(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    fn keys(names: &[&'static str]) -> Vec<Bytes> {
        names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn conflicting_retries_run_in_order_and_independent_ones_at_once() {
        let turns = RetryQueue::default();
        let soon = Instant::now() + Duration::from_secs(10);
        assert!(turns.take(1, keys(&["a", "b"]), soon).await && turns.take(2, keys(&["c"]), soon).await);
        let mut third = pin!(turns.take(3, keys(&["b", "c"]), soon));
        assert!(poll!(&mut third).is_pending());
        let mut fourth = pin!(turns.take(4, keys(&["c"]), soon));
        turns.end(2);
        assert!(poll!(&mut fourth).is_pending(), "it does not overtake the third");
        turns.end(1);
        assert!(poll!(&mut third).is_ready() && poll!(&mut fourth).is_pending());
        turns.end(3);
        assert!(poll!(&mut fourth).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_keeps_a_free_key_idle_only_once_it_is_first_in_line() {
        let turns = RetryQueue::default();
        let soon = Instant::now() + Duration::from_secs(10);
        assert!(turns.take(1, keys(&["a"]), soon).await);
        let mut second = pin!(turns.take(2, keys(&["a"]), soon));
        let mut third = pin!(turns.take(3, keys(&["a", "b"]), soon));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        let mut fourth = pin!(turns.take(4, keys(&["b"]), soon));
        assert!(poll!(&mut fourth).is_ready(), "the third is still behind the second");
        let mut fifth = pin!(turns.take(5, keys(&["b"]), soon));
        assert!(poll!(&mut fifth).is_pending());
        turns.end(1);
        turns.end(4);
        assert!(poll!(&mut second).is_ready());
        assert!(poll!(&mut fifth).is_pending(), "the third is now first in line");
        turns.end(2);
        assert!(poll!(&mut third).is_ready() && poll!(&mut fifth).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_turn_blocks_others_only_briefly() {
        let turns = RetryQueue::default();
        assert!(turns.take(1, keys(&["a"]), Instant::now() + TURN_DURATION_MAX).await);
        assert!(!turns.take(2, keys(&["a"]), Instant::now() + TURN_DURATION_MAX / 4).await);
        assert!(turns.take(3, keys(&["a"]), Instant::now() + TURN_DURATION_MAX * 4).await);
    }
}
