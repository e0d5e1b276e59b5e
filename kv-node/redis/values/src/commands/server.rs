//! Server commands that can be part of a job: keyless ones such as PING and PUBLISH, database-wide ones such as DBSIZE,
//! and the read behind WATCH.

use kv_proto::pb::redis::v1::Publication;
use kv_resp::Reply;

use super::commands;
use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::errors::{CommandError, Result};
use crate::spec::Keys;

commands! {
    "ping" -1 None Keys::None => ping, "[message]", "Returns PONG, or the message.";
    "echo" 2 None Keys::None => |_, mut args| Ok(args.take()?.clone().into()), "message", "Returns the message.";
    "time" 1 None Keys::None => time, "", "Returns the current Unix time as seconds and microseconds.";
    "publish" 3 None Keys::None => publish, "channel message", "Sends a message to the subscribers of a channel.";
    "spublish" 3 None Keys::None => publish,
        "channel message", "Sends a message to the subscribers of a shard channel.";
    "watch" -2 Reads Keys::ALL => watch,
        "key [key ...]", "Makes the next EXEC fail if any of these keys changes first.";
    "dbsize" 1 Scans Keys::None => |db, _| Ok(db.count_keys()?.into()),
        "", "Counts the keys of the database. Above a million keys the result is an estimate.";
    "flushdb" -1 Writes Keys::None => flush, "[ASYNC|SYNC]", "Deletes all keys of the database.";
}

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

/// Queues a message. The reply is 0, because delivery happens only after the commit.
fn publish(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let channel = args.take()?.clone();
    let payload = args.take()?.clone();
    db.publish(Publication { channel, payload, is_sharded: args.name() == "spublish", keyspace_id: 0 })?;
    Ok(Reply::Integer(0))
}

/// Returns each key's version as eight bytes, which the connection keeps until EXEC.
fn watch(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let version =
        |version: Option<u64>| Ok(Reply::Bulk(version.ok_or(CommandError::Defer)?.to_be_bytes().to_vec().into()));
    db.versions(args.rest().iter())?.into_iter().map(version).collect::<Result<_>>().map(Reply::Array)
}

/// Deletes all keys atomically, within the limits of one job. Outside a job, the frontend flushes in chunks.
fn flush(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end()?;
    db.delete_all().map(|()| Reply::OK)
}
