//! Runs one step of a range deletion, on the node that received it.
//!
//! Invariants: a step commits at most one batch or tombstone; with a session, that write comes from the request's
//! cursor, so that a retry cannot delete other keys.
//!
//! Not here: choosing the scans and writes (`requests::delete_range::deletion`).

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::try_join_all;
use kv_node_state::errors::internal;
use kv_node_state::router::Space;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::levels::RANGE_CALLS;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{DeleteRangeRequest, DeleteRangeResponse, GetRequest, KeyValue, RequestHeader, ResponseHeader};
use tokio::time::Instant;

use super::Server;
use crate::requests::delete_range::deletion::{Deletion, Phase};
use crate::requests::delete_range::listed_key::{is_confirmed, lookup};
use crate::requests::{self, encryption, local, validate};

/// The most concurrent reads with which a deletion classifies ambiguous keys. Each may return a value of the maximum size.
const LOOKUPS_MAX: usize = 16;

impl Server {
    /// Serves an authorized step of a range deletion.
    pub(super) async fn delete_range(
        &self,
        request: &DeleteRangeRequest,
        space: &Space,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let view = self.shared.view.load_full();
        local::check_level(&self.shared, &view, RANGE_CALLS)?;
        let header = validate::header_of(&request.header);
        let space = self.shared.routing(&view).confirm(space, header)?;
        let level = self.shared.host.context().level();
        let mut deletion = Deletion::new(request, space, level, |range| view.shards_in(range).len(), rand::random())?;
        let may_delete = header.session.is_none() || deletion.phase() != Phase::List;
        let listed_at = self.list_for_deletion(&mut deletion, &space, deadline).await?;
        let mut response = DeleteRangeResponse::default();
        match deletion.phase() {
            Phase::Delete if request.dry_run => {
                response.deleted = deletion.batch_keys();
                deletion.deleted();
            }
            Phase::Delete if may_delete => response = self.delete_listed(&mut deletion, &space, deadline).await?,
            Phase::Tombstone if may_delete => response = self.send_tombstone(&mut deletion, &space, deadline).await?,
            Phase::List | Phase::Delete | Phase::Tombstone | Phase::Done => {}
        }
        let timestamp = response.header.map_or(listed_at, |header| header.timestamp);
        Ok(Response::DeleteRange(DeleteRangeResponse {
            header: Some(ResponseHeader { node_id: self.shared.node().0, timestamp, ..ResponseHeader::default() }),
            cursor: deletion.cursor(),
            atomic: deletion.phase() == Phase::Done && deletion.is_atomic(),
            ..response
        }))
    }

    /// Lists keys until a write is ready, or for a third of the remaining time. Returns the highest timestamp seen.
    async fn list_for_deletion(
        &self,
        deletion: &mut Deletion<'_>,
        space: &Space,
        deadline: Instant,
    ) -> Result<u64, ServiceError> {
        let until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 3;
        let mut seen = 0;
        while deletion.phase() == Phase::List {
            let scan = Request::Scan(deletion.scan());
            let Response::Scan(page) = Box::pin(self.execute(&scan, space, deadline)).await? else {
                return Err(internal("a scan had a response of another kind", Outcome::NotApplied));
            };
            seen = seen.max(page.header.map_or(0, |header| header.timestamp));
            deletion.confirmed =
                self.confirm_user_keys(requests::header(&scan), space, &page.entries, deadline).await?;
            let view = self.shared.view.load();
            let shard = page.header.and_then(|header| view.shard(ShardId(header.shard_id)));
            let shard_end = shard.map(|shard| shard.range.end().clone()).unwrap_or_default();
            deletion.listed(page, &shard_end, self.shared.clock.millis_or_wall());
            if Instant::now() >= until {
                break;
            }
        }
        Ok(seen)
    }

    /// Returns the listed keys that are users' keys, although a lock or a consumer group could have their names.
    async fn confirm_user_keys(
        &self,
        header: &RequestHeader,
        space: &Space,
        entries: &[KeyValue],
        deadline: Instant,
    ) -> Result<BTreeSet<Bytes>, ServiceError> {
        let ambiguous: Vec<_> =
            entries.iter().filter_map(|entry| Some((entry, lookup(entry, space.is_redis_copy)?))).collect();
        let mut confirmed = BTreeSet::new();
        for chunk in ambiguous.chunks(LOOKUPS_MAX) {
            let mut reads = Vec::new();
            for (_, key) in chunk {
                reads.push(self.read_decrypted(header, space, key.clone(), deadline));
            }
            let results = try_join_all(reads).await?;
            for ((entry, _), found) in chunk.iter().zip(results) {
                if is_confirmed(entry, found.as_ref()) {
                    confirmed.insert(entry.key.clone());
                }
            }
        }
        Ok(confirmed)
    }

    async fn read_decrypted(
        &self,
        header: &RequestHeader,
        space: &Space,
        key: Bytes,
        deadline: Instant,
    ) -> Result<Option<KeyValue>, ServiceError> {
        let get =
            Request::Get(GetRequest { header: Some(RequestHeader { reserve: 0, ..header.clone() }), key, read: None });
        let mut response = Box::pin(self.execute(&get, space, deadline)).await?;
        if let Some(cipher) = self.shared.cipher_for(space)? {
            encryption::decrypt(&mut response, &cipher)?;
        }
        let Response::Get(found) = response else {
            return Err(internal("a get had a response of another kind", Outcome::NotApplied));
        };
        Ok(found.entry)
    }

    async fn delete_listed(
        &self,
        deletion: &mut Deletion<'_>,
        space: &Space,
        deadline: Instant,
    ) -> Result<DeleteRangeResponse, ServiceError> {
        let batch = Request::BatchWrite(deletion.batch());
        let mut response = DeleteRangeResponse::default();
        match Box::pin(self.execute(&batch, space, deadline)).await {
            Ok(Response::BatchWrite(written)) if written.succeeded => {
                // The shards' counts are inexact for a retry after a split or merge. Conditions make them unnecessary.
                let listed = deletion.batch_keys();
                response.deleted = if deletion.is_atomic() { listed } else { listed.min(written.deleted.into()) };
                response.commit_timestamp = if listed == 0 { 0 } else { written.commit_timestamp };
                response.header = written.header;
                deletion.adjust_batch_size(self.shared.clock.millis_or_wall());
                deletion.committed(written.commit_timestamp);
            }
            Ok(_) => deletion.conflicted(),
            Err(error) if spans_too_many_shards(&error) => deletion.conflicted(),
            Err(error) => return Err(error),
        }
        Ok(response)
    }

    async fn send_tombstone(
        &self,
        deletion: &mut Deletion<'_>,
        space: &Space,
        deadline: Instant,
    ) -> Result<DeleteRangeResponse, ServiceError> {
        let tombstone = Request::DeleteRange(deletion.tombstone()?);
        let Response::DeleteRange(written) = Box::pin(self.execute(&tombstone, space, deadline)).await? else {
            return Err(internal("a tombstone had a response of another kind", Outcome::Unknown));
        };
        deletion.committed(written.commit_timestamp);
        Ok(written)
    }
}

/// Returns whether splits have spread a batch over more shards than a transaction may have. Nothing else can make its
/// operations invalid.
fn spans_too_many_shards(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Invalid { violations } if violations.iter().any(|found| found.field == "operations"))
}
