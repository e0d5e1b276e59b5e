//! The `Put` request: writes one key.

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{PutRequest, PutResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;

use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, KeyWrites, Keys, Kind, KindResponse, RouteInput,
    Routed, Verb, Write, kind_mismatch, level_of, put,
};
use crate::requests::validate::Violations;

impl Kind for PutRequest {
    fn check(&self, violations: &mut Violations) {
        violations.key("key", &self.key);
        violations.value("value", &self.value);
        violations.expiry(&"expiry", self.expiry.as_ref());
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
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

    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>) {
        visit(&mut self.expiry);
    }

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        level_of(self.expiry.as_ref())
    }
}

impl Write for PutRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::put(&self.key, &self.value, self.expiry.as_ref())
    }

    fn changes_keys(&self) -> bool {
        true
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        true
    }

    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let Keys::One(key) = keys else { return Err(kind_mismatch()) };
        Ok((vec![], vec![put(key, &self.value, self.expiry.as_ref())]))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, _deleted: u32) -> Option<Response> {
        Some(Response::Put(PutResponse { header: Some(header), commit_timestamp: commit.0 }))
    }
}

impl KindResponse for PutResponse {
    fn bytes(&self) -> usize {
        0
    }
}
