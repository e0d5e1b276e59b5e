//! Decodes Redis streams in RDB files, with their entries and consumer groups.
//!
//! Not here: the listpack encoding (packed).

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::{hash, packed};
use crate::error::DumpError;

const ID_BYTES: u64 = 16;
/// Flags of an entry.
const DELETED: i64 = 1;
pub(super) const SAME_FIELDS: i64 = 2;
/// Redis's default for `XCFGSET ... IDMP-DURATION`.
const DEFAULT_IDMP_SECONDS: u64 = 100;
/// Redis's default for `XCFGSET ... IDMP-MAXSIZE`.
const DEFAULT_IDMP_IDS: u64 = 100;

/// An entry id: milliseconds and a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64, pub u64);

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

/// A stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// The entries in order, each with alternating field names and values.
    pub entries: Vec<(StreamId, Vec<Bytes>)>,
    /// The highest id ever assigned.
    pub last_id: StreamId,
    /// The highest id that XDEL removed.
    pub max_deleted_id: StreamId,
    /// The number of entries ever added.
    pub entries_added: u64,
    /// The consumer groups.
    pub groups: Vec<Group>,
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The group's name.
    pub name: Bytes,
    /// The last id that was delivered.
    pub last_id: StreamId,
    /// How many entries were delivered, if that is known.
    pub entries_read: Option<u64>,
    /// The consumers.
    pub consumers: Vec<Consumer>,
    /// The pending entries list: delivered but not acknowledged. The entries themselves may have been deleted.
    pub pending: BTreeMap<StreamId, Pending>,
}

/// A member of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// The consumer's name.
    pub name: Bytes,
    /// The time of its last attempt to read, in Unix milliseconds.
    pub seen_ms: u64,
    /// The time at which it last received entries, if ever. Formats before Redis 7.2 repeat `seen_ms`.
    pub active_ms: Option<u64>,
}

/// An entry that waits to be acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The owning consumer, or `None` if the entry was released.
    pub consumer: Option<Bytes>,
    /// The last delivery time in Unix milliseconds.
    pub delivered_ms: u64,
    /// The delivery count.
    pub deliveries: u64,
}

/// A stream whose entries are decoded on demand.
#[derive(Debug)]
pub(super) struct PackedStream {
    /// Listpacks of entries, each with the base id that its entries are relative to.
    runs: Vec<(Bytes, Bytes)>,
    rest: Stream,
    /// Whether the stream had idempotent producers or settings for them, which [`Stream`] does not hold.
    pub(super) had_idempotency: bool,
}

impl PackedStream {
    /// Decodes the entries. Returns `None` if they are malformed, or exceed the memory budget of `input`.
    pub(super) fn unpack<R: Read>(self, input: &mut Input<R>) -> Option<Stream> {
        let mut stream = self.rest;
        for (base, run) in self.runs {
            let elements = packed::listpack(run)?;
            input.charge_elements(elements.len()).ok()?;
            unpack_run(raw_id(base.as_ref().try_into().ok()?), elements, &mut stream.entries)?;
        }
        Some(stream)
    }
}

/// Reads a stream in encoding version 1 to 5. Each version adds fields.
pub(super) fn read<R: Read>(input: &mut Input<R>, version: u8) -> Result<PackedStream, DumpError> {
    let runs =
        (0..input.length()?).map(|_| Ok((input.string()?, input.string()?))).collect::<Result<_, DumpError>>()?;
    let mut rest = Stream { entries_added: input.length()?, last_id: id(input)?, ..Stream::default() };
    if version >= 2 {
        // Skip the first id, which the entries also contain.
        id(input)?;
        (rest.max_deleted_id, rest.entries_added) = (id(input)?, input.length()?);
    }
    rest.groups = (0..input.length()?).map(|_| group(input, version)).collect::<Result<_, _>>()?;
    let had_idempotency = version >= 4 && skip_idempotency(input)?;
    Ok(PackedStream { runs, rest, had_idempotency })
}

fn group<R: Read>(input: &mut Input<R>, version: u8) -> Result<Group, DumpError> {
    let name = input.string()?;
    let last_id = id(input)?;
    let entries_read = if version >= 2 { Some(input.length()?).filter(|read| *read != u64::MAX) } else { None };
    let mut group = Group { name, last_id, entries_read, consumers: Vec::new(), pending: BTreeMap::new() };
    for _ in 0..input.length()? {
        input.charge_elements(1)?;
        let id = raw_id(input.array()?);
        let delivered_ms = hash::since_1970(input.signed()?);
        group.pending.insert(id, Pending { consumer: None, delivered_ms, deliveries: input.length()? });
    }
    for _ in 0..input.length()? {
        let consumer = input.string()?;
        let seen_ms = hash::since_1970(input.signed()?);
        let active_ms = if version >= 3 { u64::try_from(input.signed()?).ok() } else { Some(seen_ms) };
        for _ in 0..input.length()? {
            if let Some(pending) = group.pending.get_mut(&raw_id(input.array()?)) {
                pending.consumer = Some(consumer.clone());
            }
        }
        group.consumers.push(Consumer { name: consumer, seen_ms, active_ms });
    }
    if version >= 5 {
        // Skip the ids that consumers released.
        let count = input.length()?;
        input.skip(count.saturating_mul(ID_BYTES))?;
    }
    Ok(group)
}

/// Skips the idempotency state: two settings, the producers with their ids, and two counters. Returns whether the
/// stream has a producer or a non-default setting.
fn skip_idempotency<R: Read>(input: &mut Input<R>) -> Result<bool, DumpError> {
    let settings = [input.length()?, input.length()?];
    let producers = input.length()?;
    for _ in 0..producers {
        input.string()?;
        for _ in 0..input.length()? {
            input.string()?;
            input.skip_lengths(2)?;
        }
    }
    input.skip_lengths(2)?;
    Ok(producers > 0 || settings != [DEFAULT_IDMP_SECONDS, DEFAULT_IDMP_IDS])
}

fn id<R: Read>(input: &mut Input<R>) -> Result<StreamId, DumpError> {
    Ok(StreamId(input.length()?, input.length()?))
}

fn raw_id(bytes: [u8; 16]) -> StreamId {
    let both = u128::from_be_bytes(bytes);
    StreamId((both >> 64) as u64, both as u64)
}

/// Decodes one listpack of entries. It starts with two counts and the shared field names. Each entry has flags, its id
/// relative to `base`, its values with or without names, and its length.
fn unpack_run(base: StreamId, run: Vec<Bytes>, entries: &mut Vec<(StreamId, Vec<Bytes>)>) -> Option<()> {
    let mut run = run.into_iter().skip(2);
    let shared = (0..number(run.next())?).map(|_| run.next()).collect::<Option<Vec<_>>>()?;
    run.next()?;
    while let Some(flags) = run.next() {
        let flags = number(Some(flags))?;
        let ms = number(run.next())?;
        let within = number(run.next())?;
        let mut fields = Vec::new();
        if flags & SAME_FIELDS == 0 {
            for _ in 0..number(run.next())? {
                fields.extend([run.next()?, run.next()?]);
            }
        } else {
            for name in &shared {
                fields.extend([name.clone(), run.next()?]);
            }
        }
        run.next()?;
        if flags & DELETED == 0 {
            entries.push((StreamId(base.0.wrapping_add_signed(ms), base.1.wrapping_add_signed(within)), fields));
        }
    }
    Some(())
}

fn number(element: Option<Bytes>) -> Option<i64> {
    std::str::from_utf8(&element?).ok()?.parse().ok()
}
