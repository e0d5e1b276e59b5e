//! The `TakeSnapshot` request: pins one MVCC timestamp at which all shards of a keyspace can be read consistently.

use kv_node_state::errors;
use kv_node_state::router::no_shard;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::keys;
use kv_proto::levels::{SCHEDULES, TRANSACTIONS};
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ResponseHeader, TakeSnapshotRequest, TakeSnapshotResponse};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Operation;

use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write,
};
use crate::requests::local::Call;
use crate::requests::validate::Violations;

/// An export renews this timestamp to learn whether the cluster supports renewals. It must not pin the whole history of
/// a shard whose safepoint is still 0.
const PROBE_TIMESTAMP: Timestamp = Timestamp(1);

impl Kind for TakeSnapshotRequest {
    fn check(&self, violations: &mut Violations) {
        if !(1..=SNAPSHOT_MS_MAX).contains(&self.keep_ms) {
            violations.add("keep_ms", format!("is {}; between 1 and {SNAPSHOT_MS_MAX}", self.keep_ms));
        }
        if let Some(pin) = &self.pin {
            super::pins::check(pin, violations);
        }
    }

    fn bytes(&self) -> usize {
        0
    }

    /// Routes to the keyspace's only shard. Fails with `CrossShard` if there are several.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        let first = input.routing.view.shard_of_key(keys::keyspace_range(input.space.id).start());
        let first = first.ok_or_else(no_shard)?;
        if input.routing.holds_more(input.space, first.range.end()) {
            let second = input.routing.view.shard_of_key(first.range.end()).map_or(ShardId(0), |second| second.id());
            return Err(ServiceError::CrossShard { first: first.id(), second });
        }
        Ok((first, Keys::Many(Vec::new())))
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Read, KeyScope::Some)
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
        if self.since == 0 { TRANSACTIONS } else { SCHEDULES }
    }
}

/// Returns the operations that pin a snapshot, plus the history from `since` if that is nonzero. Returns none if
/// `keep_ms` is 0.
pub(super) fn pin_operations<'k>(keep_ms: u64, since: u64) -> impl Iterator<Item = Operation<'k>> {
    let since = (keep_ms > 0 && since > 0).then_some(Operation::Since { at: Timestamp(since) });
    (keep_ms > 0).then_some(Operation::PinSnapshot { keep_ms }).into_iter().chain(since)
}

/// Lets a renewal pin a snapshot that only the retention has kept.
pub(super) fn extend_if_readable(operations: &mut [Operation<'_>]) {
    for operation in operations {
        if let Operation::Since { at } = *operation
            && at != PROBE_TIMESTAMP
        {
            *operation = Operation::SinceReadable { at };
        }
    }
}

impl Write for TakeSnapshotRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::default()
    }

    fn changes_keys(&self) -> bool {
        false
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        false
    }

    /// A snapshot must cover the whole range that it was routed for, or be taken again.
    fn confirm_response(&self, call: &Call<'_>, _response: &mut Response) -> Result<(), ServiceError> {
        if call.holds(&call.shard.range) { Ok(()) } else { Err(errors::range_changed()) }
    }

    fn changes<'k>(&'k self, _keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        Ok((Vec::new(), pin_operations(self.keep_ms, self.since).collect()))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, _deleted: u32) -> Option<Response> {
        Some(Response::TakeSnapshot(TakeSnapshotResponse { header: Some(header), snapshot_timestamp: commit.0 }))
    }
}

impl KindResponse for TakeSnapshotResponse {
    fn bytes(&self) -> usize {
        0
    }
}
