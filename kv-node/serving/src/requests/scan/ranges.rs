//! Translates a scan's bounds on user keys into ranges of encoded (stored) keys. Does no I/O.
//!
//! A range keyspace needs one range, as does an unbounded scan of a hash keyspace. A bounded scan of a hash keyspace
//! needs one range per hash slot, because matching keys can be in any slot. If the prefix contains a complete hash tag,
//! only that tag's slot is read.
//!
//! A position divides the keys that a scan has read from the remaining ones. It is an inclusive lower bound of the
//! remaining keys, or their exclusive upper bound in a reverse scan. Only a range keyspace is scanned in reverse.
//!
//! Invariants: the ranges ascend, do not overlap, and together cover exactly the remaining keys within the bounds.
//!
//! Not here: reading the ranges (`page`).

use bytes::{BufMut, Bytes, BytesMut};
use kv_proto::bookmark::{MARKER_SUFFIX, is_marker};
use kv_proto::errors::ServiceError;
use kv_proto::glob::Glob;
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1::{Consistency, ScanRequest, ScannedRange};
use kv_proto::slot::{SLOTS, Slot};

use super::cursor::{self, Fingerprint};

/// A scan with its bounds resolved.
#[derive(Clone, Debug)]
pub struct Bounds {
    keyspace: KeyspaceId,
    layout: Layout,
    /// User key, inclusive.
    start: Bytes,
    /// User key, exclusive; empty has no upper bound.
    end: Bytes,
    /// Set if the bounds name one slot.
    slot: Option<Slot>,
    /// The pattern that user keys must match.
    glob: Option<Glob>,
    reverse: bool,
    fingerprint: Fingerprint,
}

/// Returns the half-open range of user keys that a scan may return. An empty end means no upper bound.
#[must_use]
pub fn user_keys(request: &ScanRequest) -> (Bytes, Bytes) {
    if !request.prefix.is_empty() {
        return below(request.prefix.clone());
    }
    let is_bounded = !request.start.is_empty() || !request.end.is_empty();
    if is_bounded || request.pattern.is_empty() {
        return (request.start.clone(), request.end.clone());
    }
    below(Bytes::from(Glob::new(&request.pattern).prefix()))
}

/// Returns the half-open range of user keys with this prefix. An empty end means no upper bound.
#[must_use]
pub fn below(prefix: Bytes) -> (Bytes, Bytes) {
    let end = keys::prefix_end(&prefix).unwrap_or_default();
    (prefix, end)
}

impl Bounds {
    /// Resolves the bounds of a validated request.
    #[must_use]
    pub fn new(keyspace: KeyspaceId, layout: Layout, request: &ScanRequest) -> Self {
        let glob = (!request.pattern.is_empty()).then(|| Glob::new(&request.pattern));
        let is_bounded = !request.start.is_empty() || !request.end.is_empty() || !request.prefix.is_empty();
        // In a hash keyspace a prefix needs a seek in every slot, so iterating over all keys is cheaper.
        let narrows = layout == Layout::Range && !is_bounded;
        let prefix = match &glob {
            Some(glob) if narrows => Bytes::from(glob.prefix()),
            Some(_) | None => request.prefix.clone(),
        };
        let (start, end) = if prefix.is_empty() { (request.start.clone(), request.end.clone()) } else { below(prefix) };
        let is_of_one = layout == Layout::Hash && keys::range(keyspace, layout, &start, &end).is_some();
        let slot = is_of_one.then(|| Slot::of(&start));
        Self {
            keyspace,
            layout,
            start,
            end,
            slot,
            glob,
            reverse: request.reverse,
            fingerprint: fingerprint(keyspace, request),
        }
    }

    /// Returns whether the scan lists an encoded key: it matches the pattern, if any, and is not a restore's marker.
    #[must_use]
    pub fn takes(&self, encoded: &Bytes) -> bool {
        if encoded.ends_with(MARKER_SUFFIX) && keys::decode(self.layout, encoded).is_some_and(|key| is_marker(&key)) {
            return false;
        }
        let Some(glob) = &self.glob else { return true };
        keys::decode(self.layout, encoded).is_some_and(|key| glob.matches(&key))
    }

    /// Returns the fingerprint for this scan's cursors.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns whether the scan reads in descending order.
    #[must_use]
    pub fn is_reverse(&self) -> bool {
        self.reverse
    }

    /// Returns the position at which an encoded key is the next to be read.
    #[must_use]
    pub fn position_at(&self, key: &Bytes) -> Bytes {
        if self.reverse { successor(key) } else { key.clone() }
    }

