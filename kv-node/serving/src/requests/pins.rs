//! The holders of pinned snapshots. Pure.
//!
//! Invariants: the node that a client contacts sets the user, so a client can neither release nor shorten the pin of
//! another user.
//!
//! Not here: the requests themselves (`take_snapshot`, `release_snapshot`).

use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{ParticipateRequest, SnapshotPin, TakeSnapshotRequest};
use kv_raft::admin_command::{PinHolder, PinId};

use crate::requests::validate::Violations;

const PURPOSE_BYTES_MAX: usize = 32;

/// Longer descriptions of a holder are cut, because each shard's applied state stores them.
const NAME_CHARS_MAX: usize = 128;

/// Validates the purpose, which is printed on operators' terminals.
pub(super) fn check(pin: &SnapshotPin, violations: &mut Violations) {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" -".contains(&byte);
    if pin.purpose.len() > PURPOSE_BYTES_MAX || !pin.purpose.bytes().all(is_plain) {
        violations.add("pin.purpose", format!("must be up to {PURPOSE_BYTES_MAX} letters, digits, spaces and hyphens"));
    }
}

/// Records the caller's user in a request that takes or releases a snapshot. Refuses to release the snapshots of all
/// users without the manage permission.
pub fn permit(request: &mut Request, caller: &Caller, permissions: &CallerPermissions) -> Result<(), ServiceError> {
    if !matches!(request, Request::TakeSnapshot(_) | Request::ReleaseSnapshot(_)) || *caller == Caller::Node {
        return Ok(());
    }
    let (user, name) = match permissions {
        CallerPermissions::Bound(principal) => (principal.user.user_id, principal.user.name.as_str()),
        CallerPermissions::Free => (0, ""),
    };
    if let Request::TakeSnapshot(take) = request {
        let pin = take.pin.get_or_insert_default();
        pin.user = user;
        name.clone_into(&mut pin.user_name);
    } else if let Request::ReleaseSnapshot(release) = request {
        release.user = user;
        if release.all {
            permissions.may(Verb::Manage, "release the snapshots of all users")?;
        }
    }
    Ok(())
}

/// Returns the holder of the snapshot that a request pins.
pub(super) fn holder(request: &Request) -> Option<PinHolder> {
    let (Request::TakeSnapshot(TakeSnapshotRequest { pin: Some(pin), .. })
    | Request::Participate(ParticipateRequest { pin: Some(pin), .. })) = request
    else {
        return None;
    };
    let purpose = if pin.purpose.is_empty() { "client" } else { pin.purpose.as_str() };
    let name =
        if pin.user_name.is_empty() { purpose.to_owned() } else { format!("{purpose} (user {})", pin.user_name) };
    Some(PinHolder { id: PinId { user: pin.user, number: pin.id }, name: name.chars().take(NAME_CHARS_MAX).collect() })
}
