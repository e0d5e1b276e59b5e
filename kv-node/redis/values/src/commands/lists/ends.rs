//! The list commands that push, pop and move elements at the ends, including the blocking variants.

use std::ops::Range;

use bytes::Bytes;
use kv_resp::Reply;

use crate::args::{Args, timeout_ms, wrong_number};
use crate::db::Db;
use crate::errors::{Result, SYNTAX};
use crate::value::Kind;

/// The head or the tail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

impl End {
    /// Returns the tail for a negative number, and the head otherwise.
    pub(super) fn of_sign(number: i64) -> Self {
        if number < 0 { Self::Right } else { Self::Left }
    }

    /// Converts distances from this end, which must not exceed `length`, to positions.
    pub(super) fn positions(self, distances: Range<u64>, length: u64) -> Range<u64> {
        self.choose(distances.clone(), length - distances.end..length - distances.start)
    }

    fn parse(args: &mut Args<'_>) -> Result<Self> {
        let named = [("LEFT", Self::Left), ("RIGHT", Self::Right)].into_iter().find(|(word, _)| args.keyword(word));
        named.map(|(_, end)| end).ok_or(SYNTAX)
    }

    fn choose<T>(self, left: T, right: T) -> T {
        if self == Self::Left { left } else { right }
    }
}

/// Pushes elements, and returns the new length.
fn add(db: &mut Db, key: &Bytes, end: End, elements: &[Bytes]) -> Result<u64> {
    let list = &mut db.collection_or_new(key, Kind::List)?.main;
    elements.iter().try_for_each(|element| list.insert_at(end.choose(0, u64::MAX), (Bytes::new(), element.clone())))?;
    let length = list.len();
    db.notify('l', end.choose("lpush", "rpush"), key);
    Ok(length)
}

/// Pops up to `count` elements, outermost first, without a keyspace notification. Returns `None` if the list does not
/// exist.
fn cut(db: &mut Db, key: &Bytes, end: End, count: u64) -> Result<Option<Vec<Bytes>>> {
    let Some(list) = db.collection(key, Kind::List)?.map(|list| &mut list.main) else { return Ok(None) };
    let taken = end.positions(0..count.min(list.len()), list.len());
    let mut elements: Vec<_> = list.range(taken.clone())?.into_iter().map(|(_, element)| element).collect();
    list.remove_range(taken)?;
    if end == End::Right {
        elements.reverse();
    }
    Ok(Some(elements))
}

/// Pops from the first existing list and sends a keyspace notification. Returns that key and the elements.
fn take<'k>(db: &mut Db, keys: &'k [Bytes], end: End, count: u64) -> Result<Option<(&'k Bytes, Vec<Bytes>)>> {
    for key in keys {
        let Some(elements) = cut(db, key, end, count)? else { continue };
        if !elements.is_empty() {
            db.notify('l', end.choose("lpop", "rpop"), key);
        }
        return Ok(Some((key, elements)));
    }
    Ok(None)
}

/// Returns the reply for empty lists. With a timeout, also asks the frontend to block and retry.
fn nothing(db: &mut Db, keys: &[Bytes], timeout_ms: Option<u64>) -> Reply {
    if let Some(timeout_ms) = timeout_ms {
        db.wait(keys, timeout_ms, true, None);
    }
    Reply::NullArray
}

pub(super) fn push(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    Ok(add(db, args.take()?, end, args.rest())?.into())
}

pub(super) fn push_if_there(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    let key = args.take()?;
    Ok(if db.kind(key)?.is_some() { add(db, key, end, args.rest())? } else { 0 }.into())
}

pub(super) fn pop(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    let key = args.take_many(1)?;
    match args.rest() {
        [] => Ok(take(db, key, end, 1)?.and_then(|(_, mut elements)| elements.pop()).into()),
        [_] => {
            let count = args.at_least(0, "ERR value is out of range, must be positive")?;
            Ok(take(db, key, end, count)?.map_or(Reply::NullArray, |(_, elements)| Reply::array(elements)))
        }
        _ => Err(wrong_number(args.name())),
    }
}

pub(super) fn pop_or_wait(db: &mut Db, mut args: Args<'_>, end: End) -> Result<Reply> {
    let timeout = timeout_ms(args.take_last()?)?;
    Ok(match take(db, args.rest(), end, 1)? {
        Some((key, elements)) => Reply::array([key.clone()].into_iter().chain(elements)),
        None => nothing(db, args.rest(), Some(timeout)),
    })
}

pub(super) fn pop_many(db: &mut Db, mut args: Args<'_>, timeout: Option<&Bytes>) -> Result<Reply> {
    let keys = args.at_least(1, "ERR numkeys should be greater than 0")?;
    let keys = args.take_many(usize::try_from(keys).unwrap_or(usize::MAX))?;
    let end = End::parse(&mut args)?;
    let count = if args.keyword("COUNT") { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
    args.end()?;
    let timeout = timeout.map(|seconds| timeout_ms(seconds)).transpose()?;
    Ok(match take(db, keys, end, count)? {
        Some((key, elements)) => Reply::Array(vec![key.clone().into(), Reply::array(elements)]),
        None => nothing(db, keys, timeout),
    })
}

pub(super) fn pop_many_or_wait(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let timeout = args.take()?;
    pop_many(db, args, Some(timeout))
}

/// Implements LMOVE and its variants. Parses the ends unless `ends` is given. A further argument is the blocking
/// timeout.
pub(super) fn transfer(db: &mut Db, mut args: Args<'_>, ends: Option<(End, End)>) -> Result<Reply> {
    let source = args.take()?;
    let destination = args.take()?;
    let (from, to) = if let Some(ends) = ends { ends } else { (End::parse(&mut args)?, End::parse(&mut args)?) };
    let timeout = args.rest().first().map(|seconds| timeout_ms(seconds)).transpose()?;
    if db.collection(source, Kind::List)?.is_none() {
        return Ok(timeout.map_or(Reply::Null, |_| nothing(db, std::slice::from_ref(source), timeout)));
    }
    db.collection(destination, Kind::List)?;
    let mut elements = cut(db, source, from, 1)?.unwrap_or_default();
    add(db, destination, to, &elements)?;
    db.notify('l', from.choose("lpop", "rpop"), source);
    Ok(elements.pop().into())
}

#[cfg(test)]
mod tests {
    use crate::memory::{Memory, job};
    use crate::round::Context;

    #[test]
    fn a_blocking_command_waits_for_the_lists_that_it_takes_from_unless_one_exists() {
        let memory = Memory::default();
        let wait = |line| memory.execute(job(&[line]), &Context::default()).wait;
        for (line, keys) in
            [("BLPOP a b 1.5", &["a", "b"][..]), ("BLMPOP 1.5 2 a b LEFT", &["a", "b"]), ("BRPOPLPUSH a b 1.5", &["a"])]
        {
            let waited = wait(line).unwrap();
            assert!(waited.keys == keys && waited.timeout_ms == 1500 && waited.consumes, "{line}");
            memory.run("RPUSH a x");
            assert_eq!(wait(line), None, "{line}");
        }
    }
}
