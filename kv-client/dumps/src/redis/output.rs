//! Encodes a value in the RDB format. It uses the plain, uncompressed encodings, which every server converts to its own
//! when it loads them.
//!
//! Not here: the version and checksum that end a payload (payload); decoding (value).

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes};

use super::stream::{Group, SAME_FIELDS, Stream, StreamId};
use super::typed::Typed;

/// Format versions. A server refuses a version that is newer than its own.
const REDIS_5_0: u16 = 9;
pub(super) const REDIS_7_0: u16 = 10;
const REDIS_7_4: u16 = 12;

/// Type bytes, by their names in `rdb.h`.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const ZSET_2: u8 = 5;
const STREAM_LISTPACKS_2: u8 = 19;
const HASH_METADATA: u8 = 24;

/// The stream entries in one listpack, as with Redis's default `stream-node-max-entries`.
const RUN_ENTRIES: usize = 100;

/// A buffer of encoded data.
#[derive(Default)]
pub(super) struct Output(pub(super) Vec<u8>);

impl Output {
    /// Writes a type byte and a value, and returns the format version that they need.
    pub(super) fn value(&mut self, value: &Typed) -> Option<u16> {
        match value {
            Typed::String(string) => {
                self.0.push(STRING);
                self.string(string);
            }
            Typed::List(elements) => self.strings(LIST, elements),
            Typed::Set(members) => self.strings(SET, members),
            Typed::SortedSet(members) => {
                self.0.push(ZSET_2);
                self.count(members.len());
                for (member, score) in members {
                    self.string(member);
                    self.0.put_f64_le(*score);
                }
            }
            Typed::Hash(fields) => return Some(self.hash(fields)),
            Typed::Stream(stream) => {
                self.stream(stream);
                return Some(REDIS_7_0);
            }
            Typed::Unread(_) => return None,
        }
        Some(REDIS_5_0)
    }

    pub(super) fn string(&mut self, string: &[u8]) {
        self.count(string.len());
        self.0.put_slice(string);
    }

    fn strings(&mut self, kind: u8, strings: &[Bytes]) {
        self.0.push(kind);
        self.count(strings.len());
        strings.iter().for_each(|string| self.string(string));
    }

    /// Redis and Valkey have no common format for field expiry. This writes that of Redis.
    fn hash(&mut self, fields: &[(Bytes, Bytes, Option<u64>)]) -> u16 {
        let earliest = fields.iter().filter_map(|(.., expires)| *expires).min();
        if let Some(earliest) = earliest {
            self.0.push(HASH_METADATA);
            self.0.put_u64_le(earliest);
        } else {
            self.0.push(HASH);
        }
        self.count(fields.len());
        for (name, value, expires) in fields {
            if let Some(earliest) = earliest {
                self.number(expires.map_or(0, |at| (at - earliest).saturating_add(1)));
            }
            self.string(name);
            self.string(value);
        }
        if earliest.is_some() { REDIS_7_4 } else { REDIS_5_0 }
    }

    fn stream(&mut self, stream: &Stream) {
        self.0.push(STREAM_LISTPACKS_2);
        let runs = stream.entries.chunks(RUN_ENTRIES);
        self.count(runs.len());
        runs.for_each(|run| self.run(run));
        self.count(stream.entries.len());
        self.id(stream.last_id);
        self.id(stream.entries.first().map(|(id, _)| *id).unwrap_or_default());
        self.id(stream.max_deleted_id);
        self.number(stream.entries_added);
        self.count(stream.groups.len());
        stream.groups.iter().for_each(|group| self.group(group));
    }

