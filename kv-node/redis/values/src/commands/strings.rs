//! The Redis string and counter commands.
//!
//! Invariants: a command that only overwrites a key does not read it (a blind write), so the key adds no condition to
//! the commit.
//!
//! Not here: bitmaps (`bits`) and HyperLogLogs (`hyperloglog`), which are also strings.

mod common;
mod conditions;
pub(crate) mod decimal;

use bytes::Bytes;
use kv_resp::Reply;

use self::conditions::Condition;
use super::commands;
use super::expiry::{Unit, expire_at, invalid_time, persist};
use crate::args::{Args, integer};
use crate::db::{Db, Expiry};
use crate::errors::{CommandError, NOT_INTEGER, Result, SYNTAX, error};
use crate::spec::Keys;
use crate::value::Kind;

commands! {
    "get" 2 Reads + Fast Keys::FIRST => |db, mut args| Ok(db.string(args.take()?)?.into()), "key", "Reads a string.";
    "set" -3 Writes + DenyOom + Fast Keys::FIRST => set,
        "key value [NX|XX|IFEQ expected|IFNE unexpected|IFDEQ expected-digest|IFDNE unexpected-digest] [GET] [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]",
        "Sets a key to a string, replacing a value of any type.";
    "setnx" 3 Writes + DenyOom + Fast Keys::FIRST => set_all_new,
        "key value", "Sets a key to a string unless the key exists.";
    "setex" 4 Writes + DenyOom + Fast Keys::FIRST => |db, args| set_for(db, args, Unit::SECONDS),
        "key seconds value", "Sets a key to a string with a TTL in seconds.";
    "psetex" 4 Writes + DenyOom + Fast Keys::FIRST => |db, args| set_for(db, args, Unit::MS),
        "key milliseconds value", "Sets a key to a string with a TTL in milliseconds.";
    "getset" 3 Writes + DenyOom Keys::FIRST => swap, "key value", "Replaces a string, and returns the old value.";
    "getdel" 2 Writes + Fast Keys::FIRST => take, "key", "Reads a string and deletes its key.";
    "delifeq" 3 Writes Keys::FIRST => conditions::delete_if_equal,
        "key value", "Deletes a key if it holds this string.";
    "delex" -2 Writes Keys::FIRST => conditions::delete,
        "key [IFEQ expected|IFNE unexpected|IFDEQ expected-digest|IFDNE unexpected-digest]",
        "Deletes a key, optionally only if its string or the string's digest passes a comparison.";
    "digest" 2 Reads Keys::FIRST => |db, mut args| Ok(conditions::digest(db, args.take()?)?.into()),
        "key", "Returns the XXH3 hash of a string, as 16 hexadecimal digits.";
    "getex" -2 Writes + Fast Keys::FIRST => get_and_expire,
        "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]",
        "Reads a string and changes its TTL.";
    "mget" -2 Reads + Fast Keys::ALL => get_all, "key [key ...]", "Reads several strings atomically.";
    "mset" -3 Writes + DenyOom + Fast Keys::Range(1, -1, 2) => set_all,
        "key value [key value ...]", "Sets several strings atomically.";
    "msetnx" -3 Writes + DenyOom Keys::Range(1, -1, 2) => set_all_new,
        "key value [key value ...]", "Sets several strings atomically, unless any of the keys exists.";
    "msetex" -4 Writes + DenyOom Keys::Found(counted_keys) => set_all_expiring,
        "numkeys key value [key value ...] [NX|XX] [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]",
        "Sets several strings atomically, with one TTL.";
    "append" 3 Writes + DenyOom Keys::FIRST => append, "key value", "Adds bytes to the end of a string.";
    "strlen" 2 Reads + Fast Keys::FIRST => length, "key", "Returns the size of a string in bytes.";
    "getrange" 4 Reads Keys::FIRST => get_range, "key start end", "Returns a byte range of a string.";
    "substr" 4 Reads Keys::FIRST => get_range, "key start end", "Returns a byte range of a string, like GETRANGE.";
    "setrange" 4 Writes + DenyOom Keys::FIRST => set_range,
        "key offset value", "Overwrites a part of a string; a gap before it is filled with zeros.";
    "incr" 2 Writes + DenyOom + Fast Keys::FIRST => |db, mut args| add(db, args.take()?, 1),
        "key", "Adds 1 to an integer.";
    "decr" 2 Writes + DenyOom + Fast Keys::FIRST => |db, mut args| add(db, args.take()?, -1),
        "key", "Subtracts 1 from an integer.";
    "incrby" 3 Writes + DenyOom + Fast Keys::FIRST => |db, mut args| add(db, args.take()?, args.integer()?),
        "key increment", "Adds an amount to an integer.";
    "decrby" 3 Writes + DenyOom + Fast Keys::FIRST => subtract, "key decrement", "Subtracts an amount from an integer.";
    "incrbyfloat" 3 Writes + DenyOom Keys::FIRST => add_float,
        "key increment", "Adds an amount to a floating-point number.";
    "lcs" -3 Reads Keys::TWO => common::subsequence,
        "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]",
        "Computes the longest common subsequence of two strings.";
}

