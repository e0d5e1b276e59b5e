//! The `Transact` request: an atomic if/then/else like etcd's `Txn`. Applies `operations` if all conditions hold, and
//! `otherwise` if any fails.

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ResponseHeader, TransactRequest, TransactResponse};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::Versioned;

use super::writes::{Writes, for_each_expiry};
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyWrites, Keys, Kind, KindResponse, RouteInput, Routed,
    TransactionReply, Write,
};
use crate::requests::validate::Violations;

fn writes(request: &TransactRequest) -> Writes<'_> {
    Writes { conditions: &request.conditions, operations: &request.operations, otherwise: &request.otherwise }
}

impl Kind for TransactRequest {
    fn check(&self, violations: &mut Violations) {
        if self.operations.is_empty() && self.otherwise.is_empty() && self.conditions.is_empty() {
            violations.add("operations", "is empty");
        }
        violations.count("conditions", self.conditions.len());
        violations.count("operations", self.operations.len() + self.otherwise.len());
        writes(self).check(violations);
        for (field, operations) in [("operations", &self.operations), ("otherwise", &self.otherwise)] {
            if let Some(position) = operations.iter().position(|operation| operation.as_add().is_some()) {
                violations
                    .add(format!("{field}[{position}].add"), "is not allowed in an if/else transaction: use a batch");
            }
        }
    }

    fn bytes(&self) -> usize {
        writes(self).bytes()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        writes(self).route(input)
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        writes(self).check_access(touch, |_| Ok(()))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        writes(self).keys().map(AsRef::as_ref).collect()
    }

    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>) {
        for_each_expiry(&mut self.operations, visit);
        for_each_expiry(&mut self.otherwise, visit);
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

impl Write for TransactRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::branches(&self.operations, &self.otherwise)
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
        writes(self).changes(keys, Vec::new(), !self.otherwise.is_empty())
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response> {
        Some(answer(header, true, commit, deleted))
    }

    fn refused(
        &self,
        header: ResponseHeader,
        _condition: u32,
        _current: Option<Versioned>,
        _clock: &Clock,
    ) -> Option<Response> {
        Some(answer(header, false, Timestamp(0), 0))
    }

    fn transaction_reply(&self, header: ResponseHeader, transaction_reply: TransactionReply) -> Option<Response> {
        let TransactionReply::Otherwise { commit, deleted } = transaction_reply else { return None };
        Some(answer(header, false, commit, deleted))
    }
}

fn answer(header: ResponseHeader, succeeded: bool, commit: Timestamp, deleted: u32) -> Response {
    Response::Transact(TransactResponse { header: Some(header), succeeded, commit_timestamp: commit.0, deleted })
}

impl KindResponse for TransactResponse {
    fn bytes(&self) -> usize {
        0
    }
}
