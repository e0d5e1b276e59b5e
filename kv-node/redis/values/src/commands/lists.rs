//! The Redis list commands. A list is a B+ tree accessed by position, whose entries have an empty key and the element
//! as their value.

mod ends;

use std::ops::ControlFlow;

use bytes::Bytes;
use kv_resp::Reply;

use self::ends::End::{self, Left, Right};
use super::commands;
use super::keys::picking::signed;
use crate::args::{Args, positions};
use crate::db::Db;
use crate::errors::{NO_KEY, Result, SYNTAX, error};
use crate::spec::Keys;
use crate::value::Kind;
use crate::value::tree::Tree;

commands! {
    "lpush" -3 Writes + DenyOom + Fast Keys::FIRST => |db, args| ends::push(db, args, Left),
        "key element [element ...]", "Pushes elements onto the head of a list, one at a time.";
    "rpush" -3 Writes + DenyOom + Fast Keys::FIRST => |db, args| ends::push(db, args, Right),
        "key element [element ...]", "Pushes elements onto the tail of a list.";
    "lpushx" -3 Writes + DenyOom Keys::FIRST => |db, args| ends::push_if_there(db, args, Left),
        "key element [element ...]", "Pushes elements onto the head of an existing list.";
    "rpushx" -3 Writes + DenyOom Keys::FIRST => |db, args| ends::push_if_there(db, args, Right),
        "key element [element ...]", "Pushes elements onto the tail of an existing list.";
    "lpop" -2 Writes Keys::FIRST => |db, args| ends::pop(db, args, Left),
        "key [count]", "Pops elements from the head of a list.";
    "rpop" -2 Writes Keys::FIRST => |db, args| ends::pop(db, args, Right),
        "key [count]", "Pops elements from the tail of a list.";
    "blpop" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| ends::pop_or_wait(db, args, Left),
        "key [key ...] timeout", "Pops the head of the first non-empty list, blocking while all are empty.";
    "brpop" -3 BlocksToWrite Keys::Range(1, -2, 1) => |db, args| ends::pop_or_wait(db, args, Right),
        "key [key ...] timeout", "Pops the tail of the first non-empty list, blocking while all are empty.";
    "lmpop" -4 Writes Keys::Counted { before: 0, at: 1 } => |db, args| ends::pop_many(db, args, None),
        "numkeys key [key ...] <LEFT|RIGHT> [COUNT count]", "Pops elements from the first non-empty list.";
    "blmpop" -5 BlocksToWrite Keys::Counted { before: 0, at: 2 } => ends::pop_many_or_wait,
        "timeout numkeys key [key ...] <LEFT|RIGHT> [COUNT count]",
        "Pops elements from the first non-empty list, blocking while all are empty.";
    "lmove" 5 Writes Keys::TWO => |db, args| ends::transfer(db, args, None),
        "source destination <LEFT|RIGHT> <LEFT|RIGHT>",
        "Moves an element from an end of one list to an end of another.";
    "blmove" 6 BlocksToWrite Keys::TWO => |db, args| ends::transfer(db, args, None),
        "source destination <LEFT|RIGHT> <LEFT|RIGHT> timeout",
        "Moves an element between lists, blocking while the source is empty.";
    "rpoplpush" 3 Writes Keys::TWO => |db, args| ends::transfer(db, args, Some((Right, Left))),
        "source destination", "Moves the tail of one list to the head of another.";
    "brpoplpush" 4 BlocksToWrite Keys::TWO => |db, args| ends::transfer(db, args, Some((Right, Left))),
        "source destination timeout",
        "Moves the tail of one list to the head of another, blocking while the source is empty.";
    "llen" 2 Reads + Fast Keys::FIRST => |db, mut args| Ok(list(db, args.take()?)?.map_or(0, |list| list.len()).into()),
        "key", "Counts the elements of a list.";
    "lindex" 3 Reads + Fast Keys::FIRST => get, "key index", "Returns the element at an index.";
    "lset" 4 Writes + DenyOom Keys::FIRST => set, "key index element", "Replaces the element at an index.";
    "lrange" 4 Reads Keys::FIRST => range, "key start stop", "Returns the elements in an index range.";
    "ltrim" 4 Writes Keys::FIRST => trim, "key start stop", "Removes all elements outside an index range.";
    "linsert" 5 Writes + DenyOom Keys::FIRST => insert,
        "key <BEFORE|AFTER> pivot element", "Inserts an element next to the first occurrence of the pivot.";
    "lrem" 4 Writes Keys::FIRST => remove,
        "key count element",
        "Removes count occurrences of an element: from the tail if count is negative, all if it is 0.";
    "lpos" -3 Reads Keys::FIRST => find,
        "key element [RANK rank] [COUNT num-matches] [MAXLEN len]", "Finds the indexes at which an element occurs.";
}

/// A search reads elements in chunks of this size, so that it stops soon after a match.
const CHUNK: u64 = 64;

fn list<'d>(db: &'d mut Db, key: &Bytes) -> Result<Option<&'d mut Tree>> {
    Ok(db.collection(key, Kind::List)?.map(|list| &mut list.main))
}

