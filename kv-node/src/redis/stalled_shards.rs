//! A circuit breaker for the reads of the sweep. A read in a shard without a leader occupies a worker until its timeout,
//! so the thousands of values that may be due in that shard would delay the values of all others.
//!
//! Not here: retrying the values that were skipped (`sweep`).

use std::collections::BTreeMap;
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_values::errors::{CommandError, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::rows::READ_TIMEOUT;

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
        if self.0.lock().get(&shard).is_some_and(|until| began < *until) {
            return Err(CommandError::Unreadable);
        }
        let result = read();
        let ended = now();
        // A quick failure delays nothing, and may concern only its row.
        if result.is_err() && ended >= began + READ_TIMEOUT / 2 {
            let mut paused = self.0.lock();
            paused.retain(|_, until| ended < *until);
            paused.insert(shard, ended + STALL_PAUSE);
        }
        result
    }
}
