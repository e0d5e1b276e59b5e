//! Keys that have expired: the leader has them removed through the log, many at once, so that replicas stay equal.
//!
//! A key is gone as soon as the log has reached its time, whether it was removed or not. If only the leader's clock has, a read
//! that came upon the key has the log catch up first: the next leader's clock may be behind, and the key must not come back.
//!
//! Invariants: one command at a time for each shard; nothing is looked for before its time has come.
//!
//! Not here: what a command finds of such keys (state machine, decide); where they are marked (data engine, expired).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kv_proto::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use super::{ProposeError, ReadError, Replica};
use crate::blocking::spawn_blocking;
use crate::command::{Command, EncodedCommand, Operation};

/// Keys that one command removes: others wait for it to be applied.
const KEYS_AT_ONCE: usize = 512;

/// Keys that one look finds: it has all that is applied written out before.
const KEYS_FOUND: usize = 4096;

impl Replica {
    /// Begins to remove keys that have expired, if this replica leads and there may be any.
    pub(super) fn consider_expired(&self, now: Timestamp) {
        if !self.expiries.is_due(now) || !self.is_leader() || self.removes_expired.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn(replica.remove_expired());
        }
    }

    async fn remove_expired(self: Arc<Self>) {
        while let Some(Ok(true)) = self.stopping.run_until_cancelled(self.remove_some()).await {}
        self.removes_expired.store(false, Ordering::Release);
    }

    /// Whether there may be more. What fails is tried again at the next look, by whoever leads then.
    async fn remove_some(&self) -> Result<bool, ProposeError> {
        let (view, now) = (self.view().map_err(|_| ProposeError::Stopped)?, self.stamp()?);
        let is_heard = self.context.expired_keys.receiver_count() > 0;
        let found = spawn_blocking(move || {
            let expired = view.expired(now, KEYS_FOUND).ok()?;
            let ended = expired.iter().filter(|(at, key)| is_heard && view.is_marked(key, *at));
            let ended: Arc<[_]> = ended.map(|(_, key)| key.clone()).collect();
            Some((expired, ended))
        });
        let Ok(Some((expired, ended))) = found.await else { return Err(ProposeError::Stopped) };
        let operations: Vec<_> =
            expired.iter().map(|(expired, key)| Operation::Collect { key, expired: *expired }).collect();
        self.collect(&operations, KEYS_AT_ONCE).await?;
        if !ended.is_empty() {
            let _ = self.context.expired_keys.send(ended);
        }
        // Those that a transaction goes by stay until it has ended.
        Ok(expired.len() == KEYS_FOUND && self.is_unlocked())
    }

    /// Has keys removed whose time is over, many at once.
    pub(super) async fn collect(&self, operations: &[Operation<'_>], per_command: usize) -> Result<(), ProposeError> {
        for operations in operations.chunks(per_command) {
            let begun = Instant::now();
            let command = Command { session: None, conditions: Vec::new(), operations: operations.to_vec() };
            self.propose(EncodedCommand::new(&command)).await?;
            self.context.metrics.expired.inc_by(operations.len() as u64);
            // Some of the time is for others.
            sleep(begun.elapsed() / 4).await;
        }
        Ok(())
    }

    /// Has the log reach a time that this leader's clock has reached.
    pub async fn reach(&self, at: Timestamp) -> Result<(), ReadError> {
        if self.view()?.last_commit() < at {
            self.propose_nothing().await?;
        }
        Ok(())
    }

    /// Has the log's time come to what this leader's clock shows.
    pub(super) async fn propose_nothing(&self) -> Result<(), ProposeError> {
        let nothing = Command { session: None, conditions: Vec::new(), operations: Vec::new() };
        self.propose(EncodedCommand::new(&nothing)).await.map(drop)
    }
}
