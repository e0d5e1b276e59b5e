//! Checks that a decoded value is one that Redis commands could have created. A checksum does not show that, because a
//! client can compute it.

use std::collections::HashSet;

use bytes::Bytes;

use super::stream::{Group, Stream, StreamId};
use super::typed::Typed;

/// Returns whether the invariants of the value's type hold.
pub(super) fn hold(value: &Typed) -> bool {
    match value {
        Typed::String(_) | Typed::Unread(_) => true,
        Typed::List(elements) => !elements.is_empty(),
        Typed::Set(members) => !members.is_empty() && are_distinct(members.iter()),
        Typed::SortedSet(members) => {
            !members.is_empty()
                && members.iter().all(|(_, score)| !score.is_nan())
                && are_distinct(members.iter().map(|(member, _)| member))
        }
        Typed::Hash(fields) => !fields.is_empty() && are_distinct(fields.iter().map(|(name, ..)| name)),
        Typed::Stream(stream) => is_valid_stream(stream),
    }
}

fn is_valid_stream(stream: &Stream) -> bool {
    let ids = StreamId(0, 1)..=stream.last_id;
    stream.entries.is_sorted_by(|(earlier, _), (later, _)| earlier < later)
        && stream.entries.iter().all(|(id, fields)| ids.contains(id) && !fields.is_empty())
        && stream.entries_added >= stream.entries.len() as u64
        && is_counter(stream.entries_added)
        && are_distinct(stream.groups.iter().map(|group| &group.name))
        && stream.groups.iter().all(is_valid_group)
}

fn is_valid_group(group: &Group) -> bool {
    group.entries_read.is_none_or(is_counter)
        && group.pending.values().all(|pending| is_counter(pending.deliveries))
        && are_distinct(group.consumers.iter().map(|consumer| &consumer.name))
}

/// Commands report counters as signed integers.
fn is_counter(number: u64) -> bool {
    i64::try_from(number).is_ok()
}

fn are_distinct<'a>(mut names: impl Iterator<Item = &'a Bytes>) -> bool {
    let mut seen = HashSet::new();
    names.all(|name| seen.insert(&name[..]))
}
