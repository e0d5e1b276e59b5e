//! The Redis hash commands.
//!
//! Not here: the storage layout (`value::hash`).

mod expiring;
mod options;

use bytes::Bytes;
use kv_resp::Reply;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::commands;
use super::expiry::Unit;
use super::keys::{picking, scanning};
use super::strings::{OVERFLOW, decimal};
use crate::args::{Args, float, integer};
use crate::db::Db;
use crate::errors::{NOT_FLOAT, Result, error};
use crate::spec::Keys;
use crate::value::Kind;
use crate::value::hash::Hash;
use crate::value::tree::Entry;

commands! {
    "hset" -4 Writes + DenyOom Keys::FIRST => set,
        "key field value [field value ...]", "Sets hash fields, and returns how many were new.";
    "hmset" -4 Writes + DenyOom Keys::FIRST => |db, args| set(db, args).map(|_| Reply::OK),
        "key field value [field value ...]", "Sets hash fields, and returns OK.";
    "hsetnx" 4 Writes + DenyOom Keys::FIRST => set_new, "key field value", "Sets a hash field unless it exists.";
    "hget" 3 Reads Keys::FIRST => |db, mut args| Ok(get(db, args.take()?, args.take()?)?.into()),
        "key field", "Reads one hash field.";
    "hmget" -3 Reads Keys::FIRST => get_all, "key field [field ...]", "Reads several hash fields.";
    "hexists" 3 Reads Keys::FIRST => |db, mut args| Ok(get(db, args.take()?, args.take()?)?.is_some().into()),
        "key field", "Checks whether a hash has a field.";
    "hstrlen" 3 Reads Keys::FIRST => |db, mut args| Ok(get(db, args.take()?, args.take()?)?.map_or(0, |value| value.len()).into()),
        "key field",
        "Returns the size of a field's value in bytes.";
    "hdel" -3 Writes Keys::FIRST => remove, "key field [field ...]", "Removes fields from a hash.";
    "hlen" 2 Reads Keys::FIRST => length, "key", "Counts the fields of a hash.";
    "hgetall" 2 Reads Keys::FIRST => |db, args| Ok(Reply::Map(pairs(entries(db, args)?))),
        "key", "Returns every field of a hash with its value.";
    "hkeys" 2 Reads Keys::FIRST => |db, args| Ok(Reply::array(entries(db, args)?.into_iter().map(|(field, _)| field))),
        "key", "Lists the field names of a hash.";
    "hvals" 2 Reads Keys::FIRST => |db, args| Ok(Reply::array(entries(db, args)?.into_iter().map(|(_, value)| value))),
        "key", "Lists the values of a hash.";
    "hincrby" 4 Writes + DenyOom Keys::FIRST => add, "key field increment", "Adds an integer to a hash field.";
    "hincrbyfloat" 4 Writes + DenyOom Keys::FIRST => add_float,
        "key field increment", "Adds a floating-point number to a hash field.";
    "hrandfield" -2 Reads Keys::FIRST => pick,
        "key [count [WITHVALUES]]", "Returns random fields. A negative count allows duplicates.";
    "hscan" -3 Reads Keys::FIRST => scan,
        "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        "Returns a page of fields with their values, and the next cursor.";
    "hexpire" -6 Writes Keys::FIRST => |db, args| expiring::expire(db, args, Unit::SECONDS),
        "key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of hash fields in seconds.";
    "httl" -5 Reads Keys::FIRST => |db, args| expiring::read_expiry(db, args, Unit::SECONDS),
        "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of hash fields in seconds.";
    "hpexpire" -6 Writes Keys::FIRST => |db, args| expiring::expire(db, args, Unit::MS),
        "key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of hash fields in milliseconds.";
    "hpttl" -5 Reads Keys::FIRST => |db, args| expiring::read_expiry(db, args, Unit::MS),
        "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of hash fields in milliseconds.";
    "hexpireat" -6 Writes Keys::FIRST => |db, args| expiring::expire(db, args, Unit::AT_SECONDS),
        "key unix-time-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of hash fields, as Unix time in seconds.";
    "hexpiretime" -5 Reads Keys::FIRST => |db, args| expiring::read_expiry(db, args, Unit::AT_SECONDS),
        "key FIELDS numfields field [field ...]",
        "Returns the expiry time of hash fields, as Unix time in seconds.";
    "hpexpireat" -6 Writes Keys::FIRST => |db, args| expiring::expire(db, args, Unit::AT_MS),
        "key unix-time-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of hash fields, as Unix time in milliseconds.";
    "hpexpiretime" -5 Reads Keys::FIRST => |db, args| expiring::read_expiry(db, args, Unit::AT_MS),
        "key FIELDS numfields field [field ...]",
        "Returns the expiry time of hash fields, as Unix time in milliseconds.";
    "hpersist" -5 Writes Keys::FIRST => expiring::persist,
        "key FIELDS numfields field [field ...]", "Removes the TTL of hash fields.";
    "hgetex" -5 Writes Keys::FIRST => expiring::get_and_expire,
        "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST] FIELDS numfields field [field ...]",
        "Reads hash fields and changes their TTL.";
    "hsetex" -6 Writes + DenyOom Keys::FIRST => expiring::set_and_expire,
        "key [NX|XX] [FNX|FXX] [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL] FIELDS numfields field value [field value ...]",
        "Sets hash fields and their TTL.";
    "hgetdel" -5 Writes Keys::FIRST => get_and_remove,
        "key FIELDS numfields field [field ...]", "Removes fields from a hash, and returns their values.";
}

