//! The Redis commands that apply to keys of any type, such as DEL, RENAME, COPY and SCAN.
//!
//! Not here: TTL commands (`expiry`).

mod object;
pub(crate) mod picking;
pub(crate) mod scanning;

use bytes::Bytes;
use kv_resp::Reply;

use self::scanning::{Options, Pattern};
use super::commands;
use crate::args::Args;
use crate::db::Db;
use crate::errors::{CommandError, NO_KEY, Result, SYNTAX, error};
use crate::spec::Keys;
use crate::value::Kind;

commands! {
    "del" -2 Writes + Fast Keys::ALL => delete, "key [key ...]", "Deletes keys.";
    "unlink" -2 Writes + Fast Keys::ALL => delete,
        "key [key ...]", "Deletes keys, like DEL. Both free large values in the background.";
    "exists" -2 Reads + Fast Keys::ALL => count, "key [key ...]", "Counts how many of the given keys exist.";
    "touch" -2 Reads Keys::ALL => count, "key [key ...]", "Counts how many of the given keys exist, like EXISTS.";
    "type" 2 Reads + Fast Keys::FIRST => kind, "key", "Returns the data type of a key.";
    "rename" 3 Writes Keys::TWO => |db, args| rename(db, args, true).map(|_| Reply::OK),
        "key newkey", "Renames a key, replacing any key with the new name.";
    "renamenx" 3 Writes Keys::TWO => |db, args| rename(db, args, false).map(Reply::from),
        "key newkey", "Renames a key unless the new name is taken.";
    "copy" -3 Writes + DenyOom Keys::TWO => copy,
        "source destination [DB destination-db] [REPLACE]", "Copies a key within its database.";
    "move" 3 Writes Keys::FIRST => |_, _| Err(OTHER_DATABASE),
        "key db", "Not supported: a transaction cannot span databases.";
    "swapdb" 3 Writes Keys::None => |_, _| Err(OTHER_DATABASE),
        "index1 index2", "Not supported: a transaction cannot span databases.";
    "keys" 2 Scans Keys::None => all, "pattern", "Lists every key that matches a glob pattern.";
    "scan" -2 Scans Keys::None => scan,
        "cursor [MATCH pattern] [COUNT count] [TYPE type]", "Returns a page of keys, and the next cursor.";
    "randomkey" 1 Scans Keys::None => |db, _| Ok(db.random_key()?.into()), "", "Picks a key at random.";
    "object|encoding" 3 Reads Keys::Range(2, 2, 1) => object::encoding,
        "key", "Returns the encoding that Redis would use for a value of this size.";
    "object|refcount" 3 Reads Keys::Range(2, 2, 1) => |db, mut args| Ok(db.kind(args.take()?)?.map(|_| 1_i64).into()),
        "key", "Returns 1 for an existing key: values are never shared.";
    "object|idletime" 3 Reads Keys::Range(2, 2, 1) => |db, mut args| Ok(db.kind(args.take()?)?.map(|_| 0_i64).into()),
        "key", "Returns 0 for an existing key: access times are not recorded.";
    "object|freq" 3 Reads Keys::Range(2, 2, 1) => object::frequency,
        "key", "Fails for an existing key: access frequency is not tracked.";
    "object|fieldttl" 3 Reads Keys::Range(2, 2, 1) => object::field_ttl,
        "key", "Returns the milliseconds until the first field of a hash expires, or null. Not a command of Redis.";
    "object|help" 2 None Keys::None => help, "", "Lists the subcommands of OBJECT.";
    "memory|usage" -3 Reads Keys::Range(2, 2, 1) => object::usage,
        "key [SAMPLES count]", "Estimates the size of a key and its value in bytes.";
}

const OTHER_DATABASE: CommandError =
    error("ERR a transaction cannot span databases: read the key from one database and write it to the other");

/// The page limit of SCAN with TYPE. It reads every key's head row, and all must fit one round's memory even if they
/// are strings of the maximum size.
const TYPED_KEYS_MAX: usize = 200;

fn delete(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let mut count = 0_u64;
    for key in args.rest() {
        if db.delete(key)? {
            db.notify('g', "del", key);
            count += 1;
        }
    }
    Ok(count.into())
}

fn count(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    args.rest().iter().map(|key| Ok(u64::from(db.kind(key)?.is_some()))).sum::<Result<u64>>().map(Reply::from)
}

fn kind(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(Reply::Status(db.kind(args.take()?)?.map_or("none", Kind::name).into()))
}

/// Renames a key, and returns whether it did.
fn rename(db: &mut Db, mut args: Args<'_>, replaces: bool) -> Result<bool> {
    let from = args.take()?;
    let to = args.take()?;
    db.kind(from)?.ok_or(NO_KEY)?;
    if from == to || (!replaces && db.kind(to)?.is_some()) {
        return Ok(false);
    }
    db.rename(from, to)?;
    db.notify('g', "rename_from", from);
    db.notify('g', "rename_to", to);
    Ok(true)
}

fn copy(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let from = args.take()?;
    let to = args.take()?;
    let mut replaces = false;
    while !args.is_empty() {
        if args.keyword("REPLACE") {
            replaces = true;
        } else if !args.keyword("DB") {
            return Err(SYNTAX);
        } else if u32::try_from(args.integer()?).map_err(|_| error("ERR DB index is out of range"))? != db.database() {
            return Err(OTHER_DATABASE);
        }
    }
    if from == to {
        return Err(error("ERR source and destination objects are the same"));
    }
    if db.kind(from)?.is_none() || (!replaces && db.kind(to)?.is_some()) {
        return Ok(false.into());
    }
    db.copy(from, to)?;
    db.notify('g', "copy_to", to);
    Ok(true.into())
}

fn all(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let pattern = Pattern::new(args.take()?)?;
    let before = db.examined_keys();
    let (_, found) = db.scan_matching(0, &pattern.prefix(), usize::MAX, pattern.matcher())?;
    db.report_scan(pattern.cost(db.examined_keys() - before, found.len()));
    Ok(Reply::array(found))
}

fn scan(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let cursor = scanning::cursor(args.take()?)?;
    let Options { pattern, count, kind, .. } = Options::parse(args, true)?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let before = db.examined_keys();
    let count = kind.map_or(count, |_| count.min(TYPED_KEYS_MAX));
    let (next, keys) = db.scan_matching(cursor, &pattern.prefix(), count, pattern.matcher())?;
    let mut found = Vec::new();
    for key in keys {
        if kind.map_or(Ok(true), |wanted| is_of(db, &key, wanted))? {
            found.push(key);
        }
    }
    db.report_scan(pattern.cost(db.examined_keys() - before, found.len()));
    Ok(scanning::reply(next, found))
}

fn is_of(db: &mut Db, key: &Bytes, wanted: &[u8]) -> Result<bool> {
    Ok(db.kind(key)?.is_some_and(|kind| wanted.eq_ignore_ascii_case(kind.name().as_bytes())))
}

fn help(_: &mut Db, _: Args<'_>) -> Result<Reply> {
    let known = COMMANDS.iter().filter_map(|(spec, _)| Some((spec.name.strip_prefix("object|")?, spec)));
    let lines = known.flat_map(|(name, spec)| {
        [format!("{} {}", name.to_uppercase(), spec.syntax).trim_end().to_owned(), format!("    {}", spec.summary)]
    });
    let lines = ["OBJECT takes these subcommands:".to_owned()].into_iter().chain(lines);
    Ok(Reply::array(lines.map(|line| Reply::Status(line.into()))))
}

#[cfg(test)]
mod tests;
