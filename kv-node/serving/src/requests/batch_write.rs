//! The `BatchWrite` request: atomically writes and deletes several keys if all its conditions hold.

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{BatchWriteRequest, BatchWriteResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Expiry, Operation, Versioned};

use super::writes::{Writes, for_each_expiry};
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyWrites, Keys, Kind, KindResponse, RouteInput, Routed, Write,
    entry_bytes, key_value,
};
use crate::requests::validate::Violations;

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
        writes(self).check_access(touch)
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
