//! Divides a scan's key range into one part per shard, and encodes scan cursors. No I/O.
//!
//! Invariants: parts are in range order and do not overlap; together they hold every key the bounds allow.
//!
//! Not here: reading them (scan).

use bytes::{BufMut as _, Bytes, BytesMut};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};

use crate::routes::Routes;

/// The bounds of a scan, as user keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) prefix: Bytes,
}

impl Bounds {
    /// Returns the inclusive start and the exclusive end. An empty key means unbounded.
    pub(crate) fn ends(&self) -> (Bytes, Bytes) {
        if self.prefix.is_empty() {
            return (self.start.clone(), self.end.clone());
        }
        (self.prefix.clone(), keys::prefix_end(&self.prefix).unwrap_or_default())
    }
}

/// Returns the encoded range to scan. In a hash keyspace that is the whole keyspace, unless the bounds share a hash
/// tag.
pub(crate) fn encoded_range(routes: &Routes, bounds: &Bounds) -> Option<KeyRange> {
    let whole = keys::keyspace_range(routes.keyspace());
    match routes.layout() {
        Layout::Hash => {
            let (start, end) = bounds.ends();
            Some(keys::range(routes.keyspace(), Layout::Hash, &start, &end).unwrap_or(whole))
        }
        Layout::Range => {
            let encode = |key: &[u8]| keys::encode_at(routes.keyspace(), None, key);
            let end_of = |end: Option<Bytes>| end.map_or_else(|| whole.end().clone(), |end| encode(&end));
            let by_prefix = KeyRange::new(encode(&bounds.prefix), end_of(keys::prefix_end(&bounds.prefix)))?;
            let end = (!bounds.end.is_empty()).then(|| bounds.end.clone());
            let by_bounds = KeyRange::new(encode(&bounds.start), end_of(end))?;
            by_prefix.intersection(&by_bounds)
        }
    }
}

/// Divides the range at the known shard boundaries. Where a route is missing, the preceding part extends over the gap.
pub(crate) fn parts(routes: &Routes, range: &KeyRange) -> Vec<KeyRange> {
    let later = routes.shards().iter().map(|route| route.range().start());
    let later = later.filter(|start| *start > range.start() && range.contains(start));
    let starts: Vec<&Bytes> = std::iter::once(range.start()).chain(later).collect();
    let ends = starts.iter().skip(1).copied().chain([range.end()]);
    starts.iter().zip(ends).filter_map(|(start, end)| KeyRange::new(Bytes::clone(start), end.clone())).collect()
}

/// The content of a cursor: the encoded key at which the next page starts, and the last cursor from a node. The node
/// starts at the later of the two, so the position survives shard splits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanPosition {
    pub(crate) position: Bytes,
    pub(crate) resume: Bytes,
}

/// The format version of an encoded cursor.
const FORMAT: u8 = 1;

impl ScanPosition {
    /// Encodes the format (1 byte), the length of `position` (2 bytes, big endian), `position` and `resume`.
    pub(crate) fn encode(&self) -> Bytes {
        let length = u16::try_from(self.position.len()).expect("an encoded key is a few kilobytes at most");
        let mut bytes = BytesMut::with_capacity(3 + self.position.len() + self.resume.len());
        bytes.put_u8(FORMAT);
        bytes.put_u16(length);
        bytes.put_slice(&self.position);
        bytes.put_slice(&self.resume);
        bytes.freeze()
    }

    /// Decodes a cursor, or returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let (header, _) = bytes.split_first_chunk::<3>()?;
        let [format, high, low] = *header;
        let end = 3 + usize::from(u16::from_be_bytes([high, low]));
        (format == FORMAT && bytes.len() >= end)
            .then(|| Self { position: bytes.slice(3..end), resume: bytes.slice(end..) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_proto::ids::KeyspaceId;
    use kv_proto::pb::v1 as pb;

    const KEYSPACE: KeyspaceId = KeyspaceId(9);

    fn routes(hashed: bool, ranges: &[KeyRange]) -> Routes {
        let shard = |(index, range): (usize, &KeyRange)| pb::ShardRoute {
            shard_id: index as u64 + 10,
            epoch: 1,
            start: range.start().clone(),
            end: range.end().clone(),
            keyspace_id: KEYSPACE.0,
            ..pb::ShardRoute::default()
        };
        let shards = ranges.iter().enumerate().map(shard).collect();
        let answer = pb::ListRoutesResponse { keyspace_id: 9, hashed, shards, ..pb::ListRoutesResponse::default() };
        Routes::from_pb(&answer, None).unwrap()
    }

    fn bounds(start: &'static str, end: &'static str, prefix: &'static str) -> Bounds {
        Bounds { start: start.into(), end: end.into(), prefix: prefix.into() }
    }

    fn touched(routes: &Routes, bounds: &Bounds) -> usize {
        encoded_range(routes, bounds).map_or(0, |range| parts(routes, &range).len())
    }

    #[test]
    fn a_range_keyspace_is_read_only_where_the_bounds_lie() {
        let cuts = ["g", "n", "t"].map(Bytes::from);
        let routes = routes(false, &keys::split_by_keys(KEYSPACE, &cuts).unwrap());
        assert_eq!(touched(&routes, &bounds("", "", "")), 4);
        assert_eq!(touched(&routes, &bounds("a", "b", "")), 1);
        assert_eq!(touched(&routes, &bounds("h", "u", "")), 3);
        assert_eq!(touched(&routes, &bounds("", "", "n")), 1);
        assert_eq!(touched(&routes, &bounds("z", "b", "")), 0);
    }

    #[test]
    fn a_missing_route_leaves_no_gap_in_the_scan() {
        let all = keys::split_by_keys(KEYSPACE, &["g", "n", "t"].map(Bytes::from)).unwrap();
        for missing in 0..4 {
            let known: Vec<KeyRange> =
                all.iter().enumerate().filter(|(at, _)| *at != missing).map(|(_, r)| r.clone()).collect();
            let found = parts(&routes(false, &known), &keys::keyspace_range(KEYSPACE));
            assert_eq!(found.first().map(KeyRange::start), all.first().map(KeyRange::start));
            assert_eq!(found.last().map(KeyRange::end), all.last().map(KeyRange::end));
            assert!(found.windows(2).all(|pair| pair[0].end() == pair[1].start()), "{found:?}");
        }
    }

    #[test]
    fn a_hash_keyspace_is_read_everywhere_unless_the_prefix_names_a_hash_tag() {
        let routes = routes(true, &keys::split_by_slots(KEYSPACE, 6));
        assert_eq!(touched(&routes, &bounds("", "", "user")), 6);
        assert_eq!(touched(&routes, &bounds("", "", "{user1}:")), 1);
        assert_eq!(touched(&routes, &bounds("", "", "{user1")), 6);
        assert_eq!(touched(&routes, &bounds("", "", "{}user")), 6);
    }

    #[test]
    fn a_scan_position_round_trips_and_other_bytes_are_refused() {
        let place = ScanPosition { position: Bytes::from_static(b"pos"), resume: Bytes::from_static(b"cursor") };
        assert_eq!(ScanPosition::decode(&place.encode()), Some(place));
        for bytes in [&b""[..], b"\x01", b"\x02\x00\x00", b"\x01\x00\x09abc"] {
            assert_eq!(ScanPosition::decode(&Bytes::from_static(bytes)), None);
        }
    }
}
