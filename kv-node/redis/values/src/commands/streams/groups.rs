//! XGROUP, which creates and deletes a stream's consumer groups and consumers.

use bytes::Bytes;
use kv_resp::Reply;

use super::entries::counted;
use super::group::{Activity, Group, no_group, now};
use super::id::Id;
use super::stream::Stream;
use crate::args::Args;
use crate::db::Db;
use crate::errors::{CommandError, Result, error};

const NO_STREAM: CommandError = error(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);

/// Returns the error for arguments that a subcommand does not accept.
pub(super) fn misused(args: &Args<'_>) -> CommandError {
    let name = args.name().to_uppercase();
    let (container, sub) = name.split_once('|').unwrap_or_default();
    format!("ERR unknown subcommand or wrong number of arguments for '{sub}'. Try {container} HELP.").into()
}

/// Parses the options MKSTREAM and ENTRIESREAD.
fn options(mut args: Args<'_>) -> Result<(bool, Option<i64>)> {
    let mut makes = false;
    let mut read = -1;
    while !args.is_empty() {
        if args.name() == "xgroup|create" && args.keyword("MKSTREAM") {
            makes = true;
        } else if args.rest().len() > 1 && args.keyword("ENTRIESREAD") {
            read = args.integer()?;
            if read < -1 {
                return Err(error("ERR value for ENTRIESREAD must be positive or -1"));
            }
        } else {
            return Err(misused(&args));
        }
    }
    Ok((makes, (read >= 0).then_some(read)))
}

fn open<'a>(db: &'a mut Db, key: &Bytes, name: &Bytes) -> Result<(Stream<'a>, Group)> {
    let mut stream = Stream::open(db, key)?.ok_or(NO_STREAM)?;
    let group = stream.group(name)?.ok_or_else(|| no_group(key, name))?;
    Ok((stream, group))
}

pub(super) fn create(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let name = args.take()?;
    let id = args.take()?;
    let (makes, read) = options(args)?;
    let mut stream = if makes { Stream::open_or_new(db, key)? } else { Stream::open(db, key)?.ok_or(NO_STREAM)? };
    if args.rest().len() > 3 {
        return Err(misused(&args));
    }
    let last = if id == "$" { stream.last } else { Id::parse(id)? };
    if stream.group(name)?.is_some() {
        return Err(error("BUSYGROUP Consumer Group name already exists"));
    }
    stream.put_group(&Group { name: name.clone(), last, read })?;
    stream.save();
    db.notify('t', "xgroup-create", key);
    Ok(Reply::OK)
}

pub(super) fn set_id(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let name = args.take()?;
    let id = args.take()?;
    let (_, read) = options(args)?;
    let (mut stream, group) = open(db, key, name)?;
    if args.rest().len() > 2 {
        return Err(misused(&args));
    }
    let last = if id == "$" { stream.last } else { Id::bound(id, 0)? };
    stream.put_group(&Group { last, read, ..group })?;
    db.notify('t', "xgroup-setid", key);
    Ok(Reply::OK)
}

pub(super) fn destroy(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let was_there = Stream::open(db, key)?.ok_or(NO_STREAM)?.remove_group(args.take()?)?;
    Ok(counted(db, was_there.into(), "xgroup-destroy", key))
}

pub(super) fn create_consumer(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let now = now(db);
    let (mut stream, group) = open(db, key, args.take()?)?;
    let is_new = stream.touch_consumer(&group, args.take()?, now, Activity::None)?;
    Ok(counted(db, is_new.into(), "xgroup-createconsumer", key))
}

pub(super) fn delete_consumer(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let (mut stream, group) = open(db, key, args.take()?)?;
    let Some(pending) = stream.remove_consumer(&group, args.take()?)? else { return Ok(Reply::Integer(0)) };
    db.notify('t', "xgroup-delconsumer", key);
    Ok(pending.into())
}
