//! The leader's side of a shard split, and fencing against outdated splits and merges.
//!
//! Invariants: no membership change or leader transfer runs while a split is proposed; a split that was planned for an
//! earlier version of the range never applies.
//!
//! Not here: applying the split (`state_machine::split`); choosing the split key and the new shard's id (kv-node).

use std::time::Duration;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::LEASES;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{MembershipError, ProposeError, ReadError, Replica};
use crate::admin_command::{AdminCommand, Split};
use crate::data_engine::{DataError, ReadKeys};
use crate::failpoint;

/// How long to wait for the shard to have no unresolved cross-shard transactions.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The poll interval of that wait. Running transactions finish within a few round trips.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum attempts of a split or freeze. An attempt fails if a transaction prepares before its entry is applied.
pub(super) const TRIES: usize = 8;

impl Replica {
    /// Returns the encoded key range and its epoch.
    pub fn range(&self) -> Result<(KeyRange, u64), DataError> {
        let progress = self.context.data.replica_state(self.shard)?.progress();
        Ok((progress.range.clone(), progress.range_epoch))
    }

    /// A key that has half of the shard's data on either side, or nearly; None if there are fewer than two keys.
    pub async fn middle(&self) -> Result<Option<Bytes>, DataError> {
        // A transaction is acknowledged before its keys are applied, and they may be all that the shard has.
        let _ = timeout(UNLOCK_TIMEOUT, self.settled(ReadKeys::Range(&KeyRange::all()), None)).await;
        let view = self.context.data.view(self.shard)?;
        let found = crate::blocking::spawn_blocking(move || view.middle()).await;
        found.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }

    /// Splits the shard at `key` if it is still at `range_epoch`. Returns whether this or an earlier call split it
    /// there.
    pub async fn split(&self, key: &Bytes, child: ShardId, range_epoch: u64) -> Result<bool, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        for _ in 0..TRIES {
            let status = self.confirmed_status().await?;
            if let Some(made) = self.is_split(key, range_epoch)? {
                return Ok(made);
            }
            if status.joint {
                return Err(MembershipError::Busy);
            }
            let _rest = self.rest().await?;
            failpoint!("split.propose", await, self.shard);
            let key = key.to_vec();
            let leader = self.replica.0;
            let split = Split { key, child: child.0, range_epoch, leader };
            let inherits_journal = self.context.data.level() >= LEASES;
            self.commit_admin(&if inherits_journal {
                AdminCommand::SplitWithJournal(split)
            } else {
                AdminCommand::Split(split)
            })
            .await?;
        }
        self.is_split(key, range_epoch)?.ok_or(MembershipError::Busy)
    }

    /// Ensures that no range change planned at `range_epoch` can still apply. Returns the resulting range.
    pub async fn fence(&self, range_epoch: u64) -> Result<KeyRange, MembershipError> {
        self.fence_since(Some(range_epoch)).await
    }

    /// Ensures that no range change planned so far can still apply.
    pub async fn fence_all(&self) -> Result<(), MembershipError> {
        self.fence_since(None).await.map(drop)
    }

    /// Fences `range_epoch`, or the current epoch if it is `None`.
    async fn fence_since(&self, range_epoch: Option<u64>) -> Result<KeyRange, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        // A new leader may not have applied the last range change yet.
        self.confirmed_status().await?;
        let range = || self.range().map_err(|_| MembershipError::Stopped);
        let (_, before) = range()?;
        let range_epoch = range_epoch.unwrap_or(before);
        if before <= range_epoch {
            self.commit_admin(&AdminCommand::Fence { range_epoch }).await?;
        }
        let (range, now) = range()?;
        if now > range_epoch { Ok(range) } else { Err(MembershipError::Busy) }
    }

    /// Waits until the shard has no unresolved transactions, and drains its write buffer. New prepares wait until the
    /// guard is dropped.
    pub(super) async fn rest(&self) -> Result<impl Drop + use<'_>, MembershipError> {
        let first = self.locks.read_first();
        let until = Instant::now() + UNLOCK_TIMEOUT;
        while !self.locks.is_idle() {
            if Instant::now() >= until {
                return Err(MembershipError::Refused(
                    "timed out waiting for transactions over several shards".to_owned(),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        let data = self.context.data.clone();
        let shard = self.shard;
        let written = crate::blocking::spawn_blocking(move || data.write_out(shard)).await;
        written.map_err(|_| MembershipError::Stopped)?.map_err(|_| MembershipError::Stopped)?;
        Ok(first)
    }

    /// Returns whether the shard now ends at `key`, or `None` if it is still at `range_epoch`.
    fn is_split(&self, key: &Bytes, range_epoch: u64) -> Result<Option<bool>, MembershipError> {
        let (range, now) = self.range().map_err(|_| MembershipError::Stopped)?;
        Ok((now > range_epoch).then(|| range.end() == key))
    }

    /// Commits an admin command, waits until it is applied locally, and prompts the followers to apply it.
    pub(super) async fn commit_admin(&self, admin: &AdminCommand) -> Result<(), MembershipError> {
        let index = match self.propose_admin(admin).await {
            Ok(index) => index,
            Err(ProposeError::NotLeader { leader }) => return Err(MembershipError::NotLeader { leader }),
            Err(ProposeError::NoQuorum) => return Err(MembershipError::NoQuorum),
            Err(ProposeError::Overloaded { .. }) => return Err(MembershipError::Busy),
            Err(ProposeError::OutcomeUnknown | ProposeError::TimedOut { .. }) => {
                return Err(MembershipError::OutcomeUnknown);
            }
            Err(error @ ProposeError::RewritesTooMuch { .. }) => {
                return Err(MembershipError::Refused(error.to_string()));
            }
            Err(ProposeError::Stopped | ProposeError::Fatal(_)) => return Err(MembershipError::Stopped),
        };
        // Send the commit index now, because a split child needs a majority of the replicas to exist.
        self.standing().followers.iter().for_each(|follower| self.outbound.hurry(follower.replica));
        let within = Instant::now() + self.context.timing.election_max;
        let applied = timeout_at(within, self.wait_applied(index)).await;
        applied.map_err(|_| MembershipError::OutcomeUnknown)?.map_err(|_: ReadError| MembershipError::Stopped)
    }
}
