//! The `DeleteRange` request: one step of deleting the keys of a prefix or range.
//!
//! The receiving node coordinates a client's step. Only the request of a [`tombstone`], or of a deletion of [`heads`],
//! is routed to a shard.
//!
//! Not here: sending a step's scans and writes (`serve::delete_range`).

pub mod deletion;
pub(crate) mod heads;
pub(crate) mod listed_key;
mod batch_size;
mod tombstone;

use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::keyspace_range;
use kv_proto::levels::{RANGE_TOMBSTONES, REDIS_FLUSH};
use kv_proto::limits::DELETE_RANGE_BYTES_MAX;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{DeleteRangeRequest, DeleteRangeResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Operation;

use self::deletion::listing;
use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write, kind_mismatch, scan,
};
use crate::requests::validate::{self, Violations};

impl Kind for DeleteRangeRequest {
    fn check(&self, violations: &mut Violations) {
        listing(self).check(violations);
        let is_bounded = !self.audit_keys().is_empty();
        if self.all && is_bounded {
            violations.add("all", "cannot be combined with prefix, start or end");
        } else if !self.all && !is_bounded {
            violations.add("prefix", "is empty, as are start and end: set `all` to delete every key");
        }
        if validate::header_of(&self.header).shard_id != 0 {
            violations.add("header.shard_id", "must be 0, because a range may span shards");
        }
    }

    fn bytes(&self) -> usize {
        self.cursor.len() + DELETE_RANGE_BYTES_MAX
    }

    /// Routes a tombstone or a deletion of heads by its first key. Any other request fails with `CrossShard`, which makes
    /// the receiving node coordinate it.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        let range = match (input.refuse_redis("SCAN and UNLINK, or FLUSHDB"), heads::first_of(self)) {
            // Only a Redis database has heads.
            (Err(_), Some(first)) => {
                KeyRange::new(input.space.encode(&first), keyspace_range(input.space.id).end().clone())
            }
            (Err(refusal), None) => return Err(refusal),
            (Ok(()), _) => {
                tombstone::range_of(self).and_then(|range| input.space.range(range.start(), range.end(), 0).ok())
            }
        };
        let range = range.ok_or(ServiceError::CrossShard { first: ShardId(0), second: ShardId(0) })?;
        let keys = Keys::WithRanges { keys: vec![range.start().clone()], ends: vec![range.end().clone()] };
        Ok((input.routing.shard_of(input.header, range.start())?, keys))
    }

    /// A range deletion is also a read, because its cursor names keys.
    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        let (start, end) = scan::ranges::user_keys(&listing(self));
        let range = KeyRange::new(start, end).unwrap_or_else(KeyRange::all);
        touch(Verb::Write, KeyScope::Range(range.clone()))?;
        touch(Verb::Read, KeyScope::Range(range))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        [&self.prefix, &self.start, &self.end]
            .into_iter()
            .filter(|bound| !bound.is_empty())
            .map(AsRef::as_ref)
            .collect()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn may_span_shards(&self) -> bool {
        true
    }

    fn write(&self) -> Option<&dyn Write> {
        if self.dry_run { None } else { Some(self) }
    }

    /// Only a tombstone or a deletion of heads enters the Raft log.
    fn level(&self) -> u32 {
        if heads::first_of(self).is_some() { REDIS_FLUSH } else { RANGE_TOMBSTONES }
    }
}

impl Write for DeleteRangeRequest {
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
        let Keys::WithRanges { keys, ends } = keys else { return Err(kind_mismatch()) };
        let (start, end) = keys.first().zip(ends.first()).ok_or_else(kind_mismatch)?;
        let operation = match heads::first_of(self) {
            Some(_) => Operation::DeleteHeads { start, end },
            None => Operation::DeleteRange { start, end },
        };
        Ok((Vec::new(), vec![operation]))
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response> {
        Some(Response::DeleteRange(DeleteRangeResponse {
            header: Some(header),
            deleted: deleted.into(),
            commit_timestamp: commit.0,
            ..DeleteRangeResponse::default()
        }))
    }
}

impl KindResponse for DeleteRangeResponse {
    fn bytes(&self) -> usize {
        self.cursor.len()
    }
}
