//! Proposes one log entry to openraft, waits until it is applied, and classifies a failure as "not applied" or "outcome
//! unknown".
//!
//! The classification relies on openraft 0.10.2 (`core/raft_core.rs`). It sends `ClientWriteError::ForwardToLeader` only
//! before appending, so such an entry was never in the log. An entry that is truncated, or purged below a snapshot,
//! gets `LogEntryDiscarded`, and its outcome is unknown.
//!
//! Not here: batching commands into entries (`proposals`).

use std::time::Instant;

use kv_proto::levels::BOUNDED_ENTRIES;
use kv_proto::timestamp::Timestamp;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;

use super::{ProposeError, ReadError, Replica};
use crate::command::{CommandBatch, EncodedCommand, Reply};
use crate::failpoint;
use crate::metrics::Stage;
use crate::timeline::EntryTiming;
use crate::types::ShardRaft;

impl Replica {
    /// Proposes `commands` as one entry, and returns one reply per command that the entry did not skip.
    pub(super) async fn propose_entry(&self, commands: &[EncodedCommand]) -> Result<Vec<Reply>, ProposeError> {
        let begun = Instant::now();
        let written = match self.write(commands).await? {
            // The shard was hibernated or has lost its quorum. A quorum round distinguishes the two.
            Err(ClientWriteError::ForwardToLeader(forward)) if forward.reason == ForwardReason::LeaseExpired => {
                self.quorum_round().await.map_err(not_confirmed)?;
                self.write(commands).await?
            }
            written => written,
        };
        let replies = match written {
            Ok(response) => response.data.0,
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                return Err(match forward.reason {
                    ForwardReason::LeaseExpired => ProposeError::NoQuorum,
                    ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                        ProposeError::NotLeader { leader: self.forwarded(&forward) }
                    }
                });
            }
            Err(ClientWriteError::LogEntryDiscarded(_)) => return Err(ProposeError::OutcomeUnknown),
            Err(error @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_))) => {
                tracing::error!(shard = %self.shard, %error, "unexpected Raft error for a proposal");
                return Err(ProposeError::OutcomeUnknown);
            }
        };
        self.context.metrics.observe(Stage::Propose, begun);
        self.count_led(commands.get(..replies.len()).expect("a command has at most one reply"));
        Ok(replies)
    }

    async fn write(&self, commands: &[EncodedCommand]) -> Result<ClientWriteResult<ShardRaft>, ProposeError> {
        let data = &self.context.data;
        let rewrite_mib_max = (data.level() >= BOUNDED_ENTRIES).then(|| data.rewrite_mib_max());
        self.write_batch(CommandBatch::with_limit(self.stamp()?, commands, rewrite_mib_max)).await
    }

    /// The stamp of a new entry. A node without a time proposes nothing. It lacks one only while too few peers answer,
    /// so the caller gets the same retryable error as without a quorum.
    pub(super) fn stamp(&self) -> Result<Timestamp, ProposeError> {
        self.context.clock.stamp().ok_or(ProposeError::NoQuorum)
    }

    pub(super) async fn write_batch(&self, batch: CommandBatch) -> Result<ClientWriteResult<ShardRaft>, ProposeError> {
        self.context.count_log_bytes(batch.as_bytes().len());
        let begun = Instant::now();
        let (responder, committed, completed) = ProgressResponder::new();
        let unread = self.entry_reads.is_active().then(|| batch.clone());
        failpoint!("replica.propose", await);
        if let Err(fatal) = self.raft.client_write_ff(batch, Some(responder)).await {
            // Raft stopped before it accepted the entry.
            return Err(if self.stopping.is_cancelled() {
                ProposeError::Stopped
            } else {
                ProposeError::Fatal(fatal.to_string())
            });
        }
        let read_ahead = async {
            if let Some(batch) = &unread {
                Box::pin(self.entry_reads.before_commit(batch)).await;
            }
        };
        let committed = async { committed.await.map(|_| Instant::now()) };
        let (completed, committed, ()) = tokio::join!(completed, committed, read_ahead);
        if let Ok(committed) = committed {
            let metrics = &self.context.metrics;
            let shard = self.shard;
            let last_commit = self.last_commit();
            metrics.observe_duration(Stage::Commit, committed - begun);
            metrics.timeline.passed(EntryTiming {
                shard,
                last_commit,
                proposed: begun,
                committed,
                applied: Instant::now(),
            });
        }
        // The responder is dropped only if Raft stops while the entry is in flight.
        completed.map_err(|_| ProposeError::OutcomeUnknown)
    }
}

/// Converts the error of a quorum round that preceded a write. The write was not proposed.
pub(super) fn not_confirmed(error: ReadError) -> ProposeError {
    match error {
        ReadError::NotLeader { leader } => ProposeError::NotLeader { leader },
        ReadError::NoQuorum | ReadError::TooFarAhead(_) => ProposeError::NoQuorum,
        ReadError::Overloaded { queue } => ProposeError::Overloaded { queue },
        ReadError::Stopped => ProposeError::Stopped,
        ReadError::Fatal(reason) => ProposeError::Fatal(reason),
    }
}
