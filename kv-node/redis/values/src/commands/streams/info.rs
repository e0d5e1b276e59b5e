//! XINFO, which describes a stream, its consumer groups and their consumers.

use kv_resp::Reply;

use super::group::{Consumer, Group, PendingEntry, no_group, now};
use super::groups::misused;
use super::id::Id;
use super::stream::{Stream, entry_replies};
use crate::args::Args;
use crate::db::Db;
use crate::errors::{NO_KEY, Result};

/// The default COUNT for each list in XINFO STREAM FULL.
const FULL_COUNT_DEFAULT: u64 = 10;
/// Clients expect the size of Redis's radix tree, so it is reported as if each node held this many entries.
const NODE_ENTRIES: u64 = 100;

/// Parses the FULL option, and returns its limit per list.
fn full(mut args: Args<'_>) -> Result<Option<u64>> {
    match (args.keyword("FULL"), args.rest().len()) {
        (is_full, 0) => Ok(is_full.then_some(FULL_COUNT_DEFAULT)),
        (true, 2) if args.keyword("COUNT") => Ok(Some(match args.integer()? {
            0 => u64::MAX,
            count => count.try_into().unwrap_or(FULL_COUNT_DEFAULT),
        })),
        _ => Err(misused(&args)),
    }
}

pub(super) fn stream(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let mut stream = Stream::open(db, args.take()?)?.ok_or(NO_KEY)?;
    let length = stream.len();
    let mut fields = vec![
        ("length", length.into()),
        ("radix-tree-keys", length.div_ceil(NODE_ENTRIES).into()),
        ("radix-tree-nodes", (length.div_ceil(NODE_ENTRIES) + 1).into()),
        ("last-generated-id", stream.last.into()),
        ("max-deleted-entry-id", stream.deleted.into()),
        ("entries-added", stream.added.into()),
        ("recorded-first-entry-id", stream.id_at(0)?.into()),
    ];
    if let Some(count) = full(args)? {
        let groups = stream.groups()?.into_iter().map(|group| full_group(&mut stream, &group, count));
        let groups = groups.collect::<Result<_>>()?;
        let entries = stream.at(0..count.min(length))?;
        fields.extend([("entries", Reply::Array(entry_replies(db, entries)?)), ("groups", Reply::Array(groups))]);
    } else {
        fields.push(("groups", stream.count_groups()?.into()));
        let ends = [("first-entry", stream.at(0..1)?), ("last-entry", stream.at(length.saturating_sub(1)..length)?)];
        for (name, entry) in ends {
            fields.push((name, entry_replies(db, entry)?.pop().into()));
        }
    }
    Ok(Reply::record(fields))
}

fn progress(stream: &mut Stream<'_>, group: &Group) -> Result<[(&'static str, Reply); 3]> {
    Ok([
        ("last-delivered-id", group.last.into()),
        ("entries-read", group.read.into()),
        ("lag", stream.lag(group)?.into()),
    ])
}

fn full_group(stream: &mut Stream<'_>, group: &Group, count: u64) -> Result<Reply> {
    let show = |one: PendingEntry| {
        Reply::Array(vec![one.id.into(), one.consumer.into(), one.delivered.into(), one.deliveries.into()])
    };
    let mut fields = vec![("name", group.name.clone().into())];
    fields.extend(progress(stream, group)?);
    fields.push(("pel-count", stream.count_pending(group, None)?.into()));
    fields.push(("pending", Reply::array(stream.pending_from(group, None, Id::MIN, count)?.into_iter().map(show))));
    let consumers = stream.consumers(group)?.into_iter().map(|one| full_consumer(stream, group, &one, count));
    fields.push(("consumers", Reply::Array(consumers.collect::<Result<_>>()?)));
    Ok(Reply::record(fields))
}

fn full_consumer(stream: &mut Stream<'_>, group: &Group, consumer: &Consumer, count: u64) -> Result<Reply> {
    let show = |one: PendingEntry| Reply::Array(vec![one.id.into(), one.delivered.into(), one.deliveries.into()]);
    let own = Some(&consumer.name);
    Ok(Reply::record([
        ("name", consumer.name.clone().into()),
        ("seen-time", consumer.seen.into()),
        ("active-time", consumer.active.unwrap_or(-1).into()),
        ("pel-count", stream.count_pending(group, own)?.into()),
        ("pending", Reply::array(stream.pending_from(group, own, Id::MIN, count)?.into_iter().map(show))),
    ]))
}

pub(super) fn groups(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let mut stream = Stream::open(db, args.take()?)?.ok_or(NO_KEY)?;
    let described = stream.groups()?.into_iter().map(|group| {
        let counts = [
            ("name", group.name.clone().into()),
            ("consumers", stream.count_consumers(&group)?.into()),
            ("pending", stream.count_pending(&group, None)?.into()),
        ];
        Ok(Reply::record(counts.into_iter().chain(progress(&mut stream, &group)?)))
    });
    described.collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn consumers(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let name = args.take()?;
    let now = now(db);
    let mut stream = Stream::open(db, key)?.ok_or(NO_KEY)?;
    let group = stream.group(name)?.ok_or_else(|| no_group(key, name))?;
    let since = |then| now.saturating_sub(then).max(0);
    let described = stream.consumers(&group)?.into_iter().map(|consumer| {
        Ok(Reply::record([
            ("name", consumer.name.clone().into()),
            ("pending", stream.count_pending(&group, Some(&consumer.name))?.into()),
            ("idle", since(consumer.seen).into()),
            ("inactive", consumer.active.map_or(-1, since).into()),
        ]))
    });
    described.collect::<Result<_>>().map(Reply::Array)
}
