//! Converts a value from an RDB snapshot or `RESTORE` into the Redis commands that recreate it, and finds the parts
//! that the cluster cannot store.
//!
//! Not here: the RDB format (kv-dumps), expiry times (`deferred_expiry`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_dumps::redis::{Stream, StreamId, Typed};
use kv_proto::limits::KEY_BYTES_MAX;

use super::deferred_expiry::FIELD_EXPIRES_MS_MAX;
use super::parts::ELEMENTS_MAX;
use super::report::reason;
use crate::commands::data::redis::kind::{STRING_BYTES_MAX, oversized};
use crate::commands::data::redis::replies::{Words, words};

/// Returns the reason why the cluster cannot store a key, if any.
pub(super) fn obstacle(name: &[u8], value: &Typed) -> Option<&'static str> {
    let too_large = match value {
        _ if name.len() > KEY_BYTES_MAX => return Some(reason::LARGE_KEY),
        Typed::Unread(what) => return Some(what),
        Typed::String(string) => return (string.len() > STRING_BYTES_MAX).then_some(reason::LARGE_STRING),
        Typed::List(all) | Typed::Set(all) => all.iter().find_map(|element| oversized([element])),
        Typed::SortedSet(members) => members.iter().find_map(|(member, _)| oversized([member])),
        Typed::Hash(fields) => fields.iter().find_map(|(name, value, _)| oversized([name, value])),
        Typed::Stream(stream) => stream.entries.iter().find_map(|(_, fields)| oversized(fields)),
    };
    too_large.map(|_| "a key with an element above 64 MiB")
}

/// Returns the reasons for which a key is imported only in part.
pub(super) fn losses(value: &Typed, had_idempotency: bool) -> impl Iterator<Item = &'static str> + use<> {
    loss(value).into_iter().chain(had_idempotency.then_some(reason::IDEMPOTENCY))
}

fn loss(value: &Typed) -> Option<&'static str> {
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
        Typed::Hash(fields) => return of_hash(key, fields),
        Typed::Stream(stream) => return of_stream(key, *stream),
        Typed::Unread(_) => return Vec::new(),
    };
    Vec::from_iter((!elements.is_empty()).then(|| [name.into(), key.clone()].into_iter().chain(elements).collect()))
}

/// Returns the commands that recreate a hash with the expiry times of its fields.
fn of_hash(key: &Bytes, fields: Vec<(Bytes, Bytes, Option<u64>)>) -> Vec<Words> {
    let mut set = words!["HSET", key];
    let mut expiring = BTreeMap::<u64, Words>::new();
    for (name, value, expires_ms) in fields {
        if let Some(at_ms) = expires_ms {
            expiring.entry(at_ms.min(FIELD_EXPIRES_MS_MAX)).or_default().push(name.clone());
        }
        set.extend([name, value]);
    }
    let mut all = Vec::from_iter((set.len() > 2).then_some(set));
    for (at_ms, names) in expiring {
        all.extend(for_fields(&["HPEXPIREAT".into(), key.clone(), at_ms.to_string().into()], &names));
    }
    all
}

/// Returns commands of the form `HEAD... FIELDS COUNT NAME...` that together cover all names.
pub(super) fn for_fields(head: &[Bytes], names: &[Bytes]) -> Vec<Words> {
    let command = |names: &[Bytes]| [head, &["FIELDS".into(), names.len().to_string().into()], names].concat();
    names.chunks(ELEMENTS_MAX).map(command).collect()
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
        all.extend(group.consumers.iter().map(|one| words!["XGROUP", "CREATECONSUMER", key, group.name, one.name]));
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
