//! Cutting a shard in two, as its leader has it done.
//!
//! Invariants: no replica is added or removed, and leadership is not handed over, while a split is proposed; one that was planned from
//! an earlier range is never made.
//!
//! Not here: what the entry does (state machine, split); where to cut, and what the new shard is called (kv-node).

use std::time::Duration;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::LEASES;
use tokio::time::{Instant, sleep, timeout_at};

use super::{MembershipError, ProposeError, ReadError, Replica};
use crate::admin_command::{Order, Split};
use crate::data_engine::DataError;
use crate::failpoint;

/// How long it is waited for a moment at which no transaction over several shards is going on.
const UNLOCKED_WITHIN: Duration = Duration::from_millis(500);

/// And between two looks for one: those that have begun end within a few round trips.
const LOOK: Duration = Duration::from_millis(1);

/// Splits proposed at most, each at such a moment: another transaction may be prepared before the entry is applied.
pub(super) const TRIES: usize = 8;

impl Replica {
    /// The encoded keys that it holds, and how often that was changed.
    pub fn range(&self) -> Result<(KeyRange, u64), DataError> {
        let progress = self.context.data.holding(self.shard)?.progress();
        Ok((progress.range.clone(), progress.range_epoch))
    }

    /// Whether it was cut off another shard and has applied nothing since.
    #[must_use]
    pub fn is_newborn(&self) -> bool {
        self.context.data.holding(self.shard).is_ok_and(|held| held.progress().is_newborn())
    }

    /// A key that has half of the shard's data on either side, or nearly; None if there are fewer than two keys.
    pub async fn middle(&self) -> Result<Option<Bytes>, DataError> {
        let view = self.context.data.view(self.shard)?;
        let found = crate::blocking::spawn_blocking(move || view.middle()).await;
        found.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }

    /// Cuts the shard in two at a key, if its range is still that of this epoch. Tells whether it was cut there, now or before.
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
            failpoint!("split.propose");
            let (key, leader) = (key.to_vec(), self.replica.0);
            let split = Split { key, child: child.0, range_epoch, leader };
            let has_past = self.context.data.level() >= LEASES;
            self.order(&if has_past { Order::SplitWithPast(split) } else { Order::Split(split) }).await?;
        }
        self.is_split(key, range_epoch)?.ok_or(MembershipError::Busy)
    }

    /// Sees to it that no change of the range which was planned from this epoch is made any more. The range after that.
    pub async fn fence(&self, range_epoch: u64) -> Result<KeyRange, MembershipError> {
        self.fence_since(Some(range_epoch)).await
    }

    /// Sees to it that no change of the range which was planned until now is made any more.
    pub async fn fence_all(&self) -> Result<(), MembershipError> {
        self.fence_since(None).await.map(drop)
    }

    /// None for the epoch of now.
    async fn fence_since(&self, range_epoch: Option<u64>) -> Result<KeyRange, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        // A leader that was just elected may not have applied the last change before.
        self.confirmed_status().await?;
        let range = || self.range().map_err(|_| MembershipError::Stopped);
        let (_, before) = range()?;
        let range_epoch = range_epoch.unwrap_or(before);
        if before <= range_epoch {
            self.order(&Order::Fence { range_epoch }).await?;
        }
        let (range, now) = range()?;
        if now > range_epoch { Ok(range) } else { Err(MembershipError::Busy) }
    }

    /// Waits until no transaction over several shards goes by the shard, and little is left to write. None is prepared while what this gives lives.
    pub(super) async fn rest(&self) -> Result<impl Drop + use<'_>, MembershipError> {
        let first = self.locks.read_first();
        let until = Instant::now() + UNLOCKED_WITHIN;
        while !self.locks.is_idle() {
            if Instant::now() >= until {
                return Err(MembershipError::Refused("transactions over several shards do not end".to_owned()));
            }
            sleep(LOOK).await;
        }
        let (data, shard) = (self.context.data.clone(), self.shard);
        let written = crate::blocking::spawn_blocking(move || data.write_out(shard)).await;
        written.map_err(|_| MembershipError::Stopped)?.map_err(|_| MembershipError::Stopped)?;
        Ok(first)
    }

    /// Whether the shard ends at this key since the change that ended an epoch; None while that goes on.
    fn is_split(&self, key: &Bytes, range_epoch: u64) -> Result<Option<bool>, MembershipError> {
        let (range, now) = self.range().map_err(|_| MembershipError::Stopped)?;
        Ok((now > range_epoch).then(|| range.end() == key))
    }

    /// Has an order applied, here and soon everywhere.
    pub(super) async fn order(&self, order: &Order) -> Result<(), MembershipError> {
        let index = match self.propose_order(order).await {
            Ok(index) => index,
            Err(ProposeError::NotLeader { leader }) => return Err(MembershipError::NotLeader { leader }),
            Err(ProposeError::NoQuorum) => return Err(MembershipError::NoQuorum),
            Err(ProposeError::Overloaded { .. }) => return Err(MembershipError::Busy),
            Err(ProposeError::OutcomeUnknown | ProposeError::TimedOut { .. }) => {
                return Err(MembershipError::OutcomeUnknown);
            }
            Err(ProposeError::Stopped | ProposeError::Fatal(_)) => return Err(MembershipError::Stopped),
        };
        // Those that follow need to hear that it is committed: the new half waits for a majority of them.
        self.standing().followers.iter().for_each(|follower| self.outbound.hurry(follower.replica));
        let within = Instant::now() + self.context.timing.election_max;
        let applied = timeout_at(within, self.wait_applied(index)).await;
        applied.map_err(|_| MembershipError::OutcomeUnknown)?.map_err(|_: ReadError| MembershipError::Stopped)
    }
}
