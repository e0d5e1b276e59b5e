//! Converts a value from an RDB snapshot or `RESTORE` into the Redis commands that recreate it, and finds the parts
//! that the cluster cannot store.
//!
//! Not here: the RDB format (kv-dumps), expiry times (`deferred_expiry`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_dumps::redis::{Stream, StreamId, Typed};
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

use super::parts::bytes_of;
use super::report::reason;
use crate::commands::data::redis::kind::ELEMENT_BYTES_MAX;
use crate::commands::data::redis::replies::{Words, words};

/// Returns the reason why the cluster cannot store a key, if any.
pub(super) fn obstacle(name: &[u8], value: &Typed) -> Option<&'static str> {
    let largest = match value {
        _ if name.len() > KEY_BYTES_MAX => return Some(reason::LARGE_KEY),
        Typed::Unread(what) => return Some(what),
        Typed::String(string) => return (string.len() > VALUE_BYTES_MAX).then_some(reason::LARGE_STRING),
        Typed::List(all) | Typed::Set(all) => all.iter().map(Bytes::len).max(),
        Typed::SortedSet(members) => members.iter().map(|(member, _)| member.len()).max(),
        Typed::Hash(fields) => fields.iter().map(|(name, value, _)| name.len() + value.len()).max(),
        Typed::Stream(stream) => stream.entries.iter().map(|(_, fields)| bytes_of(fields)).max(),
    };
    (largest? > ELEMENT_BYTES_MAX).then_some("a key with an element above 1 MiB - 64 bytes")
}

/// Returns the reasons for which a key is imported only in part.
pub(super) fn losses(value: &Typed, had_idempotency: bool) -> impl Iterator<Item = &'static str> + use<> {
    loss(value).into_iter().chain(had_idempotency.then_some(reason::IDEMPOTENCY))
}

fn loss(value: &Typed) -> Option<&'static str> {
    if let Typed::Hash(fields) = value {
        return fields.iter().any(|(.., ends)| ends.is_some()).then_some(reason::FIELD_EXPIRY);
    }
    let Typed::Stream(stream) = value else { return None };
    let mut pending = stream.groups.iter().flat_map(|group| group.pending.values());
    pending.any(|one| one.consumer.is_none()).then_some(reason::UNOWNED_PENDING)
}

/// Returns the commands that create the key, which must not exist.
pub(super) fn commands(key: &Bytes, value: Typed) -> Vec<Words> {
    let (name, elements): (&'static str, Words) = match value {
        Typed::String(string) => ("SET", vec![string]),
        Typed::List(elements) => ("RPUSH", elements),
        Typed::Set(members) => ("SADD", members),
        Typed::SortedSet(members) => {
            let scored = |(member, score)| [kv_resp::double_text(score).into(), member];
            ("ZADD", members.into_iter().flat_map(scored).collect())
        }
        Typed::Hash(fields) => ("HSET", fields.into_iter().flat_map(|(name, value, _)| [name, value]).collect()),
        Typed::Stream(stream) => return of_stream(key, *stream),
        Typed::Unread(_) => return Vec::new(),
    };
    Vec::from_iter((!elements.is_empty()).then(|| [name.into(), key.clone()].into_iter().chain(elements).collect()))
}

/// Returns the commands that recreate a stream. Only an existing entry can be made pending, so deleted entries that are
/// still pending are added temporarily.
fn of_stream(key: &Bytes, stream: Stream) -> Vec<Words> {
    let first = stream.entries.first().map(|(id, _)| *id);
    let mut entries: BTreeMap<StreamId, Words> = stream.entries.into_iter().collect();
    let pending = stream.groups.iter().flat_map(|group| group.pending.keys().copied());
    let gone: BTreeSet<StreamId> = pending.filter(|id| !entries.contains_key(id)).collect();
    entries.extend(gone.iter().map(|id| (*id, words!["gone", ""])));
    let mut all = Vec::new();
    if entries.is_empty() {
        all.extend([words!["XGROUP", "CREATE", key, "new", "0", "MKSTREAM"], words!["XGROUP", "DESTROY", key, "new"]]);
    }
    all.extend(entries.into_iter().map(|(id, fields)| [words!["XADD", key, id.to_string()], fields].concat()));
    for group in stream.groups {
        let read = group.entries_read.map(|read| words!["ENTRIESREAD", read.to_string()]).unwrap_or_default();
        all.push([words!["XGROUP", "CREATE", key, group.name, group.last_id.to_string()], read].concat());
        all.extend(group.consumers.iter().map(|name| words!["XGROUP", "CREATECONSUMER", key, group.name, name]));
        all.extend(group.pending.into_iter().filter_map(|(id, pending)| {
            let id = id.to_string();
            let at = pending.delivered_ms.to_string();
            let times = pending.deliveries.to_string();
            Some(words![
                "XCLAIM",
                key,
                group.name,
                pending.consumer?,
                "0",
                id,
                "TIME",
                at,
                "RETRYCOUNT",
                times,
                "FORCE",
                "JUSTID"
            ])
        }));
    }
    // Trimming, unlike XDEL, leaves no mark in a stream that never had one.
    all.extend((!gone.is_empty()).then(|| match first {
        Some(first) => words!["XTRIM", key, "MINID", first.to_string()],
        None => words!["XTRIM", key, "MAXLEN", "0"],
    }));
    let between = gone.iter().filter(|id| first.is_some_and(|first| **id > first));
    all.extend(between.map(|id| words!["XDEL", key, id.to_string()]));
    let last = stream.last_id.to_string();
    let deleted = stream.max_deleted_id.to_string();
    all.push(words!["XSETID", key, last, "ENTRIESADDED", stream.entries_added.to_string(), "MAXDELETEDID", deleted]);
    all
}
