//! Serves the etcd calls that only read, from one view. Read-only transactions use the evaluator of the log.
//!
//! Not here: choosing a view that is recent enough (kv-node, `requests::etcd`).

use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::{PAGE_BYTES_MAX, PAGE_ENTRIES_MAX};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Refusal, Reply};
use kv_proto::timestamp::Timestamp;

use super::txn::{Evaluator, RETURNED_BYTES, State, Visitor, Work};
use crate::command::Versioned;
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{CallError, DataError, EtcdShard, ReadView, RowHeader, ScanSpec};

impl ReadView {
    /// Returns the current revision, or `None` outside etcd keyspaces.
    #[must_use]
    pub fn revision(&self) -> Option<i64> {
        self.progress().revisions.map(|revisions| revisions.current)
    }

    /// Returns whether the shard must raise its revisions before it serves an etcd call in this generation.
    #[must_use]
    pub fn must_raise(&self, generation: u64) -> bool {
        self.progress().revisions.is_some_and(|revisions| revisions.must_raise(generation))
    }

    /// Serves a call from memory, or returns `None`. Never blocks. The caller adds the content of a status.
    pub fn etcd_read_cached(&self, call: &Call) -> Result<Option<Reply>, DataError> {
        let shard = self.etcd_shard()?;
        self.read_cached(&shard, call).transpose().map(|result| self.reply(shard, result)).transpose()
    }

    /// Serves a call at the time `now`. Blocking.
    pub fn etcd_read(&self, call: &Call, now: Timestamp) -> Result<Reply, DataError> {
        let shard = self.etcd_shard()?;
        let result = self.read_stored(&shard, call, now);
        self.reply(shard, result)
    }

    fn etcd_shard(&self) -> Result<EtcdShard, DataError> {
        EtcdShard::of(self.progress()).ok_or_else(|| DataError::Failed("the shard counts no revisions".to_owned()))
    }

    fn read_cached(&self, shard: &EtcdShard, call: &Call) -> Result<Option<Reply>, CallError> {
        let mut reply = Reply::default();
        match &call.kind {
            Some(Kind::Page(request)) => reply.page = self.cached_page(shard, request)?,
            Some(Kind::Events(request)) => reply.events = self.buffered_events(shard, request)?,
            Some(Kind::Status(_)) => return Ok(Some(reply)),
            _ => {}
        }
        Ok((reply.page.is_some() || reply.events.is_some()).then_some(reply))
    }

    fn read_stored(&self, shard: &EtcdShard, call: &Call, now: Timestamp) -> Result<Reply, CallError> {
        let mut reply = Reply::default();
        match &call.kind {
            Some(Kind::Page(request)) => reply.page = Some(self.page(shard, request)?),
            Some(Kind::Events(request)) => reply.events = Some(self.stored_events(shard, request)?),
            Some(Kind::Lease(request)) => reply.lease = Some(self.lease(shard, call, request, now)?),
            Some(Kind::Leases(first)) => reply.leases = Some(self.leases(shard, call, LeaseId(*first))?),
            Some(Kind::Snapshot(request)) => reply = self.snapshot_part(shard, request)?,
            Some(Kind::Txn(txn)) => {
                let work = &mut Work::default();
                let returnable_bytes = &mut { RETURNED_BYTES };
                let is_large_deletion = false;
                (reply, _) =
                    Evaluator { state: self, shard, call, work, returnable_bytes, is_large_deletion }.evaluate(txn)?;
            }
            Some(Kind::Status(_) | Kind::Compact(_) | Kind::Grant(_) | Kind::Revoke(_) | Kind::Renew(_)) | None => {}
        }
        Ok(reply)
    }

    fn reply(&self, shard: EtcdShard, result: Result<Reply, CallError>) -> Result<Reply, DataError> {
        let term = self.applied().map_or(0, |applied| applied.leader_id.term);
        let refused = |refusal: Refusal| Reply { refusal: refusal.into(), ..Reply::default() };
        Ok(match result {
            Ok(reply) => shard.complete(reply, term),
            // The compaction may be newer than the view.
            Err(CallError::Refused(Refusal::Compacted) | CallError::Data(DataError::TooOld { .. })) => {
                EtcdShard::of(&self.replica_state().progress())
                    .unwrap_or(shard)
                    .complete(refused(Refusal::Compacted), term)
            }
            Err(CallError::Refused(refusal)) => shard.complete(refused(refusal), term),
            Err(CallError::Data(error)) => return Err(error),
        })
    }
}

impl State for ReadView {
    fn header(&self, key: &[u8]) -> Result<Option<VersionHeader>, CallError> {
        Ok(self.get_exactly(key)?.as_ref().map(VersionHeader::of))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, CallError> {
        self.get_exactly(key)
    }

    /// Reports no sizes, which only deletions need.
    fn walk(&self, range: &KeyRange, visit: Visitor<'_>) -> Result<(), CallError> {
        let mut left = Some(range.clone());
        while let Some(rest) = left {
            let spec = ScanSpec {
                range: rest,
                limit_entries: PAGE_ENTRIES_MAX,
                limit_bytes: PAGE_BYTES_MAX,
                keys_only: true,
                at: None,
                reverse: false,
            };
            let page = self.scan_exactly(spec)?;
            for entry in &page.entries {
                if visit(&entry.key, RowHeader { stamp: VersionHeader::of(&entry.versioned), value_bytes: 0 })? {
                    return Ok(());
                }
            }
            left = page.next.and_then(|next| KeyRange::new(next, range.end().clone()));
        }
        Ok(())
    }
}
