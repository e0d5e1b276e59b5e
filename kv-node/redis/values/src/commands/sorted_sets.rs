//! The Redis sorted set commands.
//!
//! Not here: the storage layout (`scored`); geospatial indexes, which are also sorted sets (`geo`).

pub(super) mod adding;
mod combining;
mod popping;
pub(super) mod ranges;
pub(super) mod scored;

use bytes::Bytes;
use kv_resp::{Reply, double_text};

use self::combining::Operation::{Difference, Intersection, Union};
use self::popping::End;
use self::ranges::By;
use self::scored::{Member, SortedSet};
use super::commands;
use super::keys::{picking, scanning};
use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::errors::{Result, error};
use crate::spec::Keys;
use crate::value::Kind;

const COUNTED: Keys = Keys::Counted { before: 0, at: 1 };
const STORED: Keys = Keys::Counted { before: 1, at: 2 };

commands! {
    "zadd" -4 Writes + DenyOom Keys::FIRST => adding::zadd,
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]", "Adds members, or changes their scores.";
    "zincrby" 4 Writes + DenyOom Keys::FIRST => adding::zadd, "key increment member", "Adds to the score of a member.";
    "zrem" -3 Writes Keys::FIRST => remove, "key member [member ...]", "Removes members from a sorted set.";
    "zcard" 2 Reads Keys::FIRST => length, "key", "Counts the members of a sorted set.";
    "zscore" 3 Reads Keys::FIRST => |db, args| Ok(scores(db, args)?.pop().flatten().into()),
        "key member", "Returns a member's score.";
    "zmscore" -3 Reads Keys::FIRST => |db, args| scores(db, args).map(Reply::array),
        "key member [member ...]", "Returns the scores of several members.";
    "zrank" -3 Reads Keys::FIRST => rank,
        "key member [WITHSCORE]", "Returns a member's rank, counted from the lowest score.";
    "zrevrank" -3 Reads Keys::FIRST => rank,
        "key member [WITHSCORE]", "Returns a member's rank, counted from the highest score.";
    "zrandmember" -2 Reads Keys::FIRST => random_members,
        "key [count [WITHSCORES]]", "Returns random members. A negative count allows duplicates.";
    "zscan" -3 Reads Keys::FIRST => scan,
        "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
        "Returns a page of members with their scores, and the next cursor.";
    "zcount" 4 Reads Keys::FIRST => |db, args| ranges::count(db, args, By::Score),
        "key min max", "Counts the members between two scores.";
    "zlexcount" 4 Reads Keys::FIRST => |db, args| ranges::count(db, args, By::Lex),
        "key min max", "Counts the members in a lexicographic range.";
    "zrange" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, None),
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        "Returns the members in a rank, score or lexicographic range.";
    "zrevrange" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Rank, true))),
        "key start stop [WITHSCORES]", "Returns the members in a rank range, counted from the highest score.";
    "zrangebyscore" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Score, false))),
        "key min max [WITHSCORES] [LIMIT offset count]", "Returns the members between two scores.";
    "zrevrangebyscore" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Score, true))),
        "key max min [WITHSCORES] [LIMIT offset count]", "Returns the members between two scores, in descending order.";
    "zrangebylex" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Lex, false))),
        "key min max [LIMIT offset count]", "Returns the members in a lexicographic range.";
    "zrevrangebylex" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Lex, true))),
        "key max min [LIMIT offset count]", "Returns the members in a lexicographic range, in descending order.";
    "zrangestore" -5 Writes + DenyOom Keys::TWO => ranges::copy,
        "destination source start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
        "Writes the result of ZRANGE to a key.";
    "zremrangebyrank" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Rank),
        "key start stop", "Removes the members between two ranks.";
    "zremrangebyscore" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Score),
        "key min max", "Removes the members between two scores.";
    "zremrangebylex" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Lex),
        "key min max", "Removes the members in a lexicographic range.";
    "zpopmin" -2 Writes Keys::FIRST => |db, args| popping::pop(db, args, End::Min),
        "key [count]", "Pops the members with the lowest scores.";
    "zpopmax" -2 Writes Keys::FIRST => |db, args| popping::pop(db, args, End::Max),
        "key [count]", "Pops the members with the highest scores.";
    "zmpop" -4 Writes COUNTED => popping::pop_many,
        "numkeys key [key ...] <MIN|MAX> [COUNT count]", "Pops members from one end of the first non-empty sorted set.";
    "bzpopmin" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| popping::pop_or_wait(db, args, End::Min),
        "key [key ...] timeout", "Pops the member with the lowest score, blocking while all keys are empty.";
    "bzpopmax" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| popping::pop_or_wait(db, args, End::Max),
        "key [key ...] timeout", "Pops the member with the highest score, blocking while all keys are empty.";
    "bzmpop" -5 BlocksToWrite Keys::Counted { before: 0, at: 2 } => popping::pop_many,
        "timeout numkeys key [key ...] <MIN|MAX> [COUNT count]",
        "Pops members from one end of the first non-empty sorted set, blocking while all are empty.";
    "zunion" -3 Reads COUNTED => |db, args| combining::list(db, args, Union),
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX|COUNT>] [WITHSCORES]",
        "Computes the union of sorted sets.";
    "zinter" -3 Reads COUNTED => |db, args| combining::list(db, args, Intersection),
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX|COUNT>] [WITHSCORES]",
        "Computes the intersection of sorted sets.";
    "zdiff" -3 Reads COUNTED => |db, args| combining::list(db, args, Difference),
        "numkeys key [key ...] [WITHSCORES]", "Computes the difference between the first sorted set and the others.";
    "zunionstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Union),
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX|COUNT>]",
        "Writes the result of ZUNION to a key.";
    "zinterstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Intersection),
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX|COUNT>]",
        "Writes the result of ZINTER to a key.";
    "zdiffstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Difference),
        "destination numkeys key [key ...]", "Writes the result of ZDIFF to a key.";
    "zintercard" -3 Reads COUNTED => combining::count,
        "numkeys key [key ...] [LIMIT limit]", "Counts the members in the intersection of sorted sets.";
}

