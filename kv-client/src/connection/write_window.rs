//! Decides which calls the window of an overloaded node may hold back. Pure.
//!
//! The decision depends only on the message, so it is the same on a node that forwards the call.
//!
//! Not here: counting the unanswered calls (`pending`).

use kv_proto::ids::{CONSUMER_PREFIX, LEASE_PREFIX, LOCK_PREFIX};
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{ExpireOperation, Expiry, WriteOperation};

use super::calls::header_mut;

/// The key prefixes of leases, and of the claims of locks and consumer groups.
const LEASED_PREFIXES: [&str; 3] = [LEASE_PREFIX, LOCK_PREFIX, CONSUMER_PREFIX];

/// Returns whether the request is a write that must fit into the window.
pub(super) fn is_limited(request: &mut Request) -> bool {
    header_mut(request).is_some_and(|header| header.session.is_some()) && !is_exempt(request)
}

/// A renewal that competed with the client's other writes could let its lease expire. A late release blocks others.
fn is_exempt(request: &Request) -> bool {
    if let Request::BatchWrite(batch) = request {
        return matches!(&batch.operations[..], [operation] if is_renewal(operation));
    }
    if let Request::Delete(delete) = request {
        return LEASED_PREFIXES.iter().any(|prefix| delete.key.starts_with(prefix.as_bytes()));
    }
    // The steps of a transaction that another node coordinates release locks.
    matches!(request, Request::Participate(_))
}

fn is_renewal(write: &WriteOperation) -> bool {
    matches!(
        write.operation,
        Some(Operation::Expire(ExpireOperation { expiry: Some(Expiry { when: Some(When::LeaseMs(_)) }), .. }))
    )
}