/// The error for a sum that does not fit 64 bits.
pub(crate) const OVERFLOW: CommandError = error("ERR increment or decrement would overflow");

const UNITS: [(&str, Unit); 4] =
    [("EX", Unit::SECONDS), ("PX", Unit::MS), ("EXAT", Unit::AT_SECONDS), ("PXAT", Unit::AT_MS)];

/// The expiry option of SET or GETEX. An option may be repeated, but different ones cannot be combined.
#[derive(Clone, Copy)]
enum ExpiryOption<'a> {
    Unset,
    /// KEEPTTL for SET, or PERSIST for GETEX.
    Flagged,
    Timed(Unit, &'a Bytes),
}

impl<'a> ExpiryOption<'a> {
    /// Parses the next argument as an expiry option, and checks that it is compatible with this one.
    fn and_next(self, args: &mut Args<'a>, flag: &str) -> Result<Self> {
        if args.keyword(flag) {
            return if matches!(self, Self::Timed(..)) { Err(SYNTAX) } else { Ok(Self::Flagged) };
        }
        let (_, unit) = UNITS.into_iter().find(|(word, _)| args.keyword(word)).ok_or(SYNTAX)?;
        match self {
            Self::Flagged => Err(SYNTAX),
            Self::Timed(before, _) if before != unit => Err(SYNTAX),
            Self::Unset | Self::Timed(..) => Ok(Self::Timed(unit, args.take()?)),
        }
    }
}

/// Converts a time argument to an expiry time. Unlike EXPIRE, these commands require a positive value.
fn end_of(db: &Db, unit: Unit, time: &[u8], command: &str) -> Result<u64> {
    let time = integer(time).ok_or(NOT_INTEGER)?;
    let at = unit.to_unix_ms(time, db.now()).filter(|_| time > 0);
    at.map(i64::unsigned_abs).ok_or_else(|| invalid_time(command))
}

fn store(db: &mut Db, key: &Bytes, string: &Bytes, expiry: Expiry) -> Result<()> {
    db.set_string(key, string.clone(), expiry)?;
    db.notify('$', "set", key);
    if matches!(expiry, Expiry::At(_)) {
        db.notify('g', "expire", key);
    }
    Ok(())
}

/// The options of SET, or the fewer ones of MSETEX.
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    returns_old: bool,
    expiry: Expiry,
}

impl<'a> SetOptions<'a> {
    fn parse(db: &Db, mut args: Args<'a>) -> Result<Self> {
        let is_set = args.name() == "set";
        let mut condition = None;
        let mut returns_old = false;
        let mut expiry_option = ExpiryOption::Unset;
        while !args.is_empty() {
            if let Some(next) = Condition::parse(&mut args, is_set)? {
                if *condition.get_or_insert(next) != next {
                    return Err(SYNTAX);
                }
            } else if is_set && args.keyword("GET") {
                returns_old = true;
            } else {
                expiry_option = expiry_option.and_next(&mut args, "KEEPTTL")?;
            }
        }
        let expiry = match expiry_option {
            ExpiryOption::Unset => Expiry::Never,
            ExpiryOption::Flagged => Expiry::Keep,
            ExpiryOption::Timed(unit, time) => Expiry::At(end_of(db, unit, time, args.name())?),
        };
        Ok(Self { condition, returns_old, expiry })
    }

