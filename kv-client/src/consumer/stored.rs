//! Decodes all consumer groups of a scan. No I/O.
//!
//! Not here: a group's pending changes, which only a watch finds (`state`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::pb::v1::KeyValue;
use kv_proto::timestamp::Timestamp;

use super::PARTS_MAX;
use super::keys::{Definition, Keys, defined};
use crate::lock::LockClaim;
use crate::lock::stored::queues;

/// The stored state of a consumer group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredConsumer {
    /// The group's name.
    pub name: String,
    /// The watched prefix; empty for all keys.
    pub prefix: Bytes,
    /// The members, in join order.
    pub members: Vec<LockClaim>,
    /// The parts, by number.
    pub parts: Vec<StoredPart>,
}

/// The stored state of one part of a consumer group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredPart {
    /// The member that reads the part.
    pub reader: Option<LockClaim>,
    /// When the part's position was last saved.
    pub saved: Timestamp,
}

/// Returns the groups whose definition and positions are all among the entries, in key order.
#[must_use]
pub fn consumers(entries: &[KeyValue]) -> Vec<StoredConsumer> {
    let queues = queues(entries);
    let by_key: BTreeMap<&[u8], &KeyValue> = entries.iter().map(|entry| (entry.key.as_ref(), entry)).collect();
    let groups = by_key.values().filter_map(|entry| {
        let name = defined(&entry.key)?;
        let keys = Keys::new(name).ok()?;
        let Definition { prefix, parts, .. } = Definition::read(&entry.value)?;
        let parts = (0..parts.min(PARTS_MAX)).map(|part| {
            Some(StoredPart {
                reader: queues.get(keys.reader(part).as_bytes()).and_then(|claims| claims.first().cloned()),
                saved: Timestamp(by_key.get(keys.part(part).as_bytes())?.commit_timestamp),
            })
        });
        let members = queues.get(keys.members().as_bytes()).cloned().unwrap_or_default();
        Some(StoredConsumer { name: name.to_owned(), prefix, members, parts: parts.collect::<Option<_>>()? })
    });
    groups.collect()
}
