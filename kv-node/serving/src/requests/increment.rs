//! The `Increment` request: adds to one decimal counter, without bounds.
//!
//! Not here: the arithmetic (`counters`); queueing and proposing (`serve::counters`).

use kv_proto::errors::ServiceError;
use kv_proto::levels::COUNTERS;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{IncrementRequest, IncrementResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Operation;

use super::counters::check_counter;
use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write, expiry, kind_mismatch,
};
use crate::requests::validate::Violations;

impl Kind for IncrementRequest {
    fn check(&self, violations: &mut Violations) {
        violations.key("key", &self.key);
        violations.expiry(&"expiry", self.expiry.as_ref());
        check_counter(&"", &self.key, self.expiry.as_ref(), violations);
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.refuse_redis("INCRBY")?;
        input.one(&self.key)
    }

    /// An increment is also a read, because it returns the value.
    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Write, KeyScope::Key(&self.key))?;
        touch(Verb::Read, KeyScope::Key(&self.key))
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
        COUNTERS
    }
}

impl Write for IncrementRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::put(&self.key, &[], self.expiry.as_ref())
    }

    fn changes_keys(&self) -> bool {
        true
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        true
    }

    /// The leader fills in the value (`counters`).
    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let Keys::One(key) = keys else { return Err(kind_mismatch()) };
        Ok((Vec::new(), vec![Operation::SetCounter { key, value: None, expiry: expiry(self.expiry.as_ref()) }]))
    }

    fn applied(&self, _header: ResponseHeader, _commit: Timestamp, _deleted: u32) -> Option<Response> {
        None
    }
}

impl KindResponse for IncrementResponse {
    fn bytes(&self) -> usize {
        0
    }
}
