//! The Redis set commands. A set is a table whose fields are the members and whose values are empty.
//!
//! Redis keeps small sets of integers sorted, and applications rely on that. Here such sets are sorted when the reply
//! is built.

mod algebra;

use bytes::Bytes;
use kv_resp::Reply;

use self::algebra::{difference, intersection, union};
use super::commands;
use super::keys::{picking, scanning};
use crate::args::{Args, integer};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};
use crate::spec::Keys;
use crate::value::tree::Entry;
use crate::value::{Collection, Kind};

commands! {
    "sadd" -3 Writes + DenyOom Keys::FIRST => |db, mut args| Ok(add(db, args.take()?, args.rest(), "sadd")?.into()),
        "key member [member ...]", "Adds members to a set, and returns how many were new.";
    "srem" -3 Writes Keys::FIRST => |db, mut args| Ok(remove(db, args.take()?, args.rest(), "srem")?.into()),
        "key member [member ...]", "Removes members from a set.";
    "smove" 4 Writes Keys::TWO => transfer,
        "source destination member", "Transfers a member between two sets.";
    "scard" 2 Reads Keys::FIRST => |db, mut args| Ok(algebra::length(db, args.take()?)?.into()),
        "key", "Counts the members of a set.";
    "sismember" 3 Reads Keys::FIRST => |db, mut args| Ok(algebra::has(db, args.take()?, args.take()?)?.into()),
        "key member", "Checks whether a set contains a member.";
    "smismember" -3 Reads Keys::FIRST => has_each,
        "key member [member ...]", "Checks for each given member whether a set contains it.";
    "smembers" 2 Reads Keys::FIRST => |db, mut args| Ok(set_reply(algebra::members(db, args.take()?)?)),
        "key", "Lists the members of a set.";
    "spop" -2 Writes Keys::FIRST => pop, "key [count]", "Removes and returns random members.";
    "srandmember" -2 Reads Keys::FIRST => pick,
        "key [count]", "Returns random members. A negative count allows duplicates.";
    "sscan" -3 Reads Keys::FIRST => scan,
        "key cursor [MATCH pattern] [COUNT count]", "Returns a page of members, and the next cursor.";
    "sinter" -2 Reads Keys::ALL => |db, args| Ok(set_reply(intersection(db, args.rest())?)),
        "key [key ...]", "Computes the intersection of sets.";
    "sunion" -2 Reads Keys::ALL => |db, args| Ok(set_reply(union(db, args.rest())?)),
        "key [key ...]", "Computes the union of sets.";
    "sdiff" -2 Reads Keys::ALL => |db, args| Ok(set_reply(difference(db, args.rest())?)),
        "key [key ...]", "Computes the difference between the first set and the others.";
    "sinterstore" -3 Writes + DenyOom Keys::ALL => |db, args| store(db, args, intersection),
        "destination key [key ...]", "Writes the result of SINTER to a key.";
    "sunionstore" -3 Writes + DenyOom Keys::ALL => |db, args| store(db, args, union),
        "destination key [key ...]", "Writes the result of SUNION to a key.";
    "sdiffstore" -3 Writes + DenyOom Keys::ALL => |db, args| store(db, args, difference),
        "destination key [key ...]", "Writes the result of SDIFF to a key.";
    "sintercard" -3 Reads Keys::Counted { before: 0, at: 1 } => count_shared,
        "numkeys key [key ...] [LIMIT limit]", "Counts the members in the intersection of sets.";
}

/// Sets of integers up to this size are returned in ascending order.
const SORTED_MAX: usize = 512;

/// Sorts the items if they are a small set of integers, and returns whether they are.
fn sort_numbers<T>(items: &mut [T], member: impl Fn(&T) -> &Bytes) -> bool {
    let are_numbers = items.len() <= SORTED_MAX && items.iter().all(|item| integer(member(item)).is_some());
    if are_numbers {
        items.sort_by_cached_key(|item| integer(member(item)));
    }
    are_numbers
}

fn set_reply(mut members: Vec<Bytes>) -> Reply {
    sort_numbers(&mut members, |member| member);
    Reply::Set(members.into_iter().map(Reply::Bulk).collect())
}

fn names(entries: Vec<Entry>) -> Vec<Bytes> {
    entries.into_iter().map(|(member, _)| member).collect()
}