    /// Returns the position at which an encoded key has just been read.
    #[must_use]
    pub fn position_past(&self, key: &Bytes) -> Bytes {
        if self.reverse { key.clone() } else { successor(key) }
    }

    /// Returns the position at which the first page begins.
    #[must_use]
    pub fn first(&self) -> Bytes {
        match self.layout {
            Layout::Range if self.reverse => self.end_of(None),
            Layout::Range => keys::encode_at(self.keyspace, None, &self.start),
            Layout::Hash if self.unbounded() => keys::keyspace_range(self.keyspace).start().clone(),
            Layout::Hash => {
                let slot = self.slot.unwrap_or_else(|| Slot::new(0).expect("0 is a slot"));
                keys::encode_at(self.keyspace, Some(slot), &self.start)
            }
        }
    }

    /// Returns the start of a page: the cursor's position, or the start of the scan.
    ///
    /// The position is checked against the bounds. Checksums catch only accidents, and a forged cursor could point into
    /// another keyspace.
    pub fn resume(&self, cursor: &Bytes) -> Result<Bytes, ServiceError> {
        if cursor.is_empty() {
            return Ok(self.first());
        }
        let mut position = cursor::decode(self.fingerprint, cursor)?;
        if self.slot.is_some() && keys::keyspace_range(self.keyspace).contains(&position) {
            // Cursors of older builds may point into any slot, even if only one slot can match.
            position = position.max(self.first());
            if self.ends_before(&position) {
                return Ok(position);
            }
        }
        let has_begun = if self.reverse { position <= self.first() } else { position >= self.first() };
        let is_within = has_begun && !self.ends_before(&position);
        is_within.then_some(position).ok_or(ServiceError::CursorMismatch)
    }

    /// Returns the next range that remains at position `from` inside `within`, or `None` at the end.
    #[must_use]
    pub fn next_range(&self, from: &Bytes, within: &KeyRange) -> Option<KeyRange> {
        let within = within.intersection(&keys::keyspace_range(self.keyspace))?;
        let remaining = if self.reverse {
            // As the end of a range, an empty position would mean no bound.
            KeyRange::new(Bytes::new(), from.clone()).filter(|_| !from.is_empty())
        } else {
            KeyRange::new(from.clone(), Bytes::new())
        };
        let within = within.intersection(&remaining?)?;
        match self.layout {
            Layout::Range => within.intersection(&self.range_of(None)?),
            Layout::Hash if self.unbounded() => Some(within),
            Layout::Hash => {
                let first = keys::slot_of(within.start()).map_or(0, Slot::get);
                let slots = self.slot.map_or(first..SLOTS, |slot| slot.get()..slot.get() + 1);
                slots.filter_map(Slot::new).find_map(|slot| within.intersection(&self.range_of(Some(slot))?))
            }
        }
    }

    /// Returns the next range, and the span from its start to the end of the last range.
    #[must_use]
    pub fn ranges_from(&self, from: &Bytes, within: &KeyRange) -> Option<(KeyRange, KeyRange)> {
        let next = self.next_range(from, within)?;
        let last = match self.layout {
            Layout::Range => return Some((next.clone(), next)),
            Layout::Hash => self.slot.or_else(|| Slot::new(SLOTS - 1)),
        };
        let end = self.range_of(last).unwrap_or_else(|| keys::keyspace_range(self.keyspace)).end().clone();
        let all = KeyRange::new(next.start().clone(), end)?.intersection(within)?;
        Some((next, all))
    }

    /// Returns the part of `shard` that a page covers, which began at position `from` and stopped at `next` or else at
    /// the shard's boundary.
    #[must_use]
    pub fn covered(&self, from: &Bytes, next: Option<&Bytes>, shard: &KeyRange) -> ScannedRange {
        let from = from.max(shard.start());
        let from = if shard.end().is_empty() { from } else { from.min(shard.end()) };
        let (start, end) =
            if self.reverse { (next.unwrap_or(shard.start()), from) } else { (from, next.unwrap_or(shard.end())) };
        ScannedRange { start: start.clone(), end: end.clone() }
    }

    /// Returns whether the scan has no keys left at position `from` in any shard.
    #[must_use]
    pub fn ends_before(&self, from: &Bytes) -> bool {
        self.next_range(from, &KeyRange::all()).is_none()
    }

    fn unbounded(&self) -> bool {
        self.start.is_empty() && self.end.is_empty()
    }

    fn range_of(&self, slot: Option<Slot>) -> Option<KeyRange> {
        KeyRange::new(keys::encode_at(self.keyspace, slot, &self.start), self.end_of(slot))
    }

