//! Ties the cursor of a scan or range deletion to the cluster and the keyspace that issued it.
//!
//! A cursor's fingerprint has only the keyspace's id, which a rebuilt cluster and every keyspace named `default` use
//! again. The node that the client contacts therefore puts a prefix before the cursor, and removes it from the next
//! request:
//!
//! ```text
//! 02 | CRC32C of the keyspace's first generation and the cluster id (4 bytes, big endian) | cursor
//! ```
//!
//! Invariants: a cursor without the prefix is accepted, so that a scan outlives an upgrade.
//!
//! Not here: the cursor itself (`requests::scan::cursor`), whose first byte is never 02.

use bytes::{Buf as _, Bytes};
use kv_proto::errors::ServiceError;
use kv_proto::levels::CURSOR_ORIGINS;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{DeleteRangeRequest, DeleteRangeResponse, ScanRequest, ScanResponse};

use super::{Admission, Server};

const FORMAT: u8 = 2;

/// Returns the cursor of a request, if its kind has one.
#[inline]
pub(super) fn of_request(request: &mut Request) -> Option<&mut Bytes> {
    let (Request::Scan(ScanRequest { cursor, .. }) | Request::DeleteRange(DeleteRangeRequest { cursor, .. })) = request
    else {
        return None;
    };
    Some(cursor)
}

/// Returns the cursor of a response, if its kind has one.
#[inline]
pub(super) fn of_response(response: &mut Response) -> Option<&mut Bytes> {
    let (Response::Scan(ScanResponse { cursor, .. }) | Response::DeleteRange(DeleteRangeResponse { cursor, .. })) =
        response
    else {
        return None;
    };
    Some(cursor)
}

fn prefix(cluster_id: &str, generation: u64) -> [u8; 5] {
    let origin = crc32c::crc32c_append(crc32c::crc32c(&generation.to_be_bytes()), cluster_id.as_bytes());
    let mut prefix = [FORMAT; 5];
    prefix[1..].copy_from_slice(&origin.to_be_bytes());
    prefix
}

fn add(cursor: &mut Bytes, cluster_id: &str, generation: u64) {
    if !cursor.is_empty() {
        *cursor = [&prefix(cluster_id, generation)[..], &cursor[..]].concat().into();
    }
}

/// Removes the prefix, if the cursor has one. Fails if it names another cluster or generation.
pub(super) fn remove(cursor: &mut Bytes, cluster_id: &str, generation: u64) -> Result<(), ServiceError> {
    if cursor.first() != Some(&FORMAT) {
        return Ok(());
    }
    let prefix = prefix(cluster_id, generation);
    // An empty rest would start the scan again.
    if cursor.strip_prefix(&prefix).is_none_or(<[u8]>::is_empty) {
        return Err(ServiceError::CursorMismatch);
    }
    cursor.advance(prefix.len());
    Ok(())
}

impl Server {
    /// Adds the prefix to a cursor for a client, as soon as all nodes accept it. Nodes decode their own cursors.
    pub(super) fn add_cursor_origin(&self, cursor: &mut Bytes, admission: &Admission) {
        if admission.sender.origin.is_client() && self.shared.host.context().level() >= CURSOR_ORIGINS {
            add(cursor, self.shared.cluster_id(), admission.space.first_generation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::scan::cursor::{Fingerprint, encode};

    #[test]
    fn a_cursor_continues_only_in_its_cluster_and_generation_unless_it_names_none() {
        let plain = encode(Fingerprint(9), b"next");
        let mut issued = plain.clone();
        add(&mut issued, "ours", 7);
        let accept = |cursor: &Bytes, cluster_id, generation| {
            let mut cursor = cursor.clone();
            remove(&mut cursor, cluster_id, generation).ok().map(|()| cursor)
        };
        assert_eq!(accept(&issued, "ours", 7), Some(plain.clone()));
        assert_eq!(accept(&plain, "ours", 7), Some(plain));
        assert_eq!([accept(&issued, "theirs", 7), accept(&issued, "ours", 8)], [None, None]);
        assert!((1..=5).all(|length| accept(&issued.slice(..length), "ours", 7).is_none()));
    }
}