fn listed(members: Vec<Member>, with_scores: bool) -> Reply {
    if with_scores {
        Reply::Pairs(members.into_iter().map(|(member, score)| (member.into(), score.into())).collect())
    } else {
        Reply::array(members.into_iter().map(|(member, _)| member))
    }
}

fn remove(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let Some(mut set) = SortedSet::of(db, key)? else { return Ok(Reply::Integer(0)) };
    let removed: u64 = args.rest().iter().map(|member| set.remove(member).map(u64::from)).sum::<Result<_>>()?;
    if removed > 0 {
        db.notify('z', "zrem", key);
    }
    Ok(removed.into())
}

fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(SortedSet::of(db, args.take()?)?.map_or(0, |set| set.len()).into())
}

/// Returns the scores for the arguments `key member [member ...]`.
pub(super) fn scores(db: &mut Db, mut args: Args<'_>) -> Result<Vec<Option<f64>>> {
    let mut set = SortedSet::of(db, args.take()?)?;
    args.rest().iter().map(|member| set.as_mut().map_or(Ok(None), |set| set.score(member))).collect()
}

fn rank(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let member = args.take()?;
    if args.rest().len() > 1 {
        return Err(wrong_number(args.name()));
    }
    let with_score = args.keyword("WITHSCORE");
    args.end()?;
    let missing = if with_score { Reply::NullArray } else { Reply::Null };
    let Some(mut set) = SortedSet::of(db, key)? else { return Ok(missing) };
    let Some(score) = set.score(member)? else { return Ok(missing) };
    let before = set.rank(score, member)?;
    let rank = if args.name() == "zrank" { before } else { set.len().saturating_sub(before + 1) };
    Ok(if with_score { Reply::Array(vec![rank.into(), score.into()]) } else { rank.into() })
}

fn random_members(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    if args.is_empty() {
        return Ok(pick(db, key, 1)?.pop().map(|(member, _)| member).into());
    }
    let count = picking::signed(&mut args)?;
    let with_scores = args.keyword("WITHSCORES");
    args.end()?;
    if with_scores && count.abs() > i64::MAX / 2 {
        return Err(error("ERR value is out of range"));
    }
    Ok(listed(pick(db, key, count)?, with_scores))
}

fn pick(db: &mut Db, key: &Bytes, count: i64) -> Result<Vec<Member>> {
    let picked = picking::pick(db, key, Kind::SortedSet, count)?;
    picked.into_iter().map(|(member, score)| Ok((member, scored::decode(&score)?))).collect()
}

/// Implements ZSCAN. As in Redis, a small set is returned in one page, ordered by score.
fn scan(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let (next, mut found, omits_scores) =
        scanning::elements(db, args, Kind::SortedSet, |set, cursor, count| set.table().scan(cursor, count))?;
    found.sort_unstable_by(|left, right| (&left.1, &left.0).cmp(&(&right.1, &right.0)));
    if omits_scores {
        return Ok(scanning::reply(next, found.into_iter().map(|(member, _)| member)));
    }
    let texts = |(member, score): (Bytes, Bytes)| Ok([member, double_text(scored::decode(&score)?).into()]);
    Ok(scanning::reply(next, found.into_iter().map(texts).collect::<Result<Vec<_>>>()?.into_iter().flatten()))
}

#[cfg(test)]
mod tests;
