//! The `Delete` request: deletes one key.

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{DeleteRequest, DeleteResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Operation;

use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write, kind_mismatch,
};
use crate::requests::validate::Violations;

impl Kind for DeleteRequest {
    fn check(&self, violations: &mut Violations) {
        violations.key("key", &self.key);
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.one(&self.key)
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Write, KeyScope::Key(&self.key))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        vec![&self.key]
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }
}

impl Write for DeleteRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::default()
    }

    fn changes_keys(&self) -> bool {
        true
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        false
    }

    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let Keys::One(key) = keys else { return Err(kind_mismatch()) };
        Ok((vec![], vec![Operation::Delete { key }]))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response> {
        Some(Response::Delete(DeleteResponse {
            header: Some(header),
            commit_timestamp: commit.0,
            deleted: deleted > 0,
        }))
    }
}

impl KindResponse for DeleteResponse {
    fn bytes(&self) -> usize {
        0
    }
}
