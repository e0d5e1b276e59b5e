//! The `CompareAndSet` request: writes or deletes one key if a condition on that key holds.

use kv_proto::errors::ServiceError;
use kv_proto::levels::FIRST;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{CompareAndSetRequest, CompareAndSetResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Operation, Versioned};

use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, KeyWrites, Keys, Kind, KindResponse, RouteInput,
    Routed, Verb, Write, condition, condition_bytes, entry_bytes, key_value, kind_mismatch, level_of,
    level_of_condition, put,
};
use crate::requests::validate::Violations;

impl Kind for CompareAndSetRequest {
    fn check(&self, violations: &mut Violations) {
        match &self.condition {
            Some(condition) => violations.condition(&"condition", condition),
            None => violations.add("condition", "is required: it names the key"),
        }
        if let Some(value) = &self.new_value {
            violations.value("new_value", value);
        }
        violations.expiry(&"expiry", self.expiry.as_ref());
        if self.expiry.is_some() && self.new_value.is_none() {
            violations.add("expiry", "requires new_value");
        }
    }

    fn bytes(&self) -> usize {
        self.condition.as_ref().map_or(0, condition_bytes) + self.new_value.as_ref().map_or(0, |value| value.len())
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.one(self.condition.as_ref().map_or(&[][..], |condition| &condition.key))
    }

    /// Also requires read permission, because a failed comparison returns the current value.
    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        let key: &[u8] = self.condition.as_ref().map_or(&[], |condition| &condition.key);
        touch(Verb::Read, KeyScope::Key(key)).and_then(|()| touch(Verb::Write, KeyScope::Key(key)))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        self.condition.iter().map(|condition| condition.key.as_ref()).collect()
    }

    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>) {
        if self.new_value.is_some() {
            visit(&mut self.expiry);
        }
    }

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        level_of(self.expiry.as_ref()).max(self.condition.as_ref().map_or(FIRST, level_of_condition))
    }
}

impl Write for CompareAndSetRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        let (Some(condition), Some(value)) = (&self.condition, &self.new_value) else { return KeyWrites::default() };
        KeyWrites::put(&condition.key, value, self.expiry.as_ref())
    }

    fn changes_keys(&self) -> bool {
        true
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        self.new_value.is_some()
    }

    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let Keys::One(key) = keys else { return Err(kind_mismatch()) };
        let condition = self.condition.as_ref().and_then(|wire| condition(wire, key));
        let condition = condition.ok_or_else(|| ServiceError::invalid("condition.expected", "is required"))?;
        let operation = match &self.new_value {
            Some(value) => put(key, value, self.expiry.as_ref()),
            None => Operation::Delete { key },
        };
        Ok((vec![condition], vec![operation]))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, _deleted: u32) -> Option<Response> {
        Some(Response::CompareAndSet(CompareAndSetResponse {
            header: Some(header),
            succeeded: true,
            commit_timestamp: commit.0,
            current: None,
        }))
    }

    fn refused(
        &self,
        header: ResponseHeader,
        _condition: u32,
        current: Option<Versioned>,
        clock: &Clock,
    ) -> Option<Response> {
        let key = self.condition.as_ref().map(|condition| condition.key.clone()).unwrap_or_default();
        Some(Response::CompareAndSet(CompareAndSetResponse {
            header: Some(header),
            succeeded: false,
            commit_timestamp: 0,
            current: current.map(|current| key_value(key, current, clock)),
        }))
    }
}

impl KindResponse for CompareAndSetResponse {
    fn bytes(&self) -> usize {
        self.current.as_ref().map_or(0, entry_bytes)
    }
}
