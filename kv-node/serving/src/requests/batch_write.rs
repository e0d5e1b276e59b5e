//! The `BatchWrite` request: atomically writes, deletes and adds to several keys if all its conditions hold.

use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::etcd::COPIED_REVISION_MAX;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::ETCD_COPIES;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation as WireOperation;
use kv_proto::pb::v1::{BatchWriteRequest, BatchWriteResponse, EtcdVersion, ResponseHeader, WriteOperation};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{EtcdOperation, Expiry, Operation, Versioned};

use super::writes::{Writes, for_each_expiry};
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, KeyWrites, Keys, Kind, KindResponse, RouteInput,
    Routed, Verb, Write, entry_bytes, key_value,
};
use crate::requests::local::Call;
use crate::requests::validate::{Violations, header_of};

/// The delay before a copy repeats a batch that reached the leader before the closing of its keyspace did.
const CATALOG_BACKOFF: Duration = Duration::from_millis(100);

fn writes(request: &BatchWriteRequest) -> Writes<'_> {
    Writes { conditions: &request.conditions, operations: &request.operations, otherwise: &[] }
}

/// Lets replicas ingest a batch that consists of unconditional puts without leases. Leaves any other batch as it is.
pub(super) fn mark_for_ingestion((conditions, operations): &mut Changes<'_>) {
    let is_plain_put = |operation: &Operation<'_>| {
        matches!(
            operation,
            Operation::Put { .. } | Operation::PutUntil { expiry: Expiry::After(_) | Expiry::At(_), .. }
        )
    };
    if conditions.is_empty() && operations.iter().all(is_plain_put) {
        operations.insert(0, Operation::Ingest);
    }
}

fn copied_version(operation: &WriteOperation) -> Option<EtcdVersion> {
    if let Some(WireOperation::Put(put)) = &operation.operation { put.etcd } else { None }
}

/// Makes a batch that copies into an etcd keyspace keep the source's attributes, and pause the keyspace's leases.
/// `operations` ends with one element for each operation of the request.
pub(super) fn mark_etcd_copy(
    request: &BatchWriteRequest,
    call: &Call<'_>,
    operations: &mut Vec<Operation<'_>>,
) -> Result<(), ServiceError> {
    if request.operations.iter().any(|operation| copied_version(operation).is_some()) {
        call.check_level(ETCD_COPIES)?;
    } else if header_of(&request.header).link == 0
        || request.operations.is_empty()
        || call.check_level(ETCD_COPIES).is_err()
    {
        return Ok(());
    }
    let state = call.shared.view.load().keyspace_by_id(call.space.id).and_then(|keyspace| keyspace.etcd);
    let state = state.unwrap_or_default();
    if !state.is_restoring && header_of(&request.header).link == 0 {
        let why = "the keyspace is open to etcd clients, and accepts copied entries only while it is restoring";
        return Err(ServiceError::NotReady { why: why.to_owned(), retry_after: CATALOG_BACKOFF });
    }
    let requested = operations.split_off(operations.len().saturating_sub(request.operations.len()));
    for (position, (mut operation, wire)) in requested.into_iter().zip(&request.operations).enumerate() {
        let copied = copied_version(wire);
        // The lease's holder is not the user that copies it, and has another user id in another cluster.
        if copied.is_some()
            && let Operation::PutUntil { expiry, .. } = &mut operation
            && let Expiry::OwnedLease { ms, .. } = *expiry
        {
            *expiry = Expiry::Lease(ms);
        }
        operations.push(operation);
        match copied.unwrap_or_default() {
            EtcdVersion { create_revision: 0, version: 0 } => {}
            EtcdVersion {
                create_revision: created @ 1..=COPIED_REVISION_MAX,
                version: version @ 1..=COPIED_REVISION_MAX,
            } => {
                operations.push(Operation::Etcd(EtcdOperation::Copied { created, version }));
            }
            EtcdVersion { .. } => {
                let why = format!("needs a create_revision and a version from 1 to {COPIED_REVISION_MAX}, or neither");
                return Err(ServiceError::invalid(format!("operations[{position}].put.etcd"), why));
            }
        }
    }
    operations.push(Operation::Etcd(EtcdOperation::Pause { generation: state.generation }));
    Ok(())
}

impl Kind for BatchWriteRequest {
    fn check(&self, violations: &mut Violations) {
        if self.operations.is_empty() && self.conditions.is_empty() {
            violations.add("operations", "is empty");
        }
        violations.count("operations", self.operations.len());
        violations.count("conditions", self.conditions.len());
        writes(self).check(violations);
    }

    fn bytes(&self) -> usize {
        writes(self).bytes()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        writes(self).route(input)
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        writes(self).check_access(touch, |put| {
            put.etcd.map_or(Ok(()), |_| touch(Verb::Write, KeyScope::Range(KeyRange::all())))
        })
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        writes(self).keys().map(AsRef::as_ref).collect()
    }

    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>) {
        for_each_expiry(&mut self.operations, visit);
    }

    fn batch(&self) -> Option<Writes<'_>> {
        Some(writes(self))
    }

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        writes(self).level()
    }
}

impl Write for BatchWriteRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::branches(&self.operations, &[])
    }

    fn changes_keys(&self) -> bool {
        writes(self).has_operations()
    }

    fn adds_data(&self, keyspace: &str) -> bool {
        writes(self).adds_data(keyspace)
    }

    fn stores_values(&self, keyspace: &str) -> bool {
        writes(self).stores_values(keyspace)
    }

    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        writes(self).changes(keys, Vec::new(), false)
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response> {
        Some(Response::BatchWrite(BatchWriteResponse {
            header: Some(header),
            succeeded: true,
            commit_timestamp: commit.0,
            deleted,
            ..Default::default()
        }))
    }

    fn refused(
        &self,
        header: ResponseHeader,
        condition: u32,
        current: Option<Versioned>,
        clock: &Clock,
    ) -> Option<Response> {
        Some(Response::BatchWrite(BatchWriteResponse {
            header: Some(header),
            failed_condition: condition,
            current: current.map(|current| key_value(writes(self).key_of(condition), current, clock)),
            ..Default::default()
        }))
    }
}

impl KindResponse for BatchWriteResponse {
    fn bytes(&self) -> usize {
        self.current.as_ref().map_or(0, entry_bytes)
            + self.bound_violation.as_ref().map_or(0, |violation| violation.key.len())
            + size_of_val(self.values.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use kv_raft::command::{Condition, Expected};

    use super::*;

    #[test]
    fn only_unconditional_puts_without_leases_are_marked_for_ingestion() {
        let is_marked = |mut changes: Changes<'static>| {
            mark_for_ingestion(&mut changes);
            matches!(changes.1.first(), Some(Operation::Ingest))
        };
        let put = || Operation::Put { key: b"a", value: b"1" };
        let until = |expiry| Operation::PutUntil { key: b"b", value: b"2", expiry };
        assert!(is_marked((vec![], vec![put(), until(Expiry::At(7))])));
        assert!(!is_marked((vec![], vec![put(), until(Expiry::Lease(7))])));
        assert!(!is_marked((vec![], vec![put(), Operation::Delete { key: b"b" }])));
        assert!(!is_marked((vec![Condition { key: b"a", expected: Expected::NoOthers(b"b") }], vec![put()])));
    }
}
