//! ZPOPMIN, ZPOPMAX, ZMPOP and their blocking variants.

use bytes::Bytes;
use kv_resp::Reply;

use super::listed;
use super::scored::{Member, SortedSet};
use crate::args::{Args, timeout_ms};
use crate::db::Db;
use crate::errors::{Result, SYNTAX};

/// The end of a sorted set to pop from.
#[derive(Clone, Copy)]
pub(super) enum End {
    Min,
    Max,
}

/// Pops up to `count` members from the first existing key, outermost first.
fn take<'k>(db: &mut Db, keys: &'k [Bytes], end: End, count: u64) -> Result<Option<(&'k Bytes, Vec<Member>)>> {
    for key in keys {
        let Some(mut set) = SortedSet::of(db, key)? else { continue };
        let length = set.len();
        let count = count.min(set.len());
        let (members, event) = match end {
            End::Min => (set.take(0..count)?, "zpopmin"),
            End::Max => (set.take(length - count..length)?.into_iter().rev().collect(), "zpopmax"),
        };
        if count > 0 {
            db.notify('z', event, key);
        }
        return Ok(Some((key, members)));
    }
    Ok(None)
}

fn flat((member, score): Member) -> [Reply; 2] {
    [member.into(), score.into()]
}

pub(super) fn pop(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    let key = args.take_many(1)?;
    let count = match args.rest() {
        [] => None,
        [_] => Some(args.at_least(0, "ERR value is out of range, must be positive")?),
        _ => return Err(SYNTAX),
    };
    let members = take(db, key, end, count.unwrap_or(1))?.map(|(_, members)| members).unwrap_or_default();
    Ok(if count.is_some() { listed(members, true) } else { Reply::array(members.into_iter().flat_map(flat)) })
}

pub(super) fn pop_or_wait(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    let timeout = timeout_ms(args.take_last()?)?;
    let Some((key, members)) = take(db, args.rest(), end, 1)? else {
        db.wait(args.rest(), timeout, true, None);
        return Ok(Reply::NullArray);
    };
    Ok(Reply::array([key.clone().into()].into_iter().chain(members.into_iter().flat_map(flat))))
}

/// ZMPOP and BZMPOP.
pub(super) fn pop_many(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let timeout = if args.name() == "bzmpop" { Some(args.take()?) } else { None };
    let keys = args.at_least(1, "ERR numkeys should be greater than 0")?;
    let keys = args.take_many(usize::try_from(keys).unwrap_or(usize::MAX))?;
    let (_, end) =
        [("MIN", End::Min), ("MAX", End::Max)].into_iter().find(|(word, _)| args.keyword(word)).ok_or(SYNTAX)?;
    let count = if args.keyword("COUNT") { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
    args.end()?;
    let timeout = timeout.map(|seconds| timeout_ms(seconds)).transpose()?;
    let Some((key, members)) = take(db, keys, end, count)? else {
        if let Some(timeout) = timeout {
            db.wait(keys, timeout, true, None);
        }
        return Ok(Reply::NullArray);
    };
    Ok(Reply::Array(vec![key.clone().into(), Reply::array(members.into_iter().map(flat).map(Reply::array))]))
}
