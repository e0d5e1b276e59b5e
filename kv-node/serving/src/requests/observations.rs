//! Finds the facts about a completed request that `kvctl advise` needs. Does no I/O.
//!
//! Invariants: the keys of leases, locks, consumer groups and replication are never reported.
//!
//! Not here: Redis commands (`redis::submit`); whose requests count (`serve::queries`).

use kv_node_state::observe::activity::observation::{LARGE_VALUE_BYTES, Observation, common_prefix};
use kv_node_state::router::ReplicaRequirement;
use kv_proto::ids::LEASE_PREFIX;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{BatchWriteRequest, Condition, KeyValue};
use kv_proto::reserved_keys::{Deleted, Row};
use rand::seq::IndexedRandom as _;

use super::{audit_keys, is_write, key_writes, kind, need, response_bytes};

/// Returns whether a response calls for [`observe`], even if its request is small and not sampled.
#[inline]
#[must_use]
pub fn is_noteworthy(response: &Response) -> bool {
    match response {
        Response::Scan(_) => true,
        Response::Get(_) | Response::BatchGet(_) => response_bytes(response) >= LARGE_VALUE_BYTES,
        Response::CompareAndSet(written) => !written.succeeded,
        Response::BatchWrite(written) => !written.succeeded || is_coordinated(response),
        Response::Transact(written) => !written.succeeded || is_coordinated(response),
        Response::Put(_)
        | Response::Delete(_)
        | Response::DeleteRange(_)
        | Response::Increment(_)
        | Response::Participate(_)
        | Response::TakeSnapshot(_)
        | Response::ReleaseSnapshot(_)
        | Response::TakeTurn(_)
        | Response::Etcd(_)
        | Response::Oversized(_)
        | Response::Failure(_) => false,
    }
}

/// Returns the observations about a request and its response.
pub fn observe<'r>(
    request: &'r Request,
    response: &'r Response,
    is_sampled: bool,
) -> impl Iterator<Item = Observation<'r>> {
    let all = [
        scan(request, response),
        large_value(request, response),
        conflict(request, response),
        cross_shard(request, response),
        if is_sampled { sample(request) } else { None },
    ];
    all.into_iter().flatten().filter(|seen| !is_internal(seen.key) && seen.key != LEASE_PREFIX.as_bytes())
}

/// Only the response of a cross-shard transaction's coordinator has no shard epoch.
fn is_coordinated(response: &Response) -> bool {
    response.header().is_some_and(|header| header.epoch == 0)
}

fn scan<'r>(request: &'r Request, response: &Response) -> Option<Observation<'r>> {
    let (Request::Scan(scan), Response::Scan(page)) = (request, response) else { return None };
    let prefix = if scan.prefix.is_empty() { common_prefix(&scan.start, &scan.end) } else { &scan.prefix[..] };
    let returned = page.count.unwrap_or(page.entries.len() as u64);
    Some(Observation::scan(prefix, &scan.pattern, page.examined.into(), returned))
}

fn large_value<'r>(request: &'r Request, response: &'r Response) -> Option<Observation<'r>> {
    let read: &[KeyValue] = if let Response::Get(found) = response {
        found.entry.as_slice()
    } else if let Response::BatchGet(found) = response {
        &found.entries
    } else {
        &[]
    };
    let written = key_writes(request).filter_map(|write| Some((&write.key[..], write.value_bytes?)));
    Observation::large_value(read.iter().map(|entry| (&entry.key[..], entry.value.len())).chain(written))
}

fn conflict<'r>(request: &'r Request, response: &Response) -> Option<Observation<'r>> {
    // A failed test for existence is the expected result of deduplication, not a lost race.
    let compares = |condition: &&Condition| {
        !matches!(
            condition.expected,
            Some(
                Expected::Exists(_)
                    | Expected::AbsenceVersion(_)
                    | Expected::AbsentUntilMs(_)
                    | Expected::NoOtherHeads(_)
            )
        )
    };
    let failed = match (request, response) {
        (Request::CompareAndSet(write), Response::CompareAndSet(result)) if !result.succeeded => {
            write.condition.as_ref()
        }
        (Request::BatchWrite(write), Response::BatchWrite(result)) if !result.succeeded => {
            write.conditions.get(result.failed_condition as usize).filter(|_| result.bound_violation.is_none())
        }
        // This response does not say which condition failed.
        (Request::Transact(write), Response::Transact(result)) if !result.succeeded && write.otherwise.is_empty() => {
            write.conditions.iter().find(compares)
        }
        (_, _) => None,
    };
    failed.filter(compares).map(|condition| Observation::conflict(&condition.key))
}

/// Describes a batch that failed because other transactions kept its keys locked. The error names no key, so this picks
/// the first counter, or else the first key written.
#[must_use]
pub fn lock_conflict(request: &Request) -> Option<Observation<'_>> {
    let Request::BatchWrite(BatchWriteRequest { operations, .. }) = request else { return None };
    let key = operations.iter().find(|operation| operation.as_add().is_some()).or(operations.first())?.key();
    (!is_internal(key)).then(|| Observation::conflict(key))
}

/// Returns whether a key has a name that leases, locks, consumer groups or replication use.
fn is_internal(key: &[u8]) -> bool {
    Row::named(key).class(false).handling().deleted == Deleted::Never
}

fn cross_shard<'r>(request: &'r Request, response: &Response) -> Option<Observation<'r>> {
    let batch = kind(request).batch().filter(|_| is_coordinated(response))?;
    let keys = Some(audit_keys(request)).filter(|keys| !keys.iter().any(|key| is_internal(key)))?;
    Observation::cross_shard(&keys, !batch.conditions.is_empty())
}

/// Picks one key of a request. Reads that any replica serves do not load one leader, so they have none.
fn sample(request: &Request) -> Option<Observation<'_>> {
    let key = *audit_keys(request).choose(&mut rand::rng())?;
    matches!(need(request), ReplicaRequirement::Leader).then(|| Observation::sample(key, is_write(request)))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::write_operation::Operation;
    use kv_proto::pb::v1::{AddOperation, DeleteOperation, WriteOperation};

    use super::*;

    #[test]
    fn a_lock_conflict_names_the_counter_and_not_the_receipt() {
        let receipt = Operation::Delete(DeleteOperation { key: "receipt".into() });
        let balance = Operation::Add(AddOperation { key: "balance".into(), ..Default::default() });
        for (operations, key) in [(vec![receipt.clone(), balance], "balance"), (vec![receipt], "receipt")] {
            let operations = operations.into_iter().map(|one| WriteOperation { operation: Some(one) }).collect();
            let batch = Request::BatchWrite(BatchWriteRequest { operations, ..Default::default() });
            assert_eq!(lock_conflict(&batch), Some(Observation::conflict(key.as_bytes())));
        }
    }
}
