//! The leaders' steps of a shard merge: the source shard freezes and exports a piece of its keys, the preceding
//! (target) shard absorbs it, and the source thaws.
//!
//! Invariants: exported keys do not change afterwards; after a failed step, the source resumes once the target can no
//! longer absorb the piece.
//!
//! Not here: applying the entries (`state_machine::merge`); sequencing the steps (kv-node, `cluster::controller`).

use bytes::Bytes;

use super::split::TRIES;
use super::{MembershipError, Replica};
use crate::admin_command::AdminCommand;
use crate::data_engine::{DataEngine, DataError};
use crate::failpoint;

impl Replica {
    /// The start of the refusal by [`Replica::cede`] that a retry does not cure. The controller looks for this text in
    /// stored actions, including those of older builds.
    pub const MERGE_STEP_TOO_LARGE: &'static str = "the rows that must move together are too large for one merge step";

    /// Returns whether the shard has stopped serving, because a merge is moving its keys or its keyspace was replaced.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.context.data.replica_state(self.shard).is_ok_and(|held| held.progress().frozen)
    }

    /// Stops a shard that has no cross-shard transactions from serving, whichever replica leads it later. Idempotent.
    pub async fn freeze(&self) -> Result<(), MembershipError> {
        let (_, range_epoch) = self.range().map_err(|_| MembershipError::Stopped)?;
        self.commit_admin(&AdminCommand::Freeze { range_epoch }).await?;
        if self.is_frozen() { Ok(()) } else { Err(MembershipError::Busy) }
    }

    /// Freezes the shard if it is still at `range_epoch`, and returns its first keys as an encoded piece for a target
    /// at `target_epoch`. Keys that share their first `together` bytes stay in one piece.
    pub async fn cede(&self, range_epoch: u64, target_epoch: u64, together: usize) -> Result<Bytes, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        for _ in 0..TRIES {
            self.confirmed_status().await?;
            let (range, now) = self.range().map_err(|_| MembershipError::Stopped)?;
            if self.is_frozen() && range_epoch.checked_add(1) == Some(now) {
                if let Some(piece) = self.piece(target_epoch, together).await.map_err(|_| MembershipError::Stopped)? {
                    return Ok(piece);
                }
                self.commit_admin(&AdminCommand::Thaw { range_epoch: now, start: range.start().to_vec() }).await?;
                let unit = if together > 0 { "hash slot, which includes a whole Redis value," } else { "key" };
                return Err(MembershipError::Refused(format!(
                    "{}: one {unit} may have {}. Both shards keep serving. To merge them, delete the large keys at \
                     the start of this shard and wait a minute, or shorten the keyspace's retention",
                    Self::MERGE_STEP_TOO_LARGE,
                    DataEngine::piece_limits()
                )));
            }
            if now != range_epoch {
                // The caller reads the shard's state again to learn the outcome.
                return Err(MembershipError::Busy);
            }
            let _rest = self.rest().await?;
            failpoint!("merge.freeze", await, self.shard);
            self.commit_admin(&AdminCommand::Freeze { range_epoch }).await?;
        }
        Err(MembershipError::Busy)
    }

    /// Reads and encodes the next piece. Returns `None` if it does not fit in a log entry.
    async fn piece(&self, target_epoch: u64, together: usize) -> Result<Option<Bytes>, DataError> {
        let data = self.context.data.clone();
        let shard = self.shard;
        let read = move || data.encoded_piece(shard, target_epoch, together);
        let read = crate::blocking::spawn_blocking(read).await;
        read.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }

    /// Absorbs a piece from the source shard. Returns the new end key, which is unchanged if the piece was outdated.
    pub async fn absorb(&self, piece: &[u8]) -> Result<Bytes, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let admin = AdminCommand::absorbing(piece)
            .ok_or_else(|| MembershipError::Refused("cannot decode the merge piece".to_owned()))?;
        self.confirmed_status().await?;
        failpoint!("merge.absorb", await);
        self.commit_admin(&admin).await?;
        let (range, _) = self.range().map_err(|_| MembershipError::Stopped)?;
        Ok(range.end().clone())
    }

    /// Resumes serving the keys from `start` on, if the shard is frozen at `range_epoch`.
    pub async fn thaw(&self, range_epoch: u64, start: &[u8]) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        self.commit_admin(&AdminCommand::Thaw { range_epoch, start: start.to_vec() }).await
    }
}