    fn end_of(&self, slot: Option<Slot>) -> Bytes {
        if !self.end.is_empty() {
            keys::encode_at(self.keyspace, slot, &self.end)
        } else {
            let next = slot.and_then(|slot| Slot::new(slot.get() + 1));
            match next {
                Some(next) => keys::encode_at(self.keyspace, Some(next), b""),
                None => keys::keyspace_range(self.keyspace).end().clone(),
            }
        }
    }
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Checksum over everything a cursor must agree with; every node of a cluster computes the same.
fn fingerprint(keyspace: KeyspaceId, request: &ScanRequest) -> Fingerprint {
    let read = request.read.unwrap_or_default();
    let consistency = match Consistency::try_from(read.consistency) {
        Ok(Consistency::Unspecified) | Err(_) => Consistency::Linearizable,
        Ok(given) => given,
    };
    let mut fields = BytesMut::new();
    fields.put_u32(keyspace.0);
    for bound in [&request.start, &request.end, &request.prefix] {
        fields.put_u64(u64::try_from(bound.len()).unwrap_or(u64::MAX));
        fields.put_slice(bound);
    }
    // One byte, so that cursors of builds without reverse scans stay valid. Counts and listings share their cursors.
    fields.put_u8(u8::from(request.keys_only) | (u8::from(request.reverse) << 1));
    fields.put_i32(consistency.into());
    fields.put_u64(read.snapshot_timestamp);
    // No length prefix, so that cursors of builds without patterns stay valid.
    fields.put_slice(&request.pattern);
    Fingerprint(crc32c::crc32c(&fields))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    fn scan(start: &[u8], end: &[u8], prefix: &[u8]) -> ScanRequest {
        let copy = Bytes::copy_from_slice;
        ScanRequest { start: copy(start), end: copy(end), prefix: copy(prefix), ..Default::default() }
    }

    /// Short keys over few letters, with tags among them.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(b"ab{}\xff".to_vec()), 0..6)
    }

    fn layout() -> impl Strategy<Value = Layout> {
        prop::sample::select(vec![Layout::Hash, Layout::Range])
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn the_ranges_of_a_scan_hold_exactly_the_keys_within_its_bounds(
            layout in layout(), bounds in (key(), key(), key()), keys in prop::collection::vec(key(), 1..20),
        ) {
            let (start, end, prefix) = bounds;
            let request = if prefix.len() > 2 { scan(b"", b"", &prefix) } else { scan(&start, &end, b"") };
            prop_assume!(request.end.is_empty() || request.start < request.end);
            let bounds = Bounds::new(KEYSPACE, layout, &request);
            let mut ranges = Vec::new();
            let mut from = bounds.first();
            while let Some(range) = bounds.next_range(&from, &KeyRange::all()) {
                from = range.end().clone();
                ranges.push(range);
            }
            prop_assert!(ranges.is_sorted_by(|left, right| left.end() <= right.start()));
            let all = bounds.ranges_from(&bounds.first(), &KeyRange::all()).map(|(_, all)| all);
            let joined = ranges.first().zip(ranges.last());
            let joined = joined.and_then(|(first, last)| KeyRange::new(first.start().clone(), last.end().clone()));
            prop_assert_eq!(all, joined);
            for key in keys.iter().filter(|key| !key.is_empty()) {
                let wanted = key.starts_with(&request.prefix)
                    && key.as_slice() >= &request.start[..]
                    && (request.end.is_empty() || key.as_slice() < &request.end[..]);
                let encoded = kv_proto::keys::encode(KEYSPACE, layout, key);
                let read = ranges.iter().filter(|range| range.contains(&encoded)).count();
                prop_assert_eq!(read, usize::from(wanted), "{:?}", key);
            }
        }
    }

    #[test]
    fn a_prefix_with_a_whole_hash_tag_reads_one_slot() {
        let bounds = Bounds::new(KEYSPACE, Layout::Hash, &scan(b"", b"", b"{user1}."));
        let first = bounds.next_range(&bounds.first(), &KeyRange::all()).unwrap();
        assert!(first.contains(&keys::encode(KEYSPACE, Layout::Hash, b"{user1}.name")));
        assert_eq!(bounds.next_range(first.end(), &KeyRange::all()), None);
        assert!(bounds.ends_before(first.end()));
    }

