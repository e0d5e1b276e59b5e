//! The storage layout of a Redis stream. The `main` tree maps each ID to length-prefixed fields and values, and the
//! collection's summary holds the stream's counters.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use kv_resp::Reply;
use prost::encoding::{decode_varint, encode_varint};

use super::id::Id;
use crate::db::Db;
use crate::errors::{Result, damaged};
use crate::value::{Collection, Kind};

/// An ID and its packed fields. The fields are `None` for a pending entry that has been deleted.
pub(super) type Entry = (Id, Option<Bytes>);

pub(super) struct Stream<'a> {
    pub(super) trees: &'a mut Collection,
    /// The last generated ID, which new entries must exceed.
    pub(super) last: Id,
    /// The highest ID that XDEL has removed.
    pub(super) deleted: Id,
    /// The number of entries ever added.
    pub(super) added: i64,
}

impl<'a> Stream<'a> {
    pub(super) fn open(db: &'a mut Db, key: &Bytes) -> Result<Option<Self>> {
        db.collection(key, Kind::Stream)?.map(Self::of).transpose()
    }

    pub(super) fn open_or_new(db: &'a mut Db, key: &Bytes) -> Result<Self> {
        Self::of(db.collection_or_new(key, Kind::Stream)?)
    }

    fn of(trees: &'a mut Collection) -> Result<Self> {
        let summary = &mut trees.summary().clone();
        if summary.is_empty() {
            return Ok(Self { trees, last: Id::MIN, deleted: Id::MIN, added: 0 });
        }
        Ok(Self { trees, last: Id::take(summary)?, deleted: Id::take(summary)?, added: take_number(summary)? })
    }

    /// Stores `last`, `deleted` and `added`.
    pub(super) fn save(&mut self) {
        self.trees.set_summary([&self.last.key()[..], &self.deleted.key(), &self.added.to_be_bytes()].concat().into());
    }

    pub(super) fn len(&self) -> u64 {
        self.trees.main.len()
    }

    pub(super) fn append(&mut self, id: Id, fields: &[Bytes]) -> Result<()> {
        let mut packed = Vec::with_capacity(fields.iter().map(|field| field.len() + 2).sum());
        for field in fields {
            encode_varint(field.len() as u64, &mut packed);
            packed.extend_from_slice(field);
        }
        self.trees.main.put(id.key().to_vec().into(), packed.into())?;
        (self.last, self.added) = (id, self.added.saturating_add(1));
        self.save();
        Ok(())
    }

    /// Deletes an entry, and returns whether it existed. The caller must [`Self::save`] the stream.
    pub(super) fn remove(&mut self, id: Id) -> Result<bool> {
        let existed = self.trees.main.remove(&id.key())?.is_some();
        if existed {
            self.deleted = self.deleted.max(id);
        }
        Ok(existed)
    }

    pub(super) fn get(&mut self, id: Id) -> Result<Entry> {
        Ok((id, self.trees.main.get(&id.key())?))
    }

    /// Returns the positions of the entries in an inclusive ID range.
    pub(super) fn between(&mut self, start: Id, end: Id) -> Result<Range<u64>> {
        let from = self.trees.main.rank(&start.key())?;
        let to = end.next().map_or(Ok(self.len()), |next| self.trees.main.rank(&next.key()))?;
        Ok(from..to.max(from))
    }

    pub(super) fn at(&mut self, positions: Range<u64>) -> Result<Vec<Entry>> {
        self.trees
            .main
            .range(positions)?
            .into_iter()
            .map(|(key, packed)| Ok((Id::of_key(&key)?, Some(packed))))
            .collect()
    }

    /// Returns up to `count` entries after `id`.
    pub(super) fn after(&mut self, id: Id, count: u64) -> Result<Vec<Entry>> {
        let Some(start) = id.next().filter(|_| id < self.last) else { return Ok(Vec::new()) };
        let positions = self.between(start, Id::MAX)?;
        self.at(first(positions, count))
    }

    /// Returns the ID at a position, or `Id::MIN` if there is no such entry.
    pub(super) fn id_at(&mut self, position: u64) -> Result<Id> {
        self.trees.main.at(position)?.map_or(Ok(Id::MIN), |(key, _)| Id::of_key(&key))
    }

    /// Whether XDEL has removed this ID or a later one.
    pub(super) fn has_gap_from(&self, id: Id) -> bool {
        self.deleted != Id::MIN && id <= self.deleted
    }

    /// Returns the number of entries ever added up to `id`, if the counters determine it.
    pub(super) fn added_through(&mut self, id: Id) -> Result<Option<i64>> {
        if self.added == 0 || id == self.last || (self.len() == 0 && id < self.last) {
            return Ok(Some(self.added));
        }
        if id != Id::MIN && id < self.deleted {
            return Ok(None);
        }
        let oldest = self.id_at(0)?;
        let is_known = id < self.last && id <= oldest && (self.deleted == Id::MIN || self.deleted < oldest);
        Ok(is_known.then(|| self.added.saturating_sub_unsigned(self.len()).saturating_add((id == oldest).into())))
    }
}

/// Truncates a range to its first `count` positions.
pub(super) fn first(positions: Range<u64>, count: u64) -> Range<u64> {
    positions.start..positions.end.min(positions.start.saturating_add(count))
}

pub(super) fn take_number(bytes: &mut Bytes) -> Result<i64> {
    bytes.try_get_i64().map_err(|_| damaged())
}

/// Returns the alternating field names and values of an entry.
pub(super) fn unpack<T: From<Bytes>>(mut packed: Bytes) -> Result<Vec<T>> {
    let mut fields = Vec::new();
    while !packed.is_empty() {
        let length = decode_varint(&mut packed).ok().filter(|length| *length <= packed.len() as u64);
        fields.push(packed.split_to(length.ok_or_else(damaged)? as usize).into());
    }
    Ok(fields)
}

/// Converts entries to replies. They are charged to the memory limit, because a command may request one entry many
/// times.
pub(super) fn entry_replies(db: &Db, entries: Vec<Entry>) -> Result<Vec<Reply>> {
    let show = |(id, packed): Entry| {
        let Some(packed) = packed else { return Ok(Reply::Array(vec![id.into(), Reply::NullArray])) };
        let bytes = packed.len();
        let fields: Vec<Reply> = unpack(packed)?;
        db.hold(bytes + (fields.len() + 3) * size_of::<Reply>())?;
        Ok(Reply::Array(vec![id.into(), Reply::Array(fields)]))
    };
    entries.into_iter().map(show).collect()
}
