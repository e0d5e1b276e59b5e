//! The write by which a range deletion has one shard delete many keys, without naming them. Does no I/O.
//!
//! It is a `DeleteRange` request with a fixed cursor, so nodes forward, pace and deduplicate it like any write. The shard
//! that holds its start deletes the first keys of its range, as many as one log entry may.
//!
//! Invariants: a tombstone's range is exactly the bounds for which its request is authorized, and has no reserved key. A
//! client that sends one itself therefore deletes nothing that it could not delete otherwise.
//!
//! Not here: choosing between a tombstone and a batch (`deletion`); applying it (kv-raft).

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::{DeleteRangeRequest, RequestHeader};
use kv_proto::reserved_keys::reserved_ranges;

use crate::requests::validate;

/// Differs from every cursor that a client receives, because those start with a format version.
const CURSOR: &[u8] = b"tombstone";

/// Returns the user keys from `start` to `end`, or to the next range of reserved keys if that comes first. Returns `None`
/// if `start` lies in such a range.
pub(super) fn range_from(start: &Bytes, end: &Bytes) -> Option<KeyRange> {
    reserved_ranges().try_fold(KeyRange::new(start.clone(), end.clone())?, |range, reserved| {
        match range.intersection(&reserved) {
            Some(overlap) => KeyRange::new(start.clone(), overlap.start().clone()),
            None => Some(range),
        }
    })
}

/// Returns the tombstone for a range from [`range_from`].
pub(super) fn request(header: RequestHeader, range: &KeyRange) -> DeleteRangeRequest {
    DeleteRangeRequest {
        header: Some(RequestHeader { maintenance: true, lease_caller: None, ..header }),
        start: range.start().clone(),
        end: range.end().clone(),
        cursor: Bytes::from_static(CURSOR),
        ..DeleteRangeRequest::default()
    }
}

/// Returns the user keys of a request if it is a valid tombstone.
pub(super) fn range_of(request: &DeleteRangeRequest) -> Option<KeyRange> {
    let header = validate::header_of(&request.header);
    // A lease caller would add conditions to the command. Flow control must treat it as bulk work.
    let is_plain_write = !request.dry_run && header.lease_caller.is_none() && header.maintenance;
    if request.cursor != CURSOR || request.start.is_empty() || !is_plain_write {
        return None;
    }
    range_from(&request.start, &request.end).filter(|range| *range.end() == request.end)
}

#[cfg(test)]
mod tests {
    use kv_proto::bookmark::{KEY, RESTORE_MARKER_KEY, UNDO_PREFIX};
    use kv_proto::ids::LeaseId;
    use kv_proto::reserved_keys::ReservedKey;

    use super::*;

    fn end_from(start: &'static [u8], end: &'static str) -> Option<Bytes> {
        range_from(&start.into(), &end.into()).map(|range| range.end().clone())
    }

    #[test]
    fn a_tombstone_ends_before_the_next_reserved_range() {
        assert_eq!(end_from(b"a", "b").unwrap(), "b");
        assert_eq!(end_from(b"a", "").unwrap(), "consumer:{");
        assert_eq!(end_from(b"consumer:|", "z").unwrap(), "lease:");
        assert_eq!(end_from(b"lease;", "z").unwrap(), "lock:{");
        assert_eq!(end_from(b"m", "z").unwrap(), KEY);
        assert_eq!(end_from(b"replicate:state2", "").unwrap(), UNDO_PREFIX);
        assert_eq!(end_from(b"\xff\xff", "").unwrap(), "");
    }

    #[test]
    fn no_tombstone_starts_at_a_reserved_key() {
        for key in [&LeaseId(1).key()[..], b"lock:{a}", b"consumer:{a}", KEY, RESTORE_MARKER_KEY] {
            assert!(ReservedKey::of(key).is_some());
            assert_eq!(range_from(&Bytes::copy_from_slice(key), &Bytes::new()), None);
        }
    }

    #[test]
    fn a_request_that_would_delete_more_than_it_may_is_no_tombstone() {
        let range = KeyRange::new("a", "b").unwrap();
        let valid = request(RequestHeader::default(), &range);
        assert_eq!(range_of(&valid), Some(range));
        for altered in [
            DeleteRangeRequest { end: "z".into(), ..valid.clone() },
            DeleteRangeRequest { end: Bytes::new(), ..valid.clone() },
            DeleteRangeRequest { start: Bytes::new(), ..valid.clone() },
            DeleteRangeRequest { cursor: Bytes::new(), ..valid.clone() },
            DeleteRangeRequest { header: None, ..valid.clone() },
            DeleteRangeRequest { dry_run: true, ..valid },
        ] {
            assert_eq!(range_of(&altered), None, "{altered:?}");
        }
    }
}
