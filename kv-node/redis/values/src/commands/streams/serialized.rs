//! Converts a whole stream, with its consumer groups, to and from the form that DUMP and RESTORE serialize.

use bytes::Bytes;
use kv_dumps::redis::{self as rdb, StreamId};

use super::group::{Activity, Group, PendingEntry};
use super::id::Id;
use super::stream::{Stream, unpack};
use crate::db::Db;
use crate::errors::{Result, damaged};

fn to_rdb(id: Id) -> StreamId {
    StreamId(id.ms(), id.0 as u64)
}

fn from_rdb(StreamId(ms, sequence): StreamId) -> Id {
    Id::new(ms, sequence)
}

/// Reads an existing stream.
pub(crate) fn read(db: &mut Db, key: &Bytes) -> Result<rdb::Stream> {
    let mut stream = Stream::open(db, key)?.ok_or_else(damaged)?;
    let mut whole = rdb::Stream {
        entries: Vec::new(),
        last_id: to_rdb(stream.last),
        max_deleted_id: to_rdb(stream.deleted),
        entries_added: stream.added.cast_unsigned(),
        groups: stream.groups()?.into_iter().map(|group| read_group(&mut stream, group)).collect::<Result<_>>()?,
    };
    for (id, packed) in stream.at(0..u64::MAX)? {
        let fields: Vec<Bytes> = unpack(packed.ok_or_else(damaged)?)?;
        db.hold(fields.len() * size_of::<Bytes>())?;
        whole.entries.push((to_rdb(id), fields));
    }
    Ok(whole)
}

fn read_group(stream: &mut Stream<'_>, group: Group) -> Result<rdb::Group> {
    let consumers = stream.consumers(&group)?.into_iter().map(|consumer| rdb::Consumer {
        name: consumer.name,
        seen_ms: consumer.seen.cast_unsigned(),
        active_ms: consumer.active.map(i64::cast_unsigned),
    });
    let pending = stream.pending_from(&group, None, Id::MIN, u64::MAX)?.into_iter().map(|entry| {
        let pending = rdb::Pending {
            consumer: Some(entry.consumer),
            delivered_ms: entry.delivered.cast_unsigned(),
            deliveries: entry.deliveries.cast_unsigned(),
        };
        (to_rdb(entry.id), pending)
    });
    Ok(rdb::Group {
        name: group.name,
        last_id: to_rdb(group.last),
        entries_read: group.read.map(i64::cast_unsigned),
        consumers: consumers.collect(),
        pending: pending.collect(),
    })
}

/// Returns whether a pending entry has no consumer, which [`write`] cannot store.
pub(crate) fn has_released_entries(stream: &rdb::Stream) -> bool {
    stream.groups.iter().flat_map(|group| group.pending.values()).any(|pending| pending.consumer.is_none())
}

/// Stores a validated stream under a key that does not exist.
pub(crate) fn write(db: &mut Db, key: &Bytes, whole: rdb::Stream) -> Result<()> {
    let mut stream = Stream::open_or_new(db, key)?;
    whole.entries.into_iter().try_for_each(|(id, fields)| stream.append(from_rdb(id), &fields))?;
    stream.last = from_rdb(whole.last_id);
    stream.deleted = from_rdb(whole.max_deleted_id);
    stream.added = whole.entries_added.cast_signed();
    stream.save();
    whole.groups.into_iter().try_for_each(|group| write_group(&mut stream, group))
}

fn write_group(stream: &mut Stream<'_>, whole: rdb::Group) -> Result<()> {
    let group =
        Group { name: whole.name, last: from_rdb(whole.last_id), read: whole.entries_read.map(u64::cast_signed) };
    stream.put_group(&group)?;
    for consumer in whole.consumers {
        if let Some(active) = consumer.active_ms {
            stream.touch_consumer(&group, &consumer.name, active.cast_signed(), Activity::Acquired)?;
        }
        stream.touch_consumer(&group, &consumer.name, consumer.seen_ms.cast_signed(), Activity::Read)?;
    }
    for (id, pending) in whole.pending {
        let entry = PendingEntry {
            id: from_rdb(id),
            consumer: pending.consumer.ok_or_else(damaged)?,
            delivered: pending.delivered_ms.cast_signed(),
            deliveries: pending.deliveries.cast_signed(),
        };
        stream.put_pending(&group, &entry)?;
    }
    Ok(())
}
