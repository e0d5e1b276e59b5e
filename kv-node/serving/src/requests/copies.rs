//! Counts the stored values that a write may copy, and whose size the request does not show.
//!
//! Not here: refusing such writes on a full disk (`reserve`); pacing them (`serve::pacing`).

use kv_proto::pb::v1::pipeline_call::Request;

use super::{Properties, audit_keys, key_writes};

/// Returns how many values a write may copy. A change of the expiry stores the value again, and a shard that keeps old
/// versions copies every value that is replaced. A single renewal never counts, because a delay would lose its locks.
#[must_use]
pub fn copied_values(request: &Request, properties: Properties, keeps_history: bool) -> usize {
    if keeps_history && properties.changes_keys && !properties.is_single_renewal {
        return audit_keys(request).len().max(1);
    }
    let expiry_changes = || key_writes(request).filter(|write| write.value_bytes.is_none());
    let renewals = expiry_changes().filter(|write| write.is_lease()).count();
    expiry_changes().count() - usize::from(renewals == 1)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::expiry::When;
    use kv_proto::pb::v1::write_operation::Operation;
    use kv_proto::pb::v1::{BatchWriteRequest, ExpireOperation, Expiry, WriteOperation};

    use super::*;

    fn expire(keys: usize, when: When) -> Request {
        let operation = |key: usize| {
            let expire = ExpireOperation { key: key.to_string().into(), expiry: Some(Expiry { when: Some(when) }) };
            WriteOperation { operation: Some(Operation::Expire(expire)) }
        };
        Request::BatchWrite(BatchWriteRequest { operations: (0..keys).map(operation).collect(), ..Default::default() })
    }

    #[test]
    fn only_a_single_renewal_is_exempt_from_the_limits_on_copies() {
        let requests =
            [expire(1, When::LeaseMs(1000)), expire(50, When::LeaseMs(1000)), expire(1, When::AfterMs(1000))];
        let is_renewal = |request: &Request| Properties::of(request).is_renewal;
        assert_eq!(requests.each_ref().map(|request| Properties::of(request).is_single_renewal), [true, false, false]);
        assert_eq!(requests.each_ref().map(is_renewal), [true, true, false]);
        assert!(!is_renewal(&expire(0, When::LeaseMs(1000))) && !is_renewal(&expire(10_000, When::LeaseMs(1000))));
        for keeps_history in [false, true] {
            assert_eq!(
                requests.each_ref().map(|request| copied_values(request, Properties::of(request), keeps_history)),
                [0, 50, 1]
            );
        }
    }
}
