//! A circuit breaker for reads that share a worker or a batch with those of other shards. A read in a shard without a leader
//! lasts until its timeout, so the thousands of values that the sweep may have in that shard would delay all others.
//!
//! Not here: retrying the values that were skipped (`sweep`).

use std::collections::BTreeMap;
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_values::errors::{CommandError, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::execute::rows::READ_TIMEOUT;

/// How long the reads in a shard fail at once after one has timed out.
pub(super) const STALL_PAUSE: Duration = Duration::from_secs(10);

/// The shards in which a read has timed out, each with the end of its pause.
#[derive(Default)]
pub(super) struct StalledShards(Mutex<BTreeMap<ShardId, Instant>>);

impl StalledShards {
    /// Runs a read in a shard, unless that shard is paused. `now` reads the clock.
    pub(super) fn read<T>(
        &self,
        shard: ShardId,
        now: impl Fn() -> Instant,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let began = now();
        if self.is_paused(shard, began) {
            return Err(CommandError::Unreadable);
        }
        let result = read();
        let ended = now();
        // A quick failure delays nothing, and may concern only its row.
        if result.is_err() && ended >= began + READ_TIMEOUT / 2 {
            self.pause(shard, ended);
        }
        result
    }

    pub(super) fn is_paused(&self, shard: ShardId, now: Instant) -> bool {
        self.0.lock().get(&shard).is_some_and(|until| now < *until)
    }

    pub(super) fn pause(&self, shard: ShardId, now: Instant) {
        let mut paused = self.0.lock();
        paused.retain(|_, until| now < *until);
        paused.insert(shard, now + STALL_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_a_timeout_pauses_a_shard_and_only_that_shard() {
        let (stalled, clock) = (StalledShards::default(), Cell::new(Instant::now()));
        let is_attempted = |shard: u64, duration: Duration, result: Result<()>| {
            let mut has_run = false;
            let read = || {
                has_run = true;
                clock.set(clock.get() + duration);
                result
            };
            let result = stalled.read(ShardId(shard), || clock.get(), read);
            assert!(has_run || result.is_err());
            has_run
        };
        assert!(is_attempted(1, Duration::ZERO, Err(CommandError::Unreadable)));
        assert!(is_attempted(1, READ_TIMEOUT, Ok(())));
        assert!(is_attempted(1, READ_TIMEOUT, Err(CommandError::Unreadable)));
        assert!(!is_attempted(1, Duration::ZERO, Ok(())));
        assert!(is_attempted(2, STALL_PAUSE, Ok(())));
        assert!(is_attempted(1, Duration::ZERO, Ok(())));
    }
}
