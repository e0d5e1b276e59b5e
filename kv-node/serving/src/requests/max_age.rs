//! Enforces a keyspace's maximum key age (retention limit) by capping the TTLs in a request.

use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::Expiry;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;

use super::kind_mut;

/// Caps the TTL of every key that the request writes at `max_ms`. Rejects keys attached to a lease, whose lifetime has
/// no bound.
pub fn limit_age(request: &mut Request, max_ms: u64, now_ms: u64) -> Result<(), ServiceError> {
    let mut is_leased = false;
    let mut limit = |expiry: &mut Option<Expiry>| match expiry.as_ref().and_then(|expiry| expiry.when.as_ref()) {
        // The key of a lease is exempt: it holds only its owner's name.
        Some(When::LeaseMs(_)) => {}
        Some(When::LeaseId(_)) => is_leased = true,
        Some(When::AfterMs(after)) if *after <= max_ms => {}
        Some(When::AtMs(at)) if at.saturating_sub(now_ms) <= max_ms => {}
        Some(When::AtMs(_) | When::AfterMs(_)) | None => *expiry = Some(Expiry { when: Some(When::AfterMs(max_ms)) }),
    };
    kind_mut(request).for_each_expiry(&mut limit);
    if is_leased {
        let most = Duration::from_millis(max_ms);
        let why = format!(
            "names a lease, which can be renewed forever, but keys in this keyspace have a maximum age of \
             {most:?}"
        );
        return Err(ServiceError::invalid("expiry", why));
    }
    Ok(())
}
