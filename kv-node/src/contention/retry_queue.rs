//! Whose turn it is among transactions that had to begin again because others changed what they had read. Each gets all its keys at once,
//! in the order in which they came, so that none starves and none waits in a circle. One node decides for a keyspace; like all advice
//! it may be lost, which costs only time.
//!
//! Invariants: no two that want the same key have their turn at a time; nobody is overtaken by another that wants the same key; a
//! turn lasts [`LONGEST`] at most.
//!
//! Not here: holding keys against other writers (reservations).

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Reading some keys and committing over several shards, with time to spare: who has gone does not hold up the others for longer.
const LONGEST: Duration = Duration::from_millis(200);

/// Who wait at most; others take their chances.
const WAITING_MAX: usize = 4096;

struct Waiting {
    owner: u64,
    keys: Vec<Bytes>,
    granted: oneshot::Sender<()>,
}

#[derive(Default)]
struct State {
    /// By owner: its keys, and until when.
    turns: HashMap<u64, (Vec<Bytes>, Instant)>,
    waiting: VecDeque<Waiting>,
}

/// See the module.
#[derive(Default)]
pub struct Turns(Mutex<State>);

impl State {
    /// Gives everybody the turn who wants nothing that another has, or waits for before.
    fn grant(&mut self, now: Instant) {
        self.turns.retain(|_, (_, until)| *until > now);
        let mut wanted: HashSet<Bytes> = self.turns.values().flat_map(|(keys, _)| keys.iter().cloned()).collect();
        let mut left = VecDeque::with_capacity(self.waiting.len());
        // Who has given up wants nothing any more.
        for waiting in self.waiting.drain(..).filter(|waiting| !waiting.granted.is_closed()) {
            let is_free = !waiting.keys.iter().any(|key| wanted.contains(key));
            wanted.extend(waiting.keys.iter().cloned());
            if !is_free {
                left.push_back(waiting);
            } else if waiting.granted.send(()).is_ok() {
                self.turns.insert(waiting.owner, (waiting.keys, now + LONGEST));
            }
        }
        self.waiting = left;
    }

    /// When the next turn runs out.
    fn next_end(&self, now: Instant) -> Instant {
        self.turns.values().map(|(_, until)| *until).min().unwrap_or(now)
    }
}

impl Turns {
    /// Waits for the turn of somebody who wants these keys; false if it does not come in time.
    pub async fn take(&self, owner: u64, keys: Vec<Bytes>, deadline: Instant) -> bool {
        let (granted, mut turn) = oneshot::channel();
        let mut next_end = {
            let (mut state, now) = (self.0.lock(), Instant::now());
            if state.waiting.len() >= WAITING_MAX {
                return true;
            }
            state.waiting.push_back(Waiting { owner, keys, granted });
            state.grant(now);
            state.next_end(now)
        };
        loop {
            if timeout_at(next_end.min(deadline), &mut turn).await.is_ok() {
                return true;
            }
            let (mut state, now) = (self.0.lock(), Instant::now());
            if now >= deadline {
                return false;
            }
            state.grant(now);
            next_end = state.next_end(now).max(now + Duration::from_millis(1));
        }
    }

    /// The next ones have their turn.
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
    async fn each_has_its_turn_in_its_order_and_those_who_share_nothing_at_once() {
        let turns = Turns::default();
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
    async fn who_has_gone_holds_up_nobody_for_long() {
        let turns = Turns::default();
        assert!(turns.take(1, keys(&["a"]), Instant::now() + LONGEST).await);
        assert!(!turns.take(2, keys(&["a"]), Instant::now() + LONGEST / 4).await);
        assert!(turns.take(3, keys(&["a"]), Instant::now() + LONGEST * 4).await);
    }
}