    /// Writes a base id and a listpack of entries. Entries with the field names of the first one omit the names.
    fn run(&mut self, entries: &[(StreamId, Vec<Bytes>)]) {
        let Some((base, first)) = entries.first() else { return };
        let shared = first.iter().step_by(2);
        let mut pack = Listpack::default();
        // The numbers of live entries, deleted entries and shared names.
        [entries.len(), 0, shared.len()].into_iter().for_each(|count| pack.integer(count as i64));
        shared.clone().for_each(|name| pack.string(name));
        pack.integer(0);
        for (id, fields) in entries {
            let before = pack.count;
            let has_shared_names = fields.iter().step_by(2).eq(shared.clone());
            pack.integer(if has_shared_names { SAME_FIELDS } else { 0 });
            pack.integer(id.0.wrapping_sub(base.0).cast_signed());
            pack.integer(id.1.wrapping_sub(base.1).cast_signed());
            if has_shared_names {
                fields.iter().skip(1).step_by(2).for_each(|value| pack.string(value));
            } else {
                pack.integer(fields.len() as i64 / 2);
                fields.iter().for_each(|field| pack.string(field));
            }
            pack.integer(pack.count - before);
        }
        self.string(&raw_id(*base));
        pack.finish(self);
    }

    fn group(&mut self, group: &Group) {
        self.string(&group.name);
        self.id(group.last_id);
        self.number(group.entries_read.unwrap_or(u64::MAX));
        self.count(group.pending.len());
        let mut owned = BTreeMap::<Option<&[u8]>, Vec<StreamId>>::new();
        for (id, pending) in &group.pending {
            self.0.extend(raw_id(*id));
            self.0.put_u64_le(pending.delivered_ms);
            self.number(pending.deliveries);
            owned.entry(pending.consumer.as_deref()).or_default().push(*id);
        }
        self.count(group.consumers.len());
        for consumer in &group.consumers {
            self.string(&consumer.name);
            self.0.put_u64_le(consumer.seen_ms);
            let ids = owned.remove(&Some(&consumer.name[..])).unwrap_or_default();
            self.count(ids.len());
            self.0.extend(ids.into_iter().flat_map(raw_id));
        }
    }

    fn id(&mut self, id: StreamId) {
        self.number(id.0);
        self.number(id.1);
    }

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    /// Writes a length-encoded integer.
    fn number(&mut self, number: u64) {
        match number {
            0..0x40 => self.0.push(number as u8),
            0x40..0x4000 => self.0.put_u16(0x4000 | number as u16),
            0x4000..=0xffff_ffff => {
                self.0.push(0x80);
                self.0.put_u32(number as u32);
            }
            _ => {
                self.0.push(0x81);
                self.0.put_u64(number);
            }
        }
    }
}

fn raw_id(id: StreamId) -> [u8; 16] {
    (u128::from(id.0) << 64 | u128::from(id.1)).to_be_bytes()
}

/// The elements of a listpack that is being built.
#[derive(Default)]
struct Listpack {
    elements: Vec<u8>,
    count: i64,
}

impl Listpack {
    /// The byte length, the element count and the terminator.
    const FRAME_BYTES: usize = 7;

    fn integer(&mut self, number: i64) {
        if let Ok(small @ 0..0x80) = u8::try_from(number) {
            self.element(&[small], &[]);
        } else if let Ok(short) = i16::try_from(number) {
            self.element(&[0xf1], &short.to_le_bytes());
        } else {
            self.element(&[0xf4], &number.to_le_bytes());
        }
    }

    fn string(&mut self, string: &[u8]) {
        let [first, second, third, fourth] = (string.len() as u32).to_le_bytes();
        match string.len() {
            0..0x40 => self.element(&[0x80 | first], string),
            0x40..0x1000 => self.element(&[0xe0 | second, first], string),
            _ => self.element(&[0xf0, first, second, third, fourth], string),
        }
    }

    /// Appends an element, and then its length in groups of seven bits for backward traversal.
    fn element(&mut self, header: &[u8], content: &[u8]) {
        self.elements.put_slice(header);
        self.elements.put_slice(content);
        let length = header.len() + content.len();
        let top = length.ilog2() / 7;
        self.elements.push((length >> (7 * top)) as u8);
        self.elements.extend((0..top).rev().map(|group| (length >> (7 * group)) as u8 | 0x80));
        self.count += 1;
    }

    /// Writes the listpack as a string.
    fn finish(self, output: &mut Output) {
        let bytes = self.elements.len() + Self::FRAME_BYTES;
        output.count(bytes);
        output.0.put_u32_le(bytes as u32);
        output.0.put_u16_le(self.count.try_into().unwrap_or(u16::MAX));
        output.0.put_slice(&self.elements);
        output.0.push(0xff);
    }
}
