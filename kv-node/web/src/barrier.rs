//! Schedules barriers for REST watches. A barrier advances all shards of a watch past one timestamp, so that an event
//! ID can hold that timestamp instead of one position per shard.
//!
//! A shard's position moves only with its commits, so an idle shard may be at a timestamp that a busy shard has long
//! compacted. A barrier commits an empty command in every shard that is behind. It takes no locks.
//!
//! Invariant: for its running watches, a node starts at most one barrier per [`Scope`] and [`INTERVAL`].
//!
//! Not here: which watches need barriers (`rest/watch/event_id`).

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Well below the minute for which replicas keep changes: the remainder is the time that a client has to reconnect.
pub(crate) const INTERVAL: Duration = Duration::from_secs(15);

/// A periodic barrier aims this far into the past, because a leader refuses a timestamp that is too far ahead of its
/// own clock.
const TARGET_AGE_MS: u64 = 1000;

/// The bounds of a watch's encoded keys. Watches with the same bounds have the same shards, and share barriers.
pub(crate) type Scope = (Bytes, Bytes);

/// The periodic barriers of one node. They run as tasks, so that a shared barrier does not wait for one slow reader.
#[derive(Default)]
pub(crate) struct Barriers(Mutex<BarrierTasks>);

#[derive(Default)]
struct BarrierTasks {
    started: BTreeMap<Scope, Instant>,
    tasks: JoinSet<()>,
}

impl Barriers {
    /// Runs `barrier` with the timestamp that it must reach, unless the watch's lowest position or the scope's last
    /// barrier is recent.
    ///
    /// The timestamp comes from the clock. A watch's own position may be old or forged, and the other watches of the
    /// scope depend on this barrier.
    pub(crate) fn start_if_due<F: Future<Output = ()> + Send + 'static>(
        &self,
        scope: &Scope,
        floor: Timestamp,
        barrier: impl FnOnce(Timestamp) -> F,
    ) {
        let now_ms = kv_view::human::now_ms();
        if Duration::from_millis(now_ms.saturating_sub(floor.millis())) < INTERVAL {
            return;
        }
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while running.tasks.try_join_next().is_some() {}
        running.started.retain(|_, started| started.elapsed() < INTERVAL);
        if !running.started.contains_key(scope) {
            running.started.insert(scope.clone(), Instant::now());
            running.tasks.spawn(barrier(Timestamp::from_millis(now_ms.saturating_sub(TARGET_AGE_MS))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_watch_that_is_far_behind_starts_a_barrier_that_serves_the_whole_scope() {
        let barriers = Barriers::default();
        let earliest_ms = kv_view::human::now_ms() - TARGET_AGE_MS;
        let mut targets = Vec::new();
        for (start, floor) in [("a", Timestamp(1)), ("b", Timestamp::MAX)] {
            barriers.start_if_due(&(start.into(), Bytes::new()), floor, |target| {
                targets.push(target);
                async {}
            });
        }
        assert!(matches!(targets[..], [target] if target.millis() >= earliest_ms), "{targets:?}");
    }
}
