//! Contention handling for transactions: the retry queue, key reservations, and snapshots for read-only reruns.
//!
//! Invariants: queueing and reserving are advisory, because the commit still validates every read.
//!
//! Not here: counting the conflicts of each key (`hot_keys`).

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;

use super::{RunSnapshot, Transaction};
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::execute::{Deadline, Kind, Operation, Target};
use crate::requests::get::Get;
use crate::requests::snapshot::TakeSnapshot;

/// The timeout of optional steps before a rerun: taking a snapshot, waiting in the retry queue, or prefetching hot
/// keys.
const RERUN_PREPARATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of keys that a rerun reserves. A larger transaction reruns without reservations.
const RESERVED_KEYS_MAX: usize = 32;

impl Transaction {
    /// Prepares the next run. A read-only transaction gets a snapshot. A writing one waits in the retry queue, then
    /// reserves and prefetches this run's keys.
    pub(super) async fn again(&self) -> Result<Self> {
        self.prepare_rerun(Duration::MAX).await
    }

    async fn prepare_rerun(&self, prefetch_timeout: Duration) -> Result<Self> {
        let next = Self::new(&self.scope, self.contention);
        let ((keys, ranges), writes) = {
            let state = self.state.lock();
            (state.needed(), !state.is_read_only())
        };
        if !writes {
            let left = self.deadline().remaining();
            let scope = self.scope.bound_to_known_routes();
            // Without a snapshot, rerun optimistically.
            let taken = TakeSnapshot::new(&scope).keep(left).timeout(left.min(RERUN_PREPARATION_TIMEOUT)).await;
            return Ok(Self { snapshot: taken.ok().map(|taken| RunSnapshot { at: taken.timestamp(), scope }), ..next });
        }
        if keys.len() + ranges.len() > RESERVED_KEYS_MAX {
            return Ok(next);
        }
        let next = Self { reserve: rand::random::<u64>() | 1, ..next };
        // The queue is advisory, so continue if the wait fails.
        let _ = next.turn(keys.union(&ranges).cloned().collect()).await;
        let read = |key: Bytes| {
            let get =
                Get::new(&self.scope, Data(key.clone())).timeout(self.deadline().remaining().min(prefetch_timeout));
            let get = get.reserve(next.reserve).read();
            async move { Ok::<_, Error>((key, get.await?)) }
        };
        let found = try_join_all(keys.into_iter().map(read)).await.inspect_err(|_| next.clone().end_turn())?;
        self.record_conflicts(&found);
        next.state.lock().ahead.extend(found);
        Ok(next)
    }

    /// Waits in the retry queue for these keys. An empty list leaves the queue.
    async fn turn(&self, keys: Vec<Bytes>) -> Result<()> {
        let message = |header| {
            let header = Some(pb::RequestHeader { reserve: self.reserve, ..header });
            Request::TakeTurn(pb::TakeTurnRequest { header, keys: keys.clone() })
        };
        // All clients must use the same node's queue.
        let place = Bytes::new();
        let target = Target::Key(&place);
        let kind = Kind::reading(Consistency::Linearizable);
        let deadline = Deadline::after(self.deadline().remaining().min(RERUN_PREPARATION_TIMEOUT));
        self.scope.execute(Operation { target, kind, deadline, message: &message }).await.map(drop)
    }

    /// Leaves the retry queue in the background.
    pub(super) fn end_turn(self) {
        if self.reserve != 0 {
            let pool = self.scope.core.pool.clone();
            // If the request fails, the queue entry expires.
            pool.spawn(async move { drop(self.turn(Vec::new()).await) });
        }
    }

    /// Takes a turn before the commit if this run has none and updates a hot key. Returns the run that has the turn.
    ///
    /// A commit without a turn would probably fail. Meanwhile it would lock keys in one shard while it waits for a
    /// reservation in another, and block the transactions that have a turn.
    pub(super) async fn queue_if_hot(&self) -> Option<Self> {
        let is_hot = self.reserve == 0 && {
            let state = self.state.lock();
            state.writes.keys().any(|key| state.reads.contains_key(key) && self.scope.hot_keys.contains(key))
        };
        if is_hot { self.prepare_rerun(RERUN_PREPARATION_TIMEOUT).await.ok() } else { None }
    }

    /// Returns whether `next` has prefetched an entry that differs from this run's read.
    pub(super) fn is_outdated_by(&self, next: &Self) -> bool {
        let state = self.state.lock();
        let next = next.state.lock();
        next.ahead.iter().any(|(key, current)| state.reads.get(key).is_some_and(|read| differs(read, current)))
    }

    /// Records which of this run's reads differ from the current entries.
    fn record_conflicts(&self, entries: &[(Bytes, Option<pb::KeyValue>)]) {
        let state = self.state.lock();
        for (key, current) in entries {
            match state.reads.get(key) {
                Some(read) if differs(read, current) => self.scope.hot_keys.record_conflict(key),
                // A reserved key stays unchanged even if it is contended.
                Some(_) if self.reserve == 0 => self.scope.hot_keys.reset(key),
                Some(_) | None => {}
            }
        }
    }

    /// Records that this run has committed. Only a commit without a turn shows that its keys are uncontended.
    pub(super) fn record_commit(&self) {
        if self.reserve == 0 {
            let state = self.state.lock();
            for key in state.writes.keys().filter(|key| state.reads.contains_key(*key)) {
                self.scope.hot_keys.reset(key);
            }
        }
    }
}

fn differs(read: &Option<Entry>, current: &Option<pb::KeyValue>) -> bool {
    *read != current.clone().map(Entry::from)
}
