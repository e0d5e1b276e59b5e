//! What touches no key and may stand in a transaction or a script, and what is about all keys.

use kv_proto::pb::redis::v1::Publication;
use kv_proto::slot::SLOTS;
use kv_resp::Reply;

use super::commands;
use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::fault::{Fault, Result};
use crate::spec::Keys;

commands! {
    "ping" -1 None Keys::None => ping, "[message]", "Answers PONG, or the message.";
    "echo" 2 None Keys::None => |_, mut args| Ok(args.take()?.clone().into()), "message", "Answers the message.";
    "time" 1 None Keys::None => time, "", "Tells the seconds since 1970, and the microseconds beyond them.";
    "publish" 3 None Keys::None => publish, "channel message", "Sends a message to those who listen on a channel.";
    "spublish" 3 None Keys::None => publish, "channel message", "Sends a message to those who listen on a shard channel.";
    "watch" -2 Reads Keys::ALL => watch, "key [key ...]", "Has the next transaction run only if these keys stay as they are.";
    "dbsize" 1 Scans Keys::None => count, "", "Counts the keys of the database; an estimate above 100,000.";
    "flushdb" -1 Writes Keys::None => flush, "[ASYNC|SYNC]", "Deletes all keys of the database.";
}

/// So many keys are counted; the slots that they fill tell how many there are in all.
const COUNTED_MAX: usize = 100_000;

fn ping(_: &mut Db, args: Args<'_>) -> Result<Reply> {
    match args.rest() {
        [] => Ok(Reply::Status("PONG".into())),
        [message] => Ok(message.clone().into()),
        _ => Err(wrong_number("ping")),
    }
}

fn time(db: &mut Db, _: Args<'_>) -> Result<Reply> {
    Ok(Reply::array([db.now() / 1000, db.now() % 1000 * 1000].map(|part| part.to_string())))
}

/// Nobody has got it yet when this answers.
fn publish(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let (channel, payload) = (args.take()?.clone(), args.take()?.clone());
    db.publish(Publication { channel, payload, is_sharded: args.name() == "spublish" })?;
    Ok(Reply::Integer(0))
}

/// The version of each key, as eight bytes, which its connection keeps for the transaction.
fn watch(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let version = |key| Ok(Reply::Bulk(db.version(key)?.ok_or(Fault::Defer)?.to_be_bytes().to_vec().into()));
    args.rest().iter().map(version).collect::<Result<_>>().map(Reply::Array)
}

fn count(db: &mut Db, _: Args<'_>) -> Result<Reply> {
    let (next, keys) = db.scan(0, b"", COUNTED_MAX)?;
    Ok((keys.len() * usize::from(SLOTS) / usize::from(if next == 0 { SLOTS } else { next })).into())
}

/// At one moment, so only of a small database: a connection deletes a large one page by page.
fn flush(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end()?;
    db.permit_all()?;
    for key in db.scan(0, b"", kv_proto::limits::BATCH_OPERATIONS_MAX + 1)?.1 {
        db.delete(&key)?;
    }
    Ok(Reply::OK)
}
