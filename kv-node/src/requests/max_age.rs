//! Enforces a keyspace's maximum key age (retention limit) by capping the TTLs in a request.

use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::Expiry;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;

use super::kind_mut;

/// Has what a request writes cease to exist after this many milliseconds at the latest; refuses what nobody could say that of.
pub fn limit_age(request: &mut Request, max_ms: u64, now_ms: u64) -> Result<(), ServiceError> {
    let mut is_leased = false;
    let mut limit = |expiry: &mut Option<Expiry>| match expiry.as_ref().and_then(|expiry| expiry.when.as_ref()) {
        // A lease itself holds the name of its owner.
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
            "is that of a lease, which may last for ever: nothing in this keyspace exists for longer than {most:?}"
        );
        return Err(ServiceError::invalid("expiry", why));
    }
    Ok(())
}