    #[test]
    fn a_cursor_leads_to_no_key_that_its_scan_does_not_read() {
        let at = |keyspace, layout, key: &[u8]| kv_proto::keys::encode(KeyspaceId(keyspace), layout, key);
        for layout in [Layout::Hash, Layout::Range] {
            for request in [scan(b"", b"", b""), scan(b"k1", b"k5", b""), scan(b"", b"", b"k3")] {
                let bounds = Bounds::new(KEYSPACE, layout, &request);
                let resume = |position: &[u8]| bounds.resume(&cursor::encode(bounds.fingerprint(), position));
                assert_eq!(bounds.resume(&Bytes::new()), Ok(bounds.first()));
                let own = at(KEYSPACE.0, layout, b"k3");
                assert_eq!(resume(&own), Ok(own));
                for keyspace in [0, 1, KEYSPACE.0 - 1, KEYSPACE.0 + 1, u32::MAX] {
                    assert_eq!(resume(&at(keyspace, layout, b"k3")), Err(ServiceError::CursorMismatch));
                }
                assert_eq!(resume(b""), Err(ServiceError::CursorMismatch));
            }
        }
        let bounds = Bounds::new(KEYSPACE, Layout::Range, &scan(b"k1", b"k5", b""));
        for outside in [b"k0", b"k5"] {
            let cursor = cursor::encode(bounds.fingerprint(), &at(KEYSPACE.0, Layout::Range, outside));
            assert_eq!(bounds.resume(&cursor), Err(ServiceError::CursorMismatch));
        }
    }

    #[test]
    fn a_scan_stays_within_the_shard_and_the_keyspace() {
        let bounds = Bounds::new(KEYSPACE, Layout::Range, &scan(b"b", b"", b""));
        let shard = KeyRange::new(keys::encode(KEYSPACE, Layout::Range, b"a"), Bytes::new()).unwrap();
        let range = bounds.next_range(&Bytes::new(), &shard).unwrap();
        assert_eq!(range.start(), &keys::encode(KEYSPACE, Layout::Range, b"b"));
        assert_eq!(range.end(), keys::keyspace_range(KEYSPACE).end());
    }

    #[test]
    fn a_page_covers_only_keys_of_its_shard() {
        let shard = KeyRange::new("f", "p").unwrap();
        for (reverse, from, next, covered) in [
            (false, "a", None, ["f", "p"]),
            (false, "h", Some("k"), ["h", "k"]),
            (false, "x", None, ["p", "p"]),
            (true, "x", None, ["f", "p"]),
            (true, "k", Some("h"), ["h", "k"]),
            (true, "a", None, ["f", "f"]),
        ] {
            let bounds = Bounds::new(KEYSPACE, Layout::Range, &ScanRequest { reverse, ..ScanRequest::default() });
            let ScannedRange { start, end } = bounds.covered(&from.into(), next.map(Bytes::from).as_ref(), &shard);
            assert_eq!([start, end], covered.map(Bytes::from), "from {from}");
        }
    }

    #[test]
    fn a_fingerprint_changes_with_every_parameter_that_the_cursor_depends_on() {
        let base = fingerprint(KEYSPACE, &scan(b"a", b"b", b""));
        assert_ne!(base, fingerprint(KeyspaceId(8), &scan(b"a", b"b", b"")));
        assert_ne!(base, fingerprint(KEYSPACE, &scan(b"", b"ab", b"")));
        assert_ne!(base, fingerprint(KEYSPACE, &ScanRequest { keys_only: true, ..scan(b"a", b"b", b"") }));
        assert_eq!(base, fingerprint(KEYSPACE, &ScanRequest { page_size: 9, ..scan(b"a", b"b", b"") }));
    }

    #[test]
    fn the_fingerprint_of_a_forward_scan_is_that_of_earlier_releases() {
        let request = ScanRequest { keys_only: true, ..scan(b"a", b"b", b"") };
        assert_eq!(fingerprint(KEYSPACE, &request), Fingerprint(1_088_241_807));
    }

    #[test]
    fn a_reverse_cursor_is_valid_only_within_the_bounds_of_a_reverse_scan() {
        let forward = scan(b"k1", b"k5", b"");
        let bounds = Bounds::new(KEYSPACE, Layout::Range, &ScanRequest { reverse: true, ..forward.clone() });
        let at = |keyspace, key: &[u8]| keys::encode(KeyspaceId(keyspace), Layout::Range, key);
        let resume = |position: &[u8]| bounds.resume(&cursor::encode(bounds.fingerprint(), position));
        for inside in [at(7, b"k1\0"), at(7, b"k5")] {
            assert_eq!(resume(&inside), Ok(inside));
        }
        for outside in [Bytes::new(), at(7, b"k1"), at(7, b"k5\0"), at(6, b"k3"), at(8, b"k3")] {
            assert_eq!(resume(&outside), Err(ServiceError::CursorMismatch));
        }
        let of_forward = cursor::encode(fingerprint(KEYSPACE, &forward), &at(7, b"k3"));
        assert_eq!(bounds.resume(&of_forward), Err(ServiceError::CursorMismatch));
    }
}