    fn allows(&self, db: &mut Db, key: &Bytes) -> Result<bool> {
        self.condition.map_or(Ok(true), |condition| condition.holds(db, key))
    }
}

fn set(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let string = args.take()?;
    let options = SetOptions::parse(db, args)?;
    let before = if options.returns_old { db.string(key)? } else { None };
    if !options.allows(db, key)? {
        return Ok(before.into());
    }
    store(db, key, string, options.expiry)?;
    Ok(if options.returns_old { before.into() } else { Reply::OK })
}

/// Returns the keys of MSETEX.
fn counted_keys(words: &[Bytes]) -> Vec<&Bytes> {
    let count = words.get(1).and_then(|count| usize::try_from(integer(count)?).ok());
    words.iter().skip(2).step_by(2).take(count.unwrap_or(0)).collect()
}

fn set_all_expiring(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let count = integer(args.take()?).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(error("ERR invalid numkeys value"))? as usize;
    let words = args.take_many(2 * count).map_err(|_| error("ERR wrong number of key-value pairs"))?;
    let (pairs, _) = words.as_chunks();
    let options = SetOptions::parse(db, args)?;
    for [key, _] in pairs {
        if !options.allows(db, key)? {
            return Ok(false.into());
        }
    }
    pairs.iter().try_for_each(|[key, string]| store(db, key, string, options.expiry))?;
    Ok(true.into())
}

fn set_for(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let key = args.take()?;
    let at = end_of(db, unit, args.take()?, args.name())?;
    store(db, key, args.take()?, Expiry::At(at))?;
    Ok(Reply::OK)
}

fn swap(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let before = db.string(key)?;
    store(db, key, args.take()?, Expiry::Never)?;
    Ok(before.into())
}

fn take(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let string = db.string(key)?;
    if db.delete(key)? {
        db.notify('g', "del", key);
    }
    Ok(string.into())
}

fn get_and_expire(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut expiry_option = ExpiryOption::Unset;
    while !args.is_empty() {
        expiry_option = expiry_option.and_next(&mut args, "PERSIST")?;
    }
    let Some(string) = db.string(key)? else { return Ok(Reply::Null) };
    match expiry_option {
        ExpiryOption::Unset => {}
        ExpiryOption::Flagged => drop(persist(db, key)?),
        ExpiryOption::Timed(unit, time) => expire_at(db, key, end_of(db, unit, time, args.name())?)?,
    }
    Ok(string.into())
}

fn get_all(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let get = |key| Ok(if db.kind(key)? == Some(Kind::String) { db.string(key)?.into() } else { Reply::Null });
    Ok(Reply::Array(args.rest().iter().map(get).collect::<Result<_>>()?))
}

fn set_all(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let pairs = args.pairs()?;
    pairs.iter().try_for_each(|[key, string]| store(db, key, string, Expiry::Never))?;
    Ok(Reply::OK)
}

fn set_all_new(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    for [key, _] in args.pairs()? {
        if db.kind(key)?.is_some() {
            return Ok(false.into());
        }
    }
    set_all(db, args).map(|_| true.into())
}

/// Stores a modified string, keeping its TTL.
fn change(db: &mut Db, key: &Bytes, string: Bytes, event: &str) -> Result<()> {
    db.set_string(key, string, Expiry::Keep)?;
    db.notify('$', event, key);
    Ok(())
}

fn append(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let more = args.take()?;
    let end = db.string_len(key)?.unwrap_or(0);
    let length = db.write_string(key, end, more.clone())?;
    db.notify('$', "append", key);
    Ok(length.into())
}

fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(db.string_len(args.take()?)?.unwrap_or(0).into())
}

/// Implements GETRANGE. Unlike for lists, an end before the start of the string is clamped to the first byte.
fn get_range(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let length = db.string_len(key)?.unwrap_or(0) as i64;
    let resolve = |index: i64| if index < 0 { (length + index).max(0) } else { index.min(length) };
    let start = resolve(first);
    let end = (resolve(last) + 1).min(length);
    let is_empty = start >= end || (last < first && first < 0);
    Ok(if is_empty { Bytes::new() } else { db.string_range(key, start as usize..end as usize)? }.into())
}

fn set_range(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let offset = usize::try_from(args.integer()?).map_err(|_| error("ERR offset is out of range"))?;
    let part = args.take()?;
    if part.is_empty() {
        return Ok(db.string_len(key)?.unwrap_or(0).into());
    }
    let length = db.write_string(key, offset, part.clone())?;
    db.notify('$', "setrange", key);
    Ok(length.into())
}

fn add(db: &mut Db, key: &Bytes, more: i64) -> Result<Reply> {
    let before = db.string(key)?.map_or(Some(0), |string| integer(&string)).ok_or(NOT_INTEGER)?;
    let sum = before.checked_add(more).ok_or(OVERFLOW)?;
    change(db, key, sum.to_string().into(), "incrby")?;
    Ok(sum.into())
}

fn subtract(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    add(db, args.take()?, args.integer()?.checked_neg().ok_or(error("ERR decrement would overflow"))?)
}

fn add_float(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let sum = decimal::sum(db.string(key)?.as_deref().unwrap_or(b"0"), args.take()?)?;
    change(db, key, sum.clone(), "incrbyfloat")?;
    Ok(sum.into())
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::limits::STRING_BYTES_MAX;
    use crate::memory::{Memory, job};
    use crate::round::{Context, JobBatch, evaluate};
    use crate::rows::Rows;

    #[test]
    fn conditional_writes_compare_values_and_apply_to_all_keys_or_none() {
        let memory = Memory::default();
        for (line, expected) in [
            ("SET a 1 IFEQ 0", Reply::Null),
            ("SET a 1 IFNE 0", Reply::OK),
            ("SET a 2 IFEQ 1 GET", "1".into()),
            ("SET a 3 IFEQ 2 NX", Reply::error("ERR syntax error")),
            ("DELIFEQ a 1", Reply::Integer(0)),
            ("MSETEX 2 b 1 a 1 NX", Reply::Integer(0)),
            ("MSETEX 2 b 1 a 1 XX", Reply::Integer(0)),
            ("DELIFEQ a 2", Reply::Integer(1)),
            ("MSETEX 2 b 1 a 1 NX EX 9", Reply::Integer(1)),
            ("MSETEX 1 a 5 KEEPTTL", Reply::Integer(1)),
            ("TTL a", Reply::Integer(9)),
        ] {
            assert_eq!(memory.run(line), expected, "{line}");
        }
    }

    #[test]
    fn replacing_a_key_does_not_read_it() {
        let rows: Rc<dyn Rows> = Rc::new(Memory::default());
        let jobs = vec![job(&["SET a 1", "SET b 1 EX 5", "SETEX c 5 1", "MSET d 1 e 1"])];
        let round = evaluate(&[JobBatch { jobs, ..JobBatch::default() }], &rows, &Context::default()).unwrap();
        assert_eq!((round.batch.conditions.len(), round.batch.edits.len()), (0, 5));
    }

    #[test]
    fn an_oversized_string_fails_the_other_writes_of_its_command() {
        let (memory, long) = (Memory::default(), "x".repeat(STRING_BYTES_MAX + 1));
        for line in [format!("MSET a 1 b {long}"), format!("SETRANGE a {} x", i64::MAX), format!("APPEND a {long}")] {
            assert!(matches!(memory.run(&line), Reply::Error(text) if text.contains("maximum allowed size")));
        }
        assert_eq!(memory.count(b""), 0);
    }
}
