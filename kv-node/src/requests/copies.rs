//! Counts the stored values that a write may copy, and whose size the request does not show.
//!
//! Not here: refusing such writes on a full disk (`reserve`); pacing them (`serve::pacing`).

use kv_proto::pb::v1::pipeline_call::Request;

use super::lease_access::only_renews;
use super::{audit_keys, changes_keys, key_writes};

/// Returns how many values a write may copy. A change of the expiry stores the value again, and a shard that keeps old
/// versions copies every value that is replaced. Lease renewals never count, because a delay would lose their locks.
#[must_use]
pub fn copied_values(request: &Request, keeps_history: bool) -> usize {
    if keeps_history && changes_keys(request) && !only_renews(request) {
        return audit_keys(request).len().max(1);
    }
    key_writes(request).filter(|write| write.value_bytes.is_none() && !write.is_lease()).count()
}
