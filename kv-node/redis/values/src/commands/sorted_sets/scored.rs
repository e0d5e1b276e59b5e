//! The storage layout of a Redis sorted set: a table from member to score, and an index tree keyed by score and member.
//!
//! Invariants:
//! - The table and the index hold the same members.
//! - A score is encoded as eight bytes whose byte order matches numeric order.
//! - No score is NaN or -0.

use std::ops::Range;

use bytes::Bytes;

use crate::db::Db;
use crate::errors::{Result, damaged};
use crate::value::{Collection, Kind};

/// A member and its score.
pub(crate) type Member = (Bytes, f64);

const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// A view of a collection as a sorted set, which keeps its table and index in sync.
pub(crate) struct SortedSet<'c>(&'c mut Collection);

impl<'c> SortedSet<'c> {
    /// Opens the sorted set at `key`, if it exists.
    pub(crate) fn of(db: &'c mut Db, key: &Bytes) -> Result<Option<Self>> {
        Ok(db.collection(key, Kind::SortedSet)?.map(Self))
    }

    pub(crate) fn or_new(db: &'c mut Db, key: &Bytes) -> Result<Self> {
        db.collection_or_new(key, Kind::SortedSet).map(Self)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.main.len()
    }

    pub(crate) fn score(&mut self, member: &[u8]) -> Result<Option<f64>> {
        self.0.table().get(member)?.as_deref().map(decode).transpose()
    }

    pub(crate) fn put(&mut self, member: &Bytes, score: f64) -> Result<()> {
        let score = ordered(score).to_be_bytes();
        if let Some(before) = self.0.table().put(member, Bytes::copy_from_slice(&score))? {
            self.0.index.remove(&[&before, member.as_ref()].concat())?;
        }
        self.0.index.put([&score, member.as_ref()].concat().into(), Bytes::new()).map(drop)
    }

    /// Removes a member, and returns whether it existed.
    pub(super) fn remove(&mut self, member: &[u8]) -> Result<bool> {
        let Some(score) = self.0.table().remove(member)? else { return Ok(false) };
        self.0.index.remove(&[&score, member].concat())?;
        Ok(true)
    }

    /// Returns the members with these ranks, in ascending order.
    pub(crate) fn range(&mut self, ranks: Range<u64>) -> Result<Vec<Member>> {
        let member = |(key, _): (Bytes, _)| decode(&key).map(|score| (key.slice(SCORE_BYTES..), score));
        self.0.index.range(ranks)?.into_iter().map(member).collect()
    }

    fn at(&mut self, rank: u64) -> Result<Member> {
        self.range(rank..rank + 1)?.pop().ok_or_else(damaged)
    }

    /// Removes and returns the members with these ranks.
    pub(super) fn take(&mut self, ranks: Range<u64>) -> Result<Vec<Member>> {
        let taken = self.range(ranks.clone())?;
        self.0.index.remove_range(ranks)?;
        if self.0.index.is_empty() {
            self.0.main.remove_range(0..u64::MAX)?;
        } else {
            taken.iter().try_for_each(|(member, _)| self.0.table().remove(member).map(drop))?;
        }
        Ok(taken)
    }

    /// Returns the number of members that sort before this score and member, which need not exist.
    pub(super) fn rank(&mut self, score: f64, member: &[u8]) -> Result<u64> {
        self.0.index.rank(&[&ordered(score).to_be_bytes(), member].concat())
    }

    /// Counts the scores below `score`, including equal ones if `or_equal` is set.
    pub(crate) fn below_score(&mut self, score: f64, or_equal: bool) -> Result<u64> {
        self.0.index.rank(&(ordered(score) + u64::from(or_equal)).to_be_bytes())
    }

    /// Counts the members below `member`, including an equal one if `or_equal` is set. Assumes that score order is also
    /// lexicographic order.
    pub(super) fn below_member(&mut self, member: &[u8], or_equal: bool) -> Result<u64> {
        let bound = [member, if or_equal { b"\0" } else { b"" }].concat();
        let mut low = 0;
        let mut high = self.len();
        let score = self.at(0)?.1;
        if score == self.at(high.saturating_sub(1))?.1 {
            return self.rank(score, &bound);
        }
        while low < high {
            let middle = low.midpoint(high);
            if self.at(middle)?.0 < bound { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }
}

/// Replaces a key with a sorted set of `members`, or deletes it if there are none. Returns their number.
pub(crate) fn store(db: &mut Db, key: &Bytes, members: &[Member], event: &str) -> Result<usize> {
    let existed = db.delete(key)?;
    if !members.is_empty() {
        let mut set = SortedSet::or_new(db, key)?;
        members.iter().try_for_each(|(member, score)| set.put(member, *score))?;
        db.notify('z', event, key);
    } else if existed {
        db.notify('g', "del", key);
    }
    Ok(members.len())
}

/// Maps a score to an integer with the same order. Adding 0 normalizes -0 to 0.
fn ordered(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

/// Decodes the score at the start of `bytes`.
pub(super) fn decode(bytes: &[u8]) -> Result<f64> {
    let bits = u64::from_be_bytes(*bytes.first_chunk().ok_or_else(damaged)?);
    let score = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN });
    if score.is_nan() { Err(damaged()) } else { Ok(score) }
}