/// Adds members, and returns how many were new. Sends `event` if any was.
fn add(db: &mut Db, key: &Bytes, members: &[Bytes], event: &str) -> Result<u64> {
    let mut table = db.collection_or_new(key, Kind::Set)?.table();
    let added = members.iter().map(|member| Ok(u64::from(table.put(member, Bytes::new())?.is_none())));
    let added = added.sum::<Result<u64>>()?;
    if added > 0 {
        db.notify('s', event, key);
    }
    Ok(added)
}

/// Removes members, and returns how many existed. Sends `event` if any did.
fn remove(db: &mut Db, key: &Bytes, members: &[Bytes], event: &str) -> Result<u64> {
    let Some(set) = db.collection(key, Kind::Set)? else { return Ok(0) };
    let removed = members.iter().map(|member| Ok(u64::from(set.table().remove(member)?.is_some())));
    let removed = removed.sum::<Result<u64>>()?;
    if removed > 0 {
        db.notify('s', event, key);
    }
    Ok(removed)
}

fn transfer(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let source = args.take()?;
    let destination = args.take()?;
    let member = args.take()?;
    if db.kind(source)?.is_none() {
        return Ok(false.into());
    }
    db.collection(destination, Kind::Set)?;
    let is_there = algebra::has(db, source, member)?;
    if is_there && source != destination {
        let member = std::slice::from_ref(member);
        remove(db, source, member, "srem")?;
        // If the source is now empty, its `del` notification must precede the destination's `sadd`.
        db.settle()?;
        add(db, destination, member, "sadd")?;
    }
    Ok(is_there.into())
}

fn has_each(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    args.rest().iter().map(|member| Ok(algebra::has(db, key, member)?.into())).collect::<Result<_>>().map(Reply::Array)
}

/// Returns whether a count follows the key. Any further argument is a syntax error.
fn is_counted(args: &Args<'_>) -> Result<bool> {
    if args.rest().len() > 1 { Err(SYNTAX) } else { Ok(!args.is_empty()) }
}

fn pop(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let is_counted = is_counted(&args)?;
    let count = if is_counted { args.at_least(0, "ERR value is out of range, must be positive")? } else { 1 };
    let mut members = names(picking::pick(db, key, Kind::Set, i64::try_from(count).unwrap_or(i64::MAX))?);
    remove(db, key, &members, "spop")?;
    Ok(if is_counted { set_reply(members) } else { members.pop().into() })
}

fn pick(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let is_counted = is_counted(&args)?;
    let count = if is_counted { picking::signed(&mut args)? } else { 1 };
    let mut members = names(picking::pick(db, key, Kind::Set, count)?);
    Ok(if is_counted { Reply::array(members) } else { members.pop().into() })
}

fn scan(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let (next, found, _) = scanning::elements(db, args, Kind::Set, page)?;
    Ok(scanning::reply(next, names(found)))
}

fn page(set: &mut Collection, cursor: u64, count: u64) -> Result<(u64, Vec<Entry>)> {
    if (cursor == 0 || set.table().is_small()) && set.main.len() <= SORTED_MAX as u64 {
        let mut all = set.table().all()?;
        if sort_numbers(&mut all, |(member, _)| member) {
            return Ok((0, all));
        }
    }
    set.table().scan(cursor, count)
}

fn store(db: &mut Db, mut args: Args<'_>, combine: fn(&mut Db, &[Bytes]) -> Result<Vec<Bytes>>) -> Result<Reply> {
    let destination = args.take()?;
    let members = combine(db, args.rest())?;
    if db.delete(destination)? && members.is_empty() {
        db.notify('g', "del", destination);
    }
    Ok(add(db, destination, &members, args.name())?.into())
}

fn count_shared(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let keys = usize::try_from(args.at_least(1, "ERR numkeys should be greater than 0")?).unwrap_or(usize::MAX);
    let keys = args.take_many(keys).map_err(|_| error("ERR Number of keys can't be greater than number of args"))?;
    let mut limit = 0;
    while args.keyword("LIMIT") {
        limit = args.at_least(0, "ERR LIMIT can't be negative")?;
    }
    args.end()?;
    let most = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    Ok(algebra::shared(db, keys, most)?.len().into())
}
