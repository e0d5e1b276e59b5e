//! Encodes a watch position as the ID of a server-sent event, short enough for a proxy's header size limit. Does no
//! I/O.
//!
//! A position has one part per shard: a key range, and the timestamp reached in it (the protobuf field `place`). There
//! are two encodings, both the base64 of a `WatchStarted` message:
//!
//! - The **full** form lists every part. kvctl, the clients and all releases read it.
//! - The **compact** form has one part for all keys at the lowest timestamp (the **floor**), the marker part (whose
//!   timestamp is `Timestamp::MAX`), and an extra field that packs each boundary and timestamp into a few bytes. A
//!   reader that does not know that field resumes at the floor.
//!
//! Invariant: no ID is ahead of the events that were sent, so resuming from it may repeat changes but never skips one.
//!
//! Not here: advancing the floor (`barrier`).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::{WatchPosition, WatchStarted};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use prost::Message;

/// With the name `Last-Event-ID`, the header stays below 4 KiB.
const ID_BYTES_MAX: usize = 4000;

/// A part of the full form has at least two keyspace IDs, a timestamp and their tags.
const FULL_PART_BYTES_MIN: usize = 16;

/// `WatchStarted` with the extra field of the compact form.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, repeated, tag = "1")]
    positions: Vec<WatchPosition>,
    #[prost(message, optional, tag = "100")]
    parts: Option<PackedParts>,
}

/// The parts into which the first range of an [`Envelope`] is divided.
#[derive(Clone, PartialEq, Message)]
struct PackedParts {
    /// The milliseconds of the highest timestamp.
    #[prost(uint64, tag = "1")]
    newest_ms: u64,
    /// For each part: 0 at the floor; else 1 + 2 × its age in milliseconds, plus 1 if its logical counter follows.
    #[prost(uint64, repeated, tag = "2")]
    places: Vec<u64>,
    /// For each boundary, compared with the previous one: 2 × the increase of the last two bytes, if nothing else
    /// differs (the slots of a hash keyspace); else 1 + 2 × the length of the common prefix, followed by the length of
    /// the suffix.
    #[prost(uint64, repeated, tag = "3")]
    boundaries: Vec<u64>,
    #[prost(bytes = "vec", tag = "4")]
    suffixes: Vec<u8>,
}

/// Encodes a position in the full form.
pub(super) fn full(position: &Positions) -> String {
    URL_SAFE_NO_PAD.encode(WatchStarted { positions: position.to_pb(), after_timestamp: 0 }.encode_to_vec())
}

/// Reads either form. None if the text is damaged.
pub(super) fn decode(text: &str) -> Option<Vec<WatchPosition>> {
    let Envelope { positions, parts } = Envelope::decode(URL_SAFE_NO_PAD.decode(text).ok()?.as_slice()).ok()?;
    let (whole, markers) = positions.split_first()?;
    match parts {
        None => Some(positions),
        // The length bounds the memory that common prefixes expand to.
        Some(parts) if text.len() <= ID_BYTES_MAX => Some([&unpack(whole, &parts)?, markers].concat()),
        Some(_) => None,
    }
}

/// Returns the lowest timestamp of a position.
pub(super) fn floor(position: &Positions) -> Timestamp {
    position.iter().map(|(_, place)| place).min().unwrap_or_default()
}

/// Returns the bounds of a position's encoded keys, excluding its marker.
pub(super) fn span(position: &Positions) -> (Bytes, Bytes) {
    let ranges = || position.iter().filter(|(_, place)| *place != Timestamp::MAX).map(|(range, _)| range);
    ranges()
        .next()
        .zip(ranges().last())
        .map(|(first, last)| (first.start().clone(), last.end().clone()))
        .unwrap_or_default()
}

/// Moves every part that is behind `floor` to it.
pub(super) fn raise(position: &Positions, floor: Timestamp) -> Positions {
    let mut raised = Positions::default();
    position.iter().for_each(|(range, place)| raised.reach(range, place.max(floor)));
    raised
}

/// Whether a position is too long for an id, and would fit if all its parts had the same timestamp.
pub(super) fn needs_barrier(position: &Positions) -> bool {
    short(position).is_none() && short(&raise(position, highest(position))).is_some()
}

/// Returns the highest timestamp of a position, excluding its marker.
pub(super) fn highest(position: &Positions) -> Timestamp {
    position.iter().map(|(_, place)| place).filter(|place| *place != Timestamp::MAX).max().unwrap_or_default()
}

/// Encodes the exact position within the size limit, preferring the full form.
fn short(position: &Positions) -> Option<String> {
    let fits = |id: &String| id.len() <= ID_BYTES_MAX;
    let may_fit = position.iter().count() <= ID_BYTES_MAX / FULL_PART_BYTES_MIN;
    may_fit.then(|| full(position)).filter(fits).or_else(|| compact(position).filter(fits))
}

/// Encodes a position in the compact form. Returns `None` if its parts have gaps or it has no marker: below the feature
/// level that introduces markers, some nodes may not read this form.
fn compact(position: &Positions) -> Option<String> {
    let (markers, parts): (Vec<_>, Vec<_>) =
        position.to_pb().into_iter().partition(|part| part.place == Timestamp::MAX.0);
    let is_contiguous = parts.iter().zip(parts.iter().skip(1)).all(|(part, next)| part.end == next.start);
    if markers.is_empty() || !is_contiguous {
        return None;
    }
    let whole =
        WatchPosition { start: parts.first()?.start.clone(), end: parts.last()?.end.clone(), place: floor(position).0 };
    let mut packed = PackedParts { newest_ms: highest(position).millis(), ..PackedParts::default() };
    let mut previous: Option<&WatchPosition> = None;
    for part in &parts {
        match previous {
            // Neighbours with the same timestamp become one part.
            Some(previous) if previous.place == part.place => continue,
            Some(previous) => packed.push_boundary(&previous.start, &part.start),
            None => {}
        }
        packed.push_place(Timestamp(part.place), Timestamp(whole.place));
        previous = Some(part);
    }
    let envelope = Envelope { positions: [whole].into_iter().chain(markers).collect(), parts: Some(packed) };
    Some(URL_SAFE_NO_PAD.encode(envelope.encode_to_vec()))
}

