//! Client sessions: sequence numbers with which shards deduplicate retried writes (exactly-once semantics).
//!
//! A [`WriteSequencer`] numbers writes under one client id. Each route has its own sequencer, so that a write stalled
//! at one shard does not make other shards keep replies. A write keeps its number when its key moves to another shard,
//! because sessions move with the keys.
//!
//! A shard keeps a bounded window of replies per client id. Before newer writes would push a stalled write out of that
//! window, the sequencer switches to a new client id.
//!
//! Invariants: a sequence number is used once; the lowest unfinished number never passes a pending write; a window
//! never exceeds [`SESSION_WINDOW_MAX`].
//!
//! Not here: when a write is retried (`retry`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::{ClientId, Sequence};
use kv_proto::limits::SESSION_WINDOW_MAX;
use kv_proto::pb::v1::Session;
use parking_lot::Mutex;

/// Assigns a client id and a sequence number to each write.
#[derive(Debug)]
pub struct WriteSequencer {
    current: Mutex<Arc<SessionState>>,
}

/// A client id and its sequence.
#[derive(Debug)]
struct SessionState {
    client: ClientId,
    window: Mutex<Window>,
}

/// Invariant: `finished` begins with false, or is empty.
#[derive(Debug)]
struct Window {
    lowest: u64,
    finished: VecDeque<bool>,
}

impl WriteSequencer {
    /// Returns a sequencer with a new random client id.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self { current: Mutex::new(SessionState::new()) })
    }

    /// Numbers the next write.
    #[must_use]
    pub fn begin(&self) -> Write {
        let mut current = self.current.lock();
        let next = current.next().unwrap_or_else(|| {
            *current = SessionState::new();
            current.next().expect("new numbers have none in their window")
        });
        Write { numbers: current.clone(), sequence: next }
    }
}

impl SessionState {
    fn new() -> Arc<Self> {
        let window = Mutex::new(Window { lowest: 1, finished: VecDeque::new() });
        Arc::new(Self { client: ClientId(rand::random()), window })
    }

    /// The next sequence; None if the window is full.
    fn next(&self) -> Option<Sequence> {
        let mut window = self.window.lock();
        if window.finished.len() >= SESSION_WINDOW_MAX {
            return None;
        }
        let sequence = window.lowest + u64::try_from(window.finished.len()).expect("a length fits 64 bits");
        window.finished.push_back(false);
        Some(Sequence(sequence))
    }

    fn finish(&self, sequence: Sequence) {
        let mut window = self.window.lock();
        let offset = usize::try_from(sequence.0 - window.lowest).expect("a window fits memory");
        *window.finished.get_mut(offset).expect("an unfinished write lies in the window") = true;
        while window.finished.front() == Some(&true) {
            window.finished.pop_front();
            window.lowest += 1;
        }
    }
}

/// The sequence number of a pending write. Dropping it marks the write as finished.
#[derive(Debug)]
pub struct Write {
    numbers: Arc<SessionState>,
    sequence: Sequence,
}

impl Write {
    /// Returns the session for the header of one attempt.
    #[must_use]
    pub fn session(&self) -> Session {
        Session {
            client_id: Bytes::copy_from_slice(&self.numbers.client.to_bytes()),
            sequence: self.sequence.0,
            lowest_unfinished: self.numbers.window.lock().lowest,
        }
    }
}

impl Drop for Write {
    fn drop(&mut self) {
        self.numbers.finish(self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_unfinished_sequence_waits_for_the_slowest_write() {
        let sequencer = WriteSequencer::new();
        let (first, second, third) = (sequencer.begin(), sequencer.begin(), sequencer.begin());
        assert_eq!([&first, &second, &third].map(|write| write.session().sequence), [1, 2, 3]);
        drop(second);
        assert_eq!(third.session().lowest_unfinished, 1);
        drop(first);
        assert_eq!(third.session().lowest_unfinished, 3);
        drop(third);
        let fourth = sequencer.begin().session();
        assert_eq!((fourth.sequence, fourth.lowest_unfinished), (4, 4));
    }

    #[test]
    fn a_slow_write_is_not_pushed_out_of_the_session_window_by_later_writes() {
        let sequencer = WriteSequencer::new();
        let waiting = sequencer.begin();
        for _ in 1..SESSION_WINDOW_MAX {
            drop(sequencer.begin());
        }
        let (before, after) = (waiting.session(), sequencer.begin().session());
        assert_eq!((before.sequence, before.lowest_unfinished), (1, 1));
        assert_eq!((after.sequence, after.lowest_unfinished), (1, 1));
        assert_ne!(before.client_id, after.client_id);
        assert_eq!(waiting.session(), before, "a write keeps its number");
    }
}
