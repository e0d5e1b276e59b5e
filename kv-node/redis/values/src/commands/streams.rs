//! Streams: entries by id, and groups of consumers that share them out.
//!
//! Not here: how they lie in the trees (stream, group).

mod info;
mod pending;
mod read;
mod groups;
mod entries;
mod group;
mod stream;
mod id;

use kv_resp::Reply;

use super::commands;
use crate::spec::Keys;

/// After a subcommand.
const SECOND: Keys = Keys::Range(2, 2, 1);

commands! {
    "xadd" -5 Writes + DenyOom Keys::FIRST => entries::add,
        "key [NOMKSTREAM] [<MAXLEN|MINID> [=|~] threshold [LIMIT count]] <*|id> field value [field value ...]",
        "Appends an entry to a stream.";
    "xlen" 2 Reads Keys::FIRST => entries::length, "key", "Counts the entries of a stream.";
    "xrange" -4 Reads Keys::FIRST => entries::range, "key start end [COUNT count]", "Tells the entries between two ids.";
    "xrevrange" -4 Reads Keys::FIRST => entries::range, "key end start [COUNT count]",
        "Tells the entries between two ids, the newest first.";
    "xdel" -3 Writes Keys::FIRST => entries::delete, "key id [id ...]", "Deletes entries of a stream.";
    "xtrim" -4 Writes Keys::FIRST => entries::trim, "key <MAXLEN|MINID> [=|~] threshold [LIMIT count]",
        "Deletes the oldest entries of a stream.";
    "xsetid" -3 Writes + DenyOom Keys::FIRST => entries::set_id, "key last-id [ENTRIESADDED count] [MAXDELETEDID id]",
        "Sets the id that new entries must exceed.";
    "xread" -4 BlocksToRead Keys::Found(read::keys) => read::read,
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
        "Tells the entries after these ids, or waits for some.";
    "xreadgroup" -7 BlocksToWrite + DenyOom Keys::Found(read::keys) => read::read,
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]",
        "Gives a consumer entries that its group has not read, or again those that it has not acknowledged.";
    "xgroup|create" -5 Writes + DenyOom SECOND => groups::create, "key group <id|$> [MKSTREAM] [ENTRIESREAD count]",
        "Makes a group that reads on after an id.";
    "xgroup|setid" -5 Writes + DenyOom SECOND => groups::set_id, "key group <id|$> [ENTRIESREAD count]",
        "Has a group read on after another id.";
    "xgroup|destroy" 4 Writes SECOND => groups::destroy, "key group", "Deletes a group with all that is pending in it.";
    "xgroup|createconsumer" 5 Writes + DenyOom SECOND => groups::create_consumer, "key group consumer",
        "Adds a consumer to a group.";
    "xgroup|delconsumer" 5 Writes SECOND => groups::delete_consumer, "key group consumer",
        "Deletes a consumer with all that is pending for it.";
    "xgroup|help" 2 None Keys::None => |_, _| Ok(help(COMMANDS, "xgroup|")), "", "Lists the subcommands.";
    "xack" -4 Writes Keys::FIRST => pending::acknowledge, "key group id [id ...]",
        "Notes that a group is done with entries.";
    "xpending" -3 Reads Keys::FIRST => pending::list, "key group [[IDLE milliseconds] start end count [consumer]]",
        "Tells what was delivered and not acknowledged.";
    "xclaim" -6 Writes + DenyOom Keys::FIRST => pending::claim,
        "key group consumer min-idle-time id [id ...] [IDLE milliseconds] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]",
        "Gives pending entries to another consumer.";
    "xautoclaim" -6 Writes + DenyOom Keys::FIRST => pending::claim_idle,
        "key group consumer min-idle-time start [COUNT count] [JUSTID]",
        "Finds entries that have been pending for long, and gives them to another consumer.";
    "xinfo|stream" -3 Reads SECOND => info::stream, "key [FULL [COUNT count]]", "Describes a stream.";
    "xinfo|groups" 3 Reads SECOND => info::groups, "key", "Describes the groups of a stream.";
    "xinfo|consumers" 4 Reads SECOND => info::consumers, "key group", "Describes the consumers of a group.";
    "xinfo|help" 2 None Keys::None => |_, _| Ok(help(COMMANDS, "xinfo|")), "", "Lists the subcommands.";
}

/// Two lines for each of these commands whose name begins so.
pub(super) fn help(commands: &[super::Command], container: &str) -> Reply {
    let lines = commands.iter().filter(|(spec, _)| spec.name.starts_with(container)).flat_map(|(spec, _)| {
        let usage = format!("{} {}", spec.name.replace('|', " ").to_uppercase(), spec.syntax);
        [usage.trim_end().to_owned(), format!("    {}", spec.summary)]
    });
    Reply::array(lines.map(|line| Reply::Status(line.into())))
}

#[cfg(test)]
mod tests;
