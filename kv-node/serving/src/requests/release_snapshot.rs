//! The `ReleaseSnapshot` request: drops the pins of a snapshot before they expire.
//!
//! Not here: sending one such request to each shard of the keyspace (`serve::release_snapshot`).

use kv_node_state::router::no_shard;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::levels::SNAPSHOT_RELEASE;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ReleaseSnapshotRequest, ReleaseSnapshotResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::admin_command::PinId;
use kv_raft::command::Operation;

use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write,
};
use crate::requests::local::Call;
use crate::requests::validate::Violations;

impl Kind for ReleaseSnapshotRequest {
    fn check(&self, violations: &mut Violations) {
        if self.all == (self.pin_id != 0) {
            violations.add("pin_id", "set exactly one of pin_id and all");
        }
    }

    fn bytes(&self) -> usize {
        0
    }

    /// Fails with `CrossShard` for a client's request, which the receiving node divides among the shards.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        if self.kept.is_none() {
            return Err(ServiceError::CrossShard { first: ShardId(0), second: ShardId(0) });
        }
        Ok((input.routing.shard_by_id(input.header)?.ok_or_else(no_shard)?, Keys::Many(Vec::new())))
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Read, if self.kept.is_some() { KeyScope::NodesOnly } else { KeyScope::Some })
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn may_span_shards(&self) -> bool {
        true
    }

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        SNAPSHOT_RELEASE
    }
}

impl Write for ReleaseSnapshotRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::default()
    }

    fn changes_keys(&self) -> bool {
        false
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        false
    }

    fn needs_disk_space(&self) -> bool {
        false
    }

    /// The shard that took over keys also has their pins. `STALE_ROUTE` would only make this node repeat the same part.
    fn confirm_response(&self, call: &Call<'_>, _response: &mut Response) -> Result<(), ServiceError> {
        if self.kept.as_ref().is_some_and(|kept| !call.holds_kept(kept)) {
            return Err(ServiceError::ShardNotFound { shard: call.shard.id() });
        }
        Ok(())
    }

    fn changes<'k>(&'k self, _keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let only = (!self.all).then_some(PinId { user: self.user, number: self.pin_id });
        Ok((Vec::new(), vec![Operation::Unpin { only }]))
    }

    fn applied(&self, header: ResponseHeader, _commit: Timestamp, _deleted: u32) -> Option<Response> {
        Some(Response::ReleaseSnapshot(ReleaseSnapshotResponse { header: Some(header) }))
    }
}

impl KindResponse for ReleaseSnapshotResponse {
    fn bytes(&self) -> usize {
        0
    }
}