/// Resolves an index, where -1 is the last element. Returns `None` if it is out of range.
fn position(list: &Tree, index: i64) -> Option<u64> {
    u64::try_from(index).ok().or_else(|| list.len().checked_add_signed(index)).filter(|at| *at < list.len())
}

fn get(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let Some(list) = list(db, args.take()?)? else { return Ok(Reply::Null) };
    let Some(at) = position(list, args.integer()?) else { return Ok(Reply::Null) };
    Ok(list.at(at)?.map(|(_, element)| element).into())
}

fn set(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let list = list(db, key)?.ok_or(NO_KEY)?;
    let at = position(list, args.integer()?).ok_or(error("ERR index out of range"))?;
    list.replace_at(at, (Bytes::new(), args.take()?.clone()))?;
    db.notify('l', "lset", key);
    Ok(Reply::OK)
}

fn range(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let Some(list) = list(db, key)? else { return Ok(Reply::Array(Vec::new())) };
    Ok(Reply::array(list.range(positions(first, last, list.len()))?.into_iter().map(|(_, element)| element)))
}

fn trim(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let Some(collection) = db.collection(key, Kind::List)? else { return Ok(Reply::OK) };
    // As in Redis, WATCH notices an LTRIM that removes nothing.
    collection.touch();
    let list = &mut collection.main;
    let kept = positions(first, last, list.len());
    list.remove_range(kept.end..list.len())?;
    list.remove_range(0..kept.start)?;
    db.notify('l', "ltrim", key);
    Ok(Reply::OK)
}

/// A search for the occurrences of an element.
#[derive(Clone, Copy)]
struct Search {
    from: End,
    /// The number of matches to skip.
    skipped: u64,
    most: u64,
    /// The most elements to examine.
    reach: u64,
}

impl Search {
    const FIRST: Self = Self { from: Left, skipped: 0, most: 1, reach: u64::MAX };

    /// Returns the positions of the matches, in search order.
    fn run(mut self, list: &mut Tree, element: &Bytes) -> Result<Vec<u64>> {
        let length = list.len();
        let mut found = Vec::new();
        let reach = self.reach.min(length);
        for near in (0..reach).step_by(CHUNK as usize) {
            let chunk = self.from.positions(near..reach.min(near + CHUNK), length);
            let entries = list.range(chunk.clone())?;
            let mut equal: Vec<_> = chunk.zip(entries).filter(|(_, entry)| entry.1 == element).collect();
            if self.from == Right {
                equal.reverse();
            }
            if equal.into_iter().try_for_each(|(at, _)| self.meet(at, &mut found)).is_break() {
                break;
            }
        }
        Ok(found)
    }

    fn meet(&mut self, at: u64, found: &mut Vec<u64>) -> ControlFlow<()> {
        match self.skipped.checked_sub(1) {
            Some(fewer) => self.skipped = fewer,
            None => found.push(at),
        }
        if found.len() as u64 >= self.most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// Converts a limit argument, where 0 means unlimited.
fn bound(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

fn insert(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let is_after = args.keyword("AFTER");
    if !is_after && !args.keyword("BEFORE") {
        return Err(SYNTAX);
    }
    let Some(list) = list(db, key)? else { return Ok(Reply::Integer(0)) };
    let Some(pivot) = Search::FIRST.run(list, args.take()?)?.pop() else { return Ok(Reply::Integer(-1)) };
    list.insert_at(pivot + u64::from(is_after), (Bytes::new(), args.take()?.clone()))?;
    let length = list.len();
    db.notify('l', "linsert", key);
    Ok(length.into())
}

fn remove(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let count = signed(&mut args)?;
    let Some(list) = list(db, key)? else { return Ok(Reply::Integer(0)) };
    let search = Search { from: End::of_sign(count), most: bound(count.unsigned_abs()), ..Search::FIRST };
    let mut found = search.run(list, args.take()?)?;
    found.sort_unstable();
    // Remove from the back, so that earlier positions stay valid.
    for run in found.chunk_by(|one, next| one + 1 == *next).rev() {
        run.first().map_or(Ok(()), |first| list.remove_range(*first..first + run.len() as u64))?;
    }
    if !found.is_empty() {
        db.notify('l', "lrem", key);
    }
    Ok(found.len().into())
}

fn find(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    const ZERO: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                        negative to start from the end of the list";
    let key = args.take()?;
    let element = args.take()?;
    let mut search = Search::FIRST;
    let mut is_counted = false;
    while !args.is_empty() {
        if args.keyword("RANK") {
            let rank = signed(&mut args)?;
            (search.from, search.skipped) =
                (End::of_sign(rank), rank.unsigned_abs().checked_sub(1).ok_or(error(ZERO))?);
        } else if args.keyword("COUNT") {
            (search.most, is_counted) = (bound(args.at_least(0, "ERR COUNT can't be negative")?), true);
        } else if args.keyword("MAXLEN") {
            search.reach = bound(args.at_least(0, "ERR MAXLEN can't be negative")?);
        } else {
            return Err(SYNTAX);
        }
    }
    let mut found = list(db, key)?.map_or(Ok(Vec::new()), |list| search.run(list, element))?;
    Ok(if is_counted { Reply::array(found) } else { found.pop().into() })
}
