//! The Redis hash commands. A hash is stored as a table of fields and values (`value::table`).

use bytes::Bytes;
use kv_resp::Reply;

use super::commands;
use super::keys::{picking, scanning};
use super::strings::{OVERFLOW, decimal};
use crate::args::{Args, float, integer};
use crate::db::Db;
use crate::errors::{NOT_FLOAT, Result, error};
use crate::spec::Keys;
use crate::value::Kind;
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
        "key cursor [MATCH pattern] [COUNT count]", "Returns a page of fields with their values, and the next cursor.";
}

fn get(db: &mut Db, key: &Bytes, field: &Bytes) -> Result<Option<Bytes>> {
    db.collection(key, Kind::Hash)?.map_or(Ok(None), |hash| hash.table().get(field))
}

fn put(db: &mut Db, key: &Bytes, (field, value): (&Bytes, Bytes), event: &str) -> Result<()> {
    db.collection_or_new(key, Kind::Hash)?.table().put(field, value)?;
    db.notify('h', event, key);
    Ok(())
}

fn set(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let pairs = args.pairs()?;
    let mut table = db.collection_or_new(key, Kind::Hash)?.table();
    let added = pairs.iter().map(|[field, value]| Ok(u64::from(table.put(field, value.clone())?.is_none())));
    let added = added.sum::<Result<u64>>()?;
    db.notify('h', "hset", key);
    Ok(added.into())
}

fn set_new(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let field = args.take()?;
    let is_new = get(db, key, field)?.is_none();
    if is_new {
        put(db, key, (field, args.take()?.clone()), "hset")?;
    }
    Ok(is_new.into())
}

fn get_all(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let reply = Reply::array(args.rest().iter().map(|field| get(db, key, field)).collect::<Result<Vec<_>>>()?);
    // Bound the reply, because a field with a long value may be requested many times.
    db.hold(reply.bytes()).map(|()| reply)
}

fn remove(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let Some(hash) = db.collection(key, Kind::Hash)? else { return Ok(Reply::Integer(0)) };
    let removed = args.rest().iter().map(|field| Ok(u64::from(hash.table().remove(field)?.is_some())));
    let removed = removed.sum::<Result<u64>>()?;
    if removed > 0 {
        db.notify('h', "hdel", key);
    }
    Ok(removed.into())
}

fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(db.collection(args.take()?, Kind::Hash)?.map_or(0, |hash| hash.main.len()).into())
}

fn entries(db: &mut Db, mut args: Args<'_>) -> Result<Vec<Entry>> {
    db.collection(args.take()?, Kind::Hash)?.map_or(Ok(Vec::new()), |hash| hash.table().all())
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
    put(db, key, (field, sum.to_string().into()), "hincrby")?;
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
    put(db, key, (field, sum.clone()), "hincrbyfloat")?;
    Ok(sum.into())
}

fn pick(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    if args.is_empty() {
        return Ok(picking::pick(db, key, Kind::Hash, -1)?.pop().map(|(field, _)| field).into());
    }
    let count = picking::signed(&mut args)?;
    let with_values = args.keyword("WITHVALUES");
    args.end()?;
    if with_values && count.abs() > i64::MAX / 2 {
        return Err(error("ERR value is out of range"));
    }
    let picked = picking::pick(db, key, Kind::Hash, count)?;
    Ok(if with_values { Reply::Pairs(pairs(picked)) } else { Reply::array(picked.into_iter().map(|(field, _)| field)) })
}

fn scan(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let (next, found) =
        scanning::elements(db, args, Kind::Hash, |hash, cursor, count| hash.table().scan(cursor, count))?;
    Ok(scanning::reply(next, found.into_iter().flat_map(<[Bytes; 2]>::from)))
}