impl PackedParts {
    fn push_place(&mut self, place: Timestamp, floor: Timestamp) {
        if place == floor {
            self.places.push(0);
            return;
        }
        let counter = place.0 - Timestamp::from_millis(place.millis()).0;
        self.places.push(1 + 2 * (self.newest_ms - place.millis()) + u64::from(counter > 0));
        self.places.extend((counter > 0).then_some(counter));
    }

    /// Appends `boundary`, which must be greater than `previous`.
    fn push_boundary(&mut self, previous: &[u8], boundary: &[u8]) {
        if let (Some((previous_head, from)), Some((head, to))) =
            (previous.split_last_chunk(), boundary.split_last_chunk())
            && previous_head == head
        {
            self.boundaries.push(2 * u64::from(u16::from_be_bytes(*to) - u16::from_be_bytes(*from)));
            return;
        }
        let common = previous.iter().zip(boundary).take_while(|(left, right)| left == right).count();
        self.boundaries.extend([1 + 2 * common as u64, (boundary.len() - common) as u64]);
        self.suffixes.extend(boundary.iter().skip(common));
    }
}

fn unpack(whole: &WatchPosition, packed: &PackedParts) -> Option<Vec<WatchPosition>> {
    let mut places = packed.places.iter().copied();
    let mut boundaries = packed.boundaries.iter().copied();
    let mut suffixes = packed.suffixes.as_slice();
    let mut parts = Vec::new();
    let mut start = whole.start.clone();
    loop {
        let place = next_place(&mut places, packed.newest_ms, whole.place)?;
        if places.len() == 0 {
            parts.push(WatchPosition { start, end: whole.end.clone(), place });
            return (boundaries.len() == 0 && suffixes.is_empty()).then_some(parts);
        }
        let end = next_boundary(&mut boundaries, &mut suffixes, &start).filter(|end| *end > start)?;
        parts.push(WatchPosition { start, end: end.clone(), place });
        start = end;
    }
}

fn next_place(codes: &mut impl Iterator<Item = u64>, newest_ms: u64, floor: u64) -> Option<u64> {
    let Some(code) = codes.next()?.checked_sub(1) else { return Some(floor) };
    let counter = if code.is_multiple_of(2) { 0 } else { u16::try_from(codes.next()?).ok()? };
    Some(Timestamp::from_millis(newest_ms.checked_sub(code / 2)?).0 + u64::from(counter))
}

fn next_boundary(codes: &mut impl Iterator<Item = u64>, suffixes: &mut &[u8], previous: &[u8]) -> Option<Bytes> {
    let code = codes.next()?;
    if code.is_multiple_of(2) {
        let (head, from) = previous.split_last_chunk()?;
        let to = u16::from_be_bytes(*from).checked_add(u16::try_from(code / 2).ok()?)?;
        return Some([head, &to.to_be_bytes()].concat().into());
    }
    let common = previous.get(..usize::try_from(code / 2).ok()?)?;
    let suffix = suffixes.split_off(..usize::try_from(codes.next()?).ok()?)?;
    Some([common, suffix].concat().into())
}

/// Chooses the ids of one watch.
pub(super) struct EventIds {
    /// The position in the last id.
    issued: Positions,
    /// `issued` with the commits that were sent since. It omits progress without changes, which costs bytes and repeats
    /// nothing.
    sent: Positions,
}

/// The id of one event.
pub(super) struct EventId {
    pub(super) text: String,
    /// The id depends on the floor, which must advance for the id to stay valid.
    pub(super) needs_barrier: bool,
}

impl EventIds {
    /// Creates the state for a watch that starts at this position.
    pub(super) fn new(start: &Positions) -> Self {
        Self { issued: start.clone(), sent: start.clone() }
    }

    /// Records a commit that the next event holds.
    pub(super) fn record_commit(&mut self, range: &KeyRange, place: Timestamp) {
        self.sent.reach(range, place);
    }

    /// Returns the most precise ID within the size limit for the position `reached`, or the full form if none fits.
    pub(super) fn next(&mut self, reached: &Positions) -> EventId {
        if let Some(text) = short(reached) {
            *self = Self::new(reached);
            return EventId { text, needs_barrier: false };
        }
        // A watch that began before an upgrade gets its marker later.
        for (marker, place) in reached.iter().filter(|(_, place)| *place == Timestamp::MAX) {
            self.sent.reach(marker, place);
            self.issued.reach(marker, place);
        }
        self.sent = raise(&self.sent, floor(reached));
        if let Some(text) = short(&self.sent) {
            self.issued = self.sent.clone();
            return EventId { text, needs_barrier: true };
        }
        self.issued = raise(&self.issued, floor(reached));
        match short(&self.issued) {
            Some(text) => EventId { text, needs_barrier: true },
            None => EventId { text: full(reached), needs_barrier: needs_barrier(reached) },
        }
    }
}

#[cfg(test)]
mod tests;
