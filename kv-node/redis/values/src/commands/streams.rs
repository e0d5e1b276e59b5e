//! The Redis stream commands, including consumer groups.
//!
//! Not here: the storage layout (`stream`, `group`).

pub(super) mod serialized;
mod info;
mod pending;
mod read;
mod idle;
mod groups;
mod entries;
mod references;
mod group;
mod stream;
mod id;

use kv_resp::Reply;

pub use self::read::BlockingClaim;
use super::commands;
use crate::spec::Keys;

/// The key position for commands that have a subcommand.
const SECOND: Keys = Keys::Range(2, 2, 1);

commands! {
    "xadd" -5 Writes + DenyOom Keys::FIRST => entries::add,
        "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [<MAXLEN|MINID> [=|~] threshold [LIMIT count]] <*|id> field value [field value ...]",
        "Appends an entry to a stream.";
    "xlen" 2 Reads + Fast Keys::FIRST => entries::length, "key", "Counts the entries of a stream.";
    "xrange" -4 Reads Keys::FIRST => entries::range,
        "key start end [COUNT count]", "Returns the entries in an ID range.";
    "xrevrange" -4 Reads Keys::FIRST => entries::range,
        "key end start [COUNT count]", "Returns the entries in an ID range, newest first.";
    "xdel" -3 Writes Keys::FIRST => entries::delete, "key id [id ...]", "Deletes entries of a stream.";
    "xdelex" -5 Writes Keys::FIRST => references::delete,
        "key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Deletes entries of a stream, optionally only those that all consumer groups have acknowledged.";
    "xackdel" -6 Writes Keys::FIRST => references::delete,
        "key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]", "Acknowledges entries and deletes them.";
    "xtrim" -4 Writes Keys::FIRST => entries::trim,
        "key <MAXLEN|MINID> [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]",
        "Deletes the oldest entries of a stream.";
    "xsetid" -3 Writes + DenyOom Keys::FIRST => entries::set_id,
        "key last-id [ENTRIESADDED count] [MAXDELETEDID id]",
        "Sets the stream's last ID, which new entries must exceed.";
    "xread" -4 BlocksToRead Keys::Found(read::keys) => read::read,
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
        "Returns the entries after the given IDs, optionally blocking until there are any.";
    "xreadgroup" -7 BlocksToWrite + DenyOom Keys::Found(read::keys) => read::read,
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key [key ...] id [id ...]",
        "Delivers new entries, and optionally idle ones, to a member of a consumer group, or redelivers its pending entries.";
    "xgroup|create" -5 Writes + DenyOom SECOND => groups::create,
        "key group <id|$> [MKSTREAM] [ENTRIESREAD count]", "Creates a consumer group that starts reading after an ID.";
    "xgroup|setid" -5 Writes SECOND => groups::set_id,
        "key group <id|$> [ENTRIESREAD count]", "Changes the ID after which a consumer group reads.";
    "xgroup|destroy" 4 Writes SECOND => groups::destroy,
        "key group", "Deletes a consumer group and its list of pending entries.";
    "xgroup|createconsumer" 5 Writes + DenyOom SECOND => groups::create_consumer,
        "key group consumer", "Adds a consumer to a group.";
    "xgroup|delconsumer" 5 Writes SECOND => groups::delete_consumer,
        "key group consumer", "Deletes a consumer and its list of pending entries.";
    "xgroup|help" 2 None Keys::None => |_, _| Ok(help(COMMANDS, "xgroup|")), "", "Lists the subcommands of XGROUP.";
    "xack" -4 Writes Keys::FIRST => pending::acknowledge,
        "key group id [id ...]", "Acknowledges entries, so that they are no longer pending in the consumer group.";
    "xpending" -3 Reads Keys::FIRST => pending::list,
        "key group [[IDLE milliseconds] start end count [consumer]]",
        "Lists the entries that were delivered but not acknowledged.";
    "xclaim" -6 Writes + DenyOom Keys::FIRST => pending::claim,
        "key group consumer min-idle-time id [id ...] [IDLE milliseconds] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]",
        "Reassigns pending entries to a consumer.";
    "xautoclaim" -6 Writes + DenyOom Keys::FIRST => pending::claim_idle,
        "key group consumer min-idle-time start [COUNT count] [JUSTID]",
        "Finds idle pending entries and reassigns them to a consumer.";
    "xinfo|stream" -3 Reads SECOND => info::stream, "key [FULL [COUNT count]]", "Describes a stream.";
    "xinfo|groups" 3 Reads SECOND => info::groups, "key", "Describes the consumer groups of a stream.";
    "xinfo|consumers" 4 Reads SECOND => info::consumers, "key group", "Describes the consumers of a group.";
    "xinfo|help" 2 None Keys::None => |_, _| Ok(help(COMMANDS, "xinfo|")), "", "Lists the subcommands of XINFO.";
}

/// Builds a HELP reply: the syntax and summary of each command whose name starts with `container`.
pub(super) fn help(commands: &[super::Command], container: &str) -> Reply {
    let lines = commands.iter().filter(|(spec, _)| spec.name.starts_with(container)).flat_map(|(spec, _)| {
        let usage = format!("{} {}", spec.name.replace('|', " ").to_uppercase(), spec.syntax);
        [usage.trim_end().to_owned(), format!("    {}", spec.summary)]
    });
    Reply::array(lines.map(|line| Reply::Status(line.into())))
}

#[cfg(test)]
mod tests;
