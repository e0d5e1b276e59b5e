//! The `Put` request: writes one key.

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{PutRequest, PutResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;

use super::{
    Changes, ExpiryVisitor, KeyWrites, Keys, Kind, KindResponse, Reach, Routed, Touch, Verb, Way, Write, level_of,
    mixed_up, put,
};
use crate::requests::validate::Faults;

impl Kind for PutRequest {
    fn check(&self, faults: &mut Faults) {
        faults.key("key", &self.key);
        faults.value("value", &self.value);
        faults.expiry(&"expiry", self.expiry.as_ref());
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    fn route<'s>(&self, way: &Way<'s, '_>) -> Routed<'s> {
        way.one(&self.key)
    }

    fn reaches(&self, touch: Touch<'_>) -> Result<(), ServiceError> {
        touch(Verb::Write, Reach::Key(&self.key))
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

    fn asks_for_values(&self) -> bool {
        false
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
        let Keys::One(key) = keys else { return Err(mixed_up()) };
        Ok((vec![], vec![put(key, &self.value, self.expiry.as_ref())]))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, _deleted: u32) -> Response {
        Response::Put(PutResponse { header: Some(header), commit_timestamp: commit.0 })
    }
}

impl KindResponse for PutResponse {
    fn bytes(&self) -> usize {
        0
    }
}