pub(super) fn get(db: &mut Db, key: &Bytes, field: &[u8]) -> Result<Option<Bytes>> {
    db.hash(key)?.map_or(Ok(None), |mut hash| hash.get(field))
}

/// Sets a field without changing its TTL.
fn put(db: &mut Db, key: &Bytes, field: &Bytes, value: Bytes, event: &str) -> Result<()> {
    db.edit_hash(key, |hash| hash.put(field, value))?;
    db.notify('h', event, key);
    Ok(())
}

fn set(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let pairs = args.pairs()?;
    let mut added = 0_u64;
    db.edit_hash(key, |hash| {
        for [field, value] in pairs {
            added += u64::from(hash.put(field, value.clone())?);
            hash.take_deadline(field)?;
        }
        Ok(())
    })?;
    db.notify('h', "hset", key);
    Ok(added.into())
}

fn set_new(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let field = args.take()?;
    let is_new = get(db, key, field)?.is_none();
    if is_new {
        put(db, key, field, args.take()?.clone(), "hset")?;
    }
    Ok(is_new.into())
}

fn get_all(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let reply = Reply::array(args.rest().iter().map(|field| get(db, key, field)).collect::<Result<Vec<_>>>()?);
    // Bound the reply, because a field with a long value may be requested many times.
    db.hold(reply.bytes()).map(|()| reply)
}

/// Removes fields, and returns their values.
fn take(db: &mut Db, key: &Bytes, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
    let values: Vec<_> = db.edit_hash(key, |hash| fields.iter().map(|field| hash.remove(field)).collect())?;
    if values.iter().any(Option::is_some) {
        db.notify('h', "hdel", key);
    }
    Ok(values)
}

fn remove(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(take(db, args.take()?, args.rest())?.iter().flatten().count().into())
}

fn get_and_remove(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    db.hash(key)?;
    Ok(Reply::array(take(db, key, options::only_fields(args)?)?))
}

fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(db.hash(args.take()?)?.map_or(Ok(0), |mut hash| hash.count())?.into())
}

fn entries(db: &mut Db, mut args: Args<'_>) -> Result<Vec<Entry>> {
    db.hash(args.take()?)?.map_or(Ok(Vec::new()), |mut hash| hash.all())
}

fn pairs(entries: Vec<Entry>) -> Vec<(Reply, Reply)> {
    entries.into_iter().map(|(field, value)| (field.into(), value.into())).collect()
}

fn add(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let field = args.take()?;
    let more = args.integer()?;
    let before = get(db, key, field)?.map_or(Some(0), |value| integer(&value));
    let sum = before.ok_or(error("ERR hash value is not an integer"))?.checked_add(more).ok_or(OVERFLOW)?;
    put(db, key, field, sum.to_string().into(), "hincrby")?;
    Ok(sum.into())
}

fn add_float(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let field = args.take()?;
    let more = args.take()?;
    if float(more).ok_or(NOT_FLOAT)?.is_infinite() {
        return Err(error("ERR value is NaN or Infinity"));
    }
    let before = get(db, key, field)?.unwrap_or("0".into());
    float(&before).ok_or(error("ERR hash value is not a float"))?;
    let sum = decimal::sum(&before, more)?;
    put(db, key, field, sum.clone(), "hincrbyfloat")?;
    Ok(sum.into())
}

fn pick(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    if args.is_empty() {
        return Ok(sample(db, key, -1)?.pop().map(|(field, _)| field).into());
    }
    let count = picking::signed(&mut args)?;
    let with_values = args.keyword("WITHVALUES");
    args.end()?;
    if with_values && count.abs() > i64::MAX / 2 {
        return Err(error("ERR value is out of range"));
    }
    let picked = sample(db, key, count)?;
    Ok(if with_values { Reply::Pairs(pairs(picked)) } else { Reply::array(picked.into_iter().map(|(field, _)| field)) })
}

/// Samples like [`picking::pick`], which goes by position and so cannot skip expired fields that are still stored.
fn sample(db: &mut Db, key: &Bytes, count: i64) -> Result<Vec<Entry>> {
    let Some(mut hash) = db.hash(key)?.filter(Hash::has_expired) else {
        return picking::pick(db, key, Kind::Hash, count);
    };
    let mut live = hash.all()?;
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 {
        live.shuffle(&mut rand::rng());
        live.truncate(wanted);
        return Ok(live);
    }
    db.hold(wanted.saturating_mul(size_of::<Entry>()))?;
    let picked: Vec<_> = (0..wanted).filter_map(|_| live.choose(&mut rand::rng()).cloned()).collect();
    db.hold(picked.iter().map(|(field, value)| field.len() + value.len()).sum())?;
    Ok(picked)
}

fn scan(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let cursor = scanning::cursor(args.take()?)?;
    let Some(mut hash) = db.hash(key)? else { return Ok(scanning::reply(0, Vec::<Bytes>::new())) };
    let options = scanning::Options::parse(args, false)?;
    let (next, found) = hash.scan(cursor, options.count)?;
    let found = options.pattern.select_entries(db, key, found)?.into_iter();
    Ok(if options.omits_values {
        scanning::reply(next, found.map(|(field, _)| field))
    } else {
        scanning::reply(next, found.flat_map(<[Bytes; 2]>::from))
    })
}

#[cfg(test)]
mod tests;
