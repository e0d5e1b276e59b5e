//! The write by which FLUSHDB has one shard delete many Redis keys, without naming them. Does no I/O.
//!
//! Like a [`super::tombstone`], it is a `DeleteRange` request that nodes recognise by its cursor. The cursor names the
//! first head to delete, and the shard continues in the order of slots.
//!
//! Invariants: the request is authorized for all keys, so a client that sends one itself deletes nothing that it could
//! not delete otherwise.
//!
//! Not here: the steps of a flush (`redis::flush`); applying the write (kv-raft).

use bytes::Bytes;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::v1::{DeleteRangeRequest, RequestHeader};

use crate::requests::validate;

/// Starts no cursor that a client receives, because those start with a format version.
const CURSOR_PREFIX: &[u8] = b"heads:";

/// Returns the request that deletes the heads from this row on.
pub(crate) fn request(first: &[u8]) -> DeleteRangeRequest {
    DeleteRangeRequest {
        header: Some(RequestHeader { maintenance: true, ..RequestHeader::default() }),
        all: true,
        cursor: [CURSOR_PREFIX, first].concat().into(),
        ..DeleteRangeRequest::default()
    }
}

/// Returns the first row of a request if it is a valid deletion of heads.
pub(super) fn first_of(request: &DeleteRangeRequest) -> Option<Bytes> {
    let header = validate::header_of(&request.header);
    // A lease caller would add conditions to the command. Flow control must treat it as bulk work.
    let is_plain_write = !request.dry_run && header.lease_caller.is_none() && header.maintenance;
    let first = request.cursor.strip_prefix(CURSOR_PREFIX)?;
    let is_valid = request.all && is_plain_write && (1..=KEY_BYTES_MAX).contains(&first.len());
    is_valid.then(|| request.cursor.slice_ref(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_is_authorized_for_all_keys_deletes_heads() {
        let valid = request(b"a");
        assert_eq!(first_of(&valid).unwrap(), "a");
        for altered in [
            DeleteRangeRequest { all: false, prefix: "a".into(), ..valid.clone() },
            DeleteRangeRequest { cursor: Bytes::new(), ..valid.clone() },
            DeleteRangeRequest { header: None, ..valid.clone() },
            DeleteRangeRequest { dry_run: true, ..valid },
            request(b""),
        ] {
            assert_eq!(first_of(&altered), None, "{altered:?}");
        }
    }
}
