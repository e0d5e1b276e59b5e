//! Recognizes the requests that create a lease or keep it alive, and reads from their responses whether it exists. Pure.
//! The claims of locks, elections and consumer groups are leases too.
//!
//! Not here: the allowance that these requests get (kv-node-state, `tenants::renewals`); owners (`lease_access`).

use std::time::Duration;

use kv_node_state::security::tenants::renewals::LeaseAccess;
use kv_proto::ids::LeaseId;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::BatchWriteRequest;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::reserved_keys::ReservedKey;

use super::key_writes;
use super::key_writes::KeyWrite;

/// Identifies a lease within its keyspace.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub enum LeaseName<'r> {
    /// A lease with an id, through either API.
    Id(u64),
    /// The claim of a lock, an election or a consumer group.
    Key(&'r [u8]),
}

impl<'r> LeaseName<'r> {
    /// Returns `None` for an application's key. Renewing it rewrites its value, which no rate limit may overlook.
    fn of(key: &'r [u8]) -> Option<Self> {
        let is_claim = matches!(ReservedKey::of(key), Some(ReservedKey::Lock | ReservedKey::Consumer));
        LeaseId::of_key(key).map(|id| Self::Id(id.0)).or(is_claim.then_some(Self::Key(key)))
    }
}

/// What a request does with leases.
#[derive(Debug, PartialEq, Eq)]
pub struct LeaseUse<'r> {
    /// `None` for a creation, which is an ordinary operation.
    pub access: Option<LeaseAccess>,
    /// Never empty.
    pub leases: Vec<LeaseName<'r>>,
    /// The shortest TTL that the request names.
    ttl: Option<Duration>,
}

impl<'r> LeaseUse<'r> {
    /// Returns `None` for a request that neither creates leases nor only renews or reads them.
    #[must_use]
    pub fn of(request: &'r Request) -> Option<Self> {
        let one = |access, lease, ttl| Self { access, leases: vec![lease], ttl };
        if let Request::Get(get) = request {
            return LeaseId::of_key(&get.key).map(|id| one(Some(LeaseAccess::Read), LeaseName::Id(id.0), None));
        }
        if let Request::Etcd(etcd) = request {
            let kind = etcd.call.as_ref()?.kind.as_ref()?;
            if let CallKind::Grant(grant) = kind {
                return Some(one(None, LeaseName::Id(grant.id.cast_unsigned()), None));
            }
            let CallKind::Renew(id) = kind else { return None };
            return Some(one(Some(LeaseAccess::Renew), LeaseName::Id(id.cast_unsigned()), None));
        }
        let first = key_writes(request).find(KeyWrite::is_lease)?;
        if first.value_bytes.is_some() {
            return Some(one(None, LeaseName::of(first.key)?, ttl_of(&first)));
        }
        let Request::BatchWrite(batch) = request else { return None };
        Self::of_renewals(batch)
    }

    /// Each renewal must have the condition that its key exists. Without it, the renewal of a missing key succeeds too.
    fn of_renewals(batch: &'r BatchWriteRequest) -> Option<Self> {
        if batch.conditions.len() != batch.operations.len() {
            return None;
        }
        let mut leases = Vec::new();
        let mut shortest = Duration::MAX;
        for (condition, operation) in batch.conditions.iter().zip(&batch.operations) {
            let write = KeyWrite::of(operation).filter(|write| write.value_bytes.is_none())?;
            if condition.key != write.key || condition.expected != Some(Expected::Exists(true)) {
                return None;
            }
            shortest = shortest.min(ttl_of(&write)?);
            leases.push(LeaseName::of(write.key)?);
        }
        Some(Self { access: Some(LeaseAccess::Renew), leases, ttl: Some(shortest) })
    }

    /// Returns what the request's response says about the leases.
    #[must_use]
    pub fn liveness(&self, response: &Response) -> Liveness {
        let alive = Liveness::Alive { ttl: self.ttl };
        if let Response::Etcd(etcd) = response {
            let lease = etcd.reply.as_ref().and_then(|reply| reply.lease.as_ref());
            let ttl = lease.map(|lease| Duration::from_secs(lease.granted_seconds.unsigned_abs()));
            return if ttl.is_some() { Liveness::Alive { ttl } } else { Liveness::Missing };
        }
        let is_missing = matches!(response, Response::Get(get) if get.entry.is_none())
            || matches!(response, Response::BatchWrite(batch) if !batch.succeeded);
        if is_missing { Liveness::Missing } else { alive }
    }
}

/// What a response says about the leases of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// All of them exist.
    Alive {
        /// The shortest of their TTLs, if it is known.
        ttl: Option<Duration>,
    },
    /// One of them may not exist.
    Missing,
}

fn ttl_of(write: &KeyWrite<'_>) -> Option<Duration> {
    let When::LeaseMs(ms) = write.when? else { return None };
    Some(Duration::from_millis(*ms))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::write_operation::Operation;
    use kv_proto::pb::v1::{Condition, ExpireOperation, Expiry, WriteOperation};

    use super::*;

    fn batch(expiries: &[(&'static str, When)], existing: &[&'static str]) -> Request {
        let expire = |(key, when): &(&'static str, When)| {
            let expire = ExpireOperation { key: (*key).into(), expiry: Some(Expiry { when: Some(*when) }) };
            WriteOperation { operation: Some(Operation::Expire(expire)) }
        };
        let exists = |key: &&'static str| Condition { key: (*key).into(), expected: Some(Expected::Exists(true)) };
        Request::BatchWrite(BatchWriteRequest {
            header: None,
            conditions: existing.iter().map(exists).collect(),
            operations: expiries.iter().map(expire).collect(),
        })
    }

    #[test]
    fn a_batch_counts_as_renewals_only_if_it_does_nothing_else_and_fails_for_a_missing_key() {
        let renewals = [("lock:{a}", When::LeaseMs(9000)), ("lock:{b}", When::LeaseMs(3000))];
        let expected = LeaseUse {
            access: Some(LeaseAccess::Renew),
            leases: vec![LeaseName::Key(b"lock:{a}"), LeaseName::Key(b"lock:{b}")],
            ttl: Some(Duration::from_secs(3)),
        };
        assert_eq!(LeaseUse::of(&batch(&renewals, &["lock:{a}", "lock:{b}"])), Some(expected));
        let mixed = batch(&[renewals[0], ("lock:{b}", When::AfterMs(3000))], &["lock:{a}", "lock:{b}"]);
        let ordinary = batch(&[("key", When::LeaseMs(3000))], &["key"]);
        for other in
            [ordinary, batch(&renewals, &[]), batch(&renewals, &["lock:{a}", "lock:{a}"]), batch(&[], &[]), mixed]
        {
            assert_eq!(LeaseUse::of(&other), None);
        }
    }
}
