//! The `TakeTurn` request: a transaction that lost a conflict waits in the keyspace's retry queue, so that it does not
//! starve. A request without keys ends its turn.

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{TakeTurnRequest, TakeTurnResponse};

use super::{AccessCheck, AccessError, ExpiryVisitor, KeyScope, Kind, KindResponse, RouteInput, Routed, Verb};
use crate::requests::local::Call;
use crate::requests::validate::{self, Violations};

impl Kind for TakeTurnRequest {
    fn check(&self, violations: &mut Violations) {
        if self.header.as_ref().is_none_or(|header| header.reserve == 0) {
            violations.add("header.reserve", "is required: it names the transaction");
        }
        violations.count("keys", self.keys.len());
        for (position, key) in self.keys.iter().enumerate() {
            violations.key(&format!("keys[{position}]"), key);
        }
    }

    fn bytes(&self) -> usize {
        self.keys.iter().map(|key| key.len()).sum()
    }

    /// A keyspace's retry queue is on the leader of the shard that owns the empty key.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.one(b"")
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        self.keys.iter().try_for_each(|key| touch(Verb::Read, KeyScope::Key(key)))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}
}

impl KindResponse for TakeTurnResponse {
    fn bytes(&self) -> usize {
        0
    }
}

pub(super) async fn read(turn: &TakeTurnRequest, call: &Call<'_>) -> Result<TakeTurnResponse, ServiceError> {
    let owner = validate::header_of(&turn.header).reserve;
    if turn.keys.is_empty() {
        call.contention.retry_queue.end(owner);
    } else {
        let keys: Vec<Bytes> = turn.keys.iter().map(|key| call.space.encode(key)).collect();
        if !call.contention.retry_queue.take(owner, keys, call.deadline).await {
            return Err(kv_node_state::errors::locked(call.shard.id()));
        }
    }
    Ok(TakeTurnResponse { header: Some(call.header()) })
}
