//! Sorted sets: members in the order of their scores.
//!
//! Not here: places, which are sorted sets too (geo).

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
use self::scored::{Member, Scored};
use super::commands;
use super::keys::{picking, scanning};
use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::fault::{Result, error};
use crate::spec::Keys;
use crate::value::Kind;

const COUNTED: Keys = Keys::Counted { before: 0, at: 1 };
const STORED: Keys = Keys::Counted { before: 1, at: 2 };

commands! {
    "zadd" -4 Writes + DenyOom Keys::FIRST => adding::zadd,
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]", "Adds members, or changes their scores.";
    "zincrby" 4 Writes + DenyOom Keys::FIRST => adding::zadd, "key increment member", "Adds to the score of a member.";
    "zrem" -3 Writes Keys::FIRST => remove, "key member [member ...]", "Removes members.";
    "zcard" 2 Reads Keys::FIRST => length, "key", "Counts the members.";
    "zscore" 3 Reads Keys::FIRST => |db, args| Ok(scores(db, args)?.pop().flatten().into()),
        "key member", "Tells the score of a member.";
    "zmscore" -3 Reads Keys::FIRST => |db, args| scores(db, args).map(Reply::array),
        "key member [member ...]", "Tells the scores of members.";
    "zrank" -3 Reads Keys::FIRST => rank, "key member [WITHSCORE]", "Tells how many members come before one.";
    "zrevrank" -3 Reads Keys::FIRST => rank, "key member [WITHSCORE]", "Tells how many members come after one.";
    "zrandmember" -2 Reads Keys::FIRST => by_chance, "key [count [WITHSCORES]]", "Picks members by chance.";
    "zscan" -3 Reads Keys::FIRST => scan,
        "key cursor [MATCH pattern] [COUNT count]", "Gives some members with their scores, and where to go on.";
    "zcount" 4 Reads Keys::FIRST => |db, args| ranges::count(db, args, By::Score),
        "key min max", "Counts the members between two scores.";
    "zlexcount" 4 Reads Keys::FIRST => |db, args| ranges::count(db, args, By::Lex),
        "key min max", "Counts the members between two names.";
    "zrange" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, None),
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        "Gives the members between two ranks, scores or names.";
    "zrevrange" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Rank, true))),
        "key start stop [WITHSCORES]", "Gives the members between two ranks, counted from the highest score.";
    "zrangebyscore" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Score, false))),
        "key min max [WITHSCORES] [LIMIT offset count]", "Gives the members between two scores.";
    "zrevrangebyscore" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Score, true))),
        "key max min [WITHSCORES] [LIMIT offset count]", "Gives the members between two scores, the highest first.";
    "zrangebylex" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Lex, false))),
        "key min max [LIMIT offset count]", "Gives the members between two names.";
    "zrevrangebylex" -4 Reads Keys::FIRST => |db, args| ranges::read(db, args, Some((By::Lex, true))),
        "key max min [LIMIT offset count]", "Gives the members between two names, the last one first.";
    "zrangestore" -5 Writes + DenyOom Keys::TWO => ranges::copy,
        "destination source start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
        "Stores the members between two ranks, scores or names under another key.";
    "zremrangebyrank" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Rank),
        "key start stop", "Removes the members between two ranks.";
    "zremrangebyscore" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Score),
        "key min max", "Removes the members between two scores.";
    "zremrangebylex" 4 Writes Keys::FIRST => |db, args| ranges::remove(db, args, By::Lex),
        "key min max", "Removes the members between two names.";
    "zpopmin" -2 Writes Keys::FIRST => |db, args| popping::pop(db, args, End::Min),
        "key [count]", "Takes the members with the lowest scores.";
    "zpopmax" -2 Writes Keys::FIRST => |db, args| popping::pop(db, args, End::Max),
        "key [count]", "Takes the members with the highest scores.";
    "zmpop" -4 Writes COUNTED => popping::pop_many,
        "numkeys key [key ...] <MIN|MAX> [COUNT count]", "Takes members from one end of the first key that has any.";
    "bzpopmin" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| popping::pop_or_wait(db, args, End::Min),
        "key [key ...] timeout", "Takes the member with the lowest score, or waits for one.";
    "bzpopmax" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| popping::pop_or_wait(db, args, End::Max),
        "key [key ...] timeout", "Takes the member with the highest score, or waits for one.";
    "bzmpop" -5 BlocksToWrite Keys::Counted { before: 0, at: 2 } => popping::pop_many,
        "timeout numkeys key [key ...] <MIN|MAX> [COUNT count]",
        "Takes members from one end of the first key that has any, or waits for some.";
    "zunion" -3 Reads COUNTED => |db, args| combining::list(db, args, Union),
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>] [WITHSCORES]",
        "Gives the members that any of the keys has.";
    "zinter" -3 Reads COUNTED => |db, args| combining::list(db, args, Intersection),
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>] [WITHSCORES]",
        "Gives the members that all of the keys have.";
    "zdiff" -3 Reads COUNTED => |db, args| combining::list(db, args, Difference),
        "numkeys key [key ...] [WITHSCORES]", "Gives the members that only the first key has.";
    "zunionstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Union),
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>]",
        "Stores the members that any of the keys has.";
    "zinterstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Intersection),
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>]",
        "Stores the members that all of the keys have.";
    "zdiffstore" -4 Writes + DenyOom STORED => |db, args| combining::keep(db, args, Difference),
        "destination numkeys key [key ...]", "Stores the members that only the first key has.";
    "zintercard" -3 Reads COUNTED => combining::count,
        "numkeys key [key ...] [LIMIT limit]", "Counts the members that all of the keys have.";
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
    let Some(mut set) = Scored::of(db, key)? else { return Ok(Reply::Integer(0)) };
    let removed: u64 = args.rest().iter().map(|member| set.remove(member).map(u64::from)).sum::<Result<_>>()?;
    if removed > 0 {
        db.notify('z', "zrem", key);
    }
    Ok(removed.into())
}

fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(Scored::of(db, args.take()?)?.map_or(0, |set| set.len()).into())
}

/// Those of the members that follow a key.
pub(super) fn scores(db: &mut Db, mut args: Args<'_>) -> Result<Vec<Option<f64>>> {
    let mut set = Scored::of(db, args.take()?)?;
    args.rest().iter().map(|member| set.as_mut().map_or(Ok(None), |set| set.score(member))).collect()
}

fn rank(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let (key, member) = (args.take()?, args.take()?);
    if args.rest().len() > 1 {
        return Err(wrong_number(args.name()));
    }
    let with_score = args.keyword("WITHSCORE");
    args.end()?;
    let missing = if with_score { Reply::NullArray } else { Reply::Null };
    let Some(mut set) = Scored::of(db, key)? else { return Ok(missing) };
    let Some(score) = set.score(member)? else { return Ok(missing) };
    let before = set.rank(score, member)?;
    let rank = if args.name() == "zrank" { before } else { set.len().saturating_sub(before + 1) };
    Ok(if with_score { Reply::Array(vec![rank.into(), score.into()]) } else { rank.into() })
}

fn by_chance(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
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

/// A small set comes whole and in the order of its scores, as in Redis.
fn scan(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let (next, mut found) =
        scanning::elements(db, args, Kind::SortedSet, |set, cursor, count| set.table().scan(cursor, count))?;
    found.sort_unstable_by(|left, right| (&left.1, &left.0).cmp(&(&right.1, &right.0)));
    let texts = |(member, score): (Bytes, Bytes)| Ok([member, double_text(scored::decode(&score)?).into()]);
    Ok(scanning::reply(next, found.into_iter().map(texts).collect::<Result<Vec<_>>>()?.into_iter().flatten()))
}

#[cfg(test)]
mod tests;
