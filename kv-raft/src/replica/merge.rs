//! Giving keys to the shard before, and taking them from the shard after, as the leaders of both have it done.
//!
//! Invariants: what is given was not changed since; a shard that froze for nothing goes on once the other one can never take what it gave.
//!
//! Not here: what the entries do (state machine, merge); the order of these steps (kv-node, controller).

use bytes::Bytes;
use kv_proto::levels::MERGED_JOURNALS;
use kv_proto::limits::MESSAGE_BYTES_MAX;

use super::split::TRIES;
use super::{MembershipError, Replica};
use crate::admin_command::Order;
use crate::data_engine::DataError;
use crate::failpoint;

/// A larger piece does not go from the one leader to the other, and from there to the followers.
const PIECE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (1 << 20);

impl Replica {
    /// Whether another shard is taking its keys over: it serves nothing then.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.context.data.holding(self.shard).is_ok_and(|held| held.progress().frozen)
    }

    /// Has the shard serve nothing from now on, if its range is still that of this epoch, and gives the first of its keys to a shard at
    /// another epoch. Those go together that begin with the same so many bytes.
    pub async fn cede(&self, range_epoch: u64, takers_epoch: u64, together: usize) -> Result<Bytes, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        for _ in 0..TRIES {
            self.confirmed_status().await?;
            let (range, now) = self.range().map_err(|_| MembershipError::Stopped)?;
            if self.is_frozen() && range_epoch.checked_add(1) == Some(now) {
                if let Some(piece) = self.piece(takers_epoch, together).await.map_err(|_| MembershipError::Stopped)? {
                    return Ok(piece);
                }
                self.order(&Order::Thaw { range_epoch: now, start: range.start().to_vec() }).await?;
                let why = "what has to go together is more than can be copied at once";
                return Err(MembershipError::Refused(why.to_owned()));
            }
            if now != range_epoch {
                // Whoever asked looks again, and finds what became of it.
                return Err(MembershipError::Busy);
            }
            let _rest = self.rest().await?;
            failpoint!("merge.freeze");
            self.order(&Order::Freeze { range_epoch }).await?;
        }
        Err(MembershipError::Busy)
    }

    /// None if it does not fit an entry of a log.
    async fn piece(&self, takers_epoch: u64, together: usize) -> Result<Option<Bytes>, DataError> {
        let (data, shard) = (self.context.data.clone(), self.shard);
        let read = move || {
            let Some(piece) = data.piece(shard, takers_epoch, together)? else { return Ok(None) };
            let bytes = piece.to_bytes();
            let Some(room) = PIECE_BYTES_MAX.checked_sub(bytes.len()) else { return Ok(None) };
            if data.level() < MERGED_JOURNALS {
                return Ok(Some(bytes));
            }
            let journal = data.piece_journal(shard, &piece, room)?;
            Ok(Some([bytes, journal.to_bytes()].concat().into()))
        };
        let read = crate::blocking::spawn_blocking(read).await;
        read.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }

    /// Takes over what another shard gave. Where the range ends after that: where it did if this came too late.
    pub async fn absorb(&self, piece: &[u8]) -> Result<Bytes, MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let order = Order::absorbing(piece)
            .ok_or_else(|| MembershipError::Refused("this is no piece of a shard".to_owned()))?;
        self.confirmed_status().await?;
        failpoint!("merge.absorb");
        self.order(&order).await?;
        let (range, _) = self.range().map_err(|_| MembershipError::Stopped)?;
        Ok(range.end().clone())
    }

    /// Goes on with the keys from one on, if it was frozen since this epoch.
    pub async fn thaw(&self, range_epoch: u64, start: &[u8]) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        self.order(&Order::Thaw { range_epoch, start: start.to_vec() }).await
    }
}
