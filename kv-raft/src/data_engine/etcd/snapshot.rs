//! Reads the keys and leases of one commit, for an etcd snapshot file.
//!
//! Invariants: all replicas that have the commit return the same keys and leases; every key's lease is listed.
//!
//! Not here: sorting by revision, and the file's format (kv-etcd, `snapshot`); Raft snapshots (`state_machine`).

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_proto::etcd::{Selection, WRITE_BYTES_MAX, is_hidden, lease_ttl_ms};
use kv_proto::ids::LeaseId;
use kv_proto::pb::etcd::etcdserverpb::LeaseGrantRequest;
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::{Page, Refusal, Reply, SnapshotIndex, SnapshotRead};
use kv_proto::timestamp::Timestamp;
use prost::Message as _;

use super::pages::{PAGE_BYTES, is_spent};
use super::shard::{CallError, EtcdShard};
use crate::data_engine::read::ReadView;
use crate::data_engine::scan::{ScanAction, ScanEntry, ScanSpec};

/// The most keys and leases in a reply.
const ENTRIES_MAX: usize = 4096;

impl ReadView {
    /// Serves one call of a snapshot. Blocking.
    pub(crate) fn snapshot_part(&self, shard: &EtcdShard, request: &SnapshotRead) -> Result<Reply, CallError> {
        let at = Timestamp(request.commit);
        let mut reply = Reply::default();
        if request.revision == 0 {
            reply.snapshot = Some(SnapshotIndex { commit: self.last_commit().0, ..SnapshotIndex::default() });
        } else if request.revision < shard.revisions.raised {
            return Err(Refusal::Compacted.into());
        } else if at > self.last_commit() {
            return Err(Refusal::FutureRevision.into());
        } else if request.keys.is_empty() {
            // A scan of the whole store would evict the blocks that other requests need.
            reply.snapshot = Some(self.clone().without_caching().snapshot_index(shard, request)?);
        } else {
            reply.page = Some(self.snapshot_values(shard, &request.keys, at)?);
        }
        Ok(reply)
    }

    fn snapshot_index(&self, shard: &EtcdShard, request: &SnapshotRead) -> Result<SnapshotIndex, CallError> {
        let at = Timestamp(request.commit);
        let mut index = SnapshotIndex { commit: at.0, ..SnapshotIndex::default() };
        let Some(range) = shard.encode_range(Selection::new(&request.index_from, &[0])) else { return Ok(index) };
        let spec = ScanSpec {
            range,
            limit_entries: ENTRIES_MAX,
            limit_bytes: PAGE_BYTES,
            keys_only: request.keys_only,
            at: Some(at),
            reverse: false,
        };
        let page = if request.keys_only && !self.lacks_key_index() {
            self.scan_index(&self.snapshot()?, &spec)?
        } else {
            self.scan_some(&spec, &mut |key, work| {
                if is_spent(work) && key > spec.range.start() {
                    ScanAction::Pause(key.clone())
                } else {
                    ScanAction::Take
                }
            })?
        };
        let mut used_leases = BTreeSet::new();
        for ScanEntry { key, versioned } in page.entries {
            if shard.is_visible(&key) {
                let kv = shard.key_value(key.slice_ref(shard.decode(&key)), versioned);
                if !request.keys_only {
                    used_leases.extend((kv.lease != 0).then_some(kv.lease));
                    index.bytes += kv.encoded_len() as u64;
                }
                index.keys.push(KeyValue { key: kv.key, mod_revision: kv.mod_revision, ..KeyValue::default() });
            } else if let Some(id) = LeaseId::of_key(shard.decode(&key)).filter(|_| !request.keys_only) {
                let ttl = lease_ttl_ms(&versioned.value).div_ceil(1000).cast_signed();
                index.leases.push(LeaseGrantRequest { id: id.0.cast_signed(), ttl });
            }
        }
        // The keys of a large lease outlive it by some revisions. Without the lease, etcd would keep them forever.
        for id in used_leases {
            if self.get_at(&shard.lease_key(id), at)?.is_none() {
                index.leases.push(LeaseGrantRequest { id, ttl: 1 });
            }
        }
        index.next_key = page.next.map(|next| Bytes::copy_from_slice(shard.decode(&next))).unwrap_or_default();
        Ok(index)
    }

    fn snapshot_values(&self, shard: &EtcdShard, keys: &[Bytes], at: Timestamp) -> Result<Page, CallError> {
        let encoded: Vec<_> = keys.iter().take(ENTRIES_MAX).map(|key| shard.encode(key)).collect();
        let encoded: Vec<&[u8]> = encoded.iter().map(Bytes::as_ref).collect();
        let mut page = Page::default();
        for (key, found) in keys.iter().zip(self.get_many(&encoded, Some(at), WRITE_BYTES_MAX)?) {
            let found = found.filter(|_| !is_hidden(key)).ok_or(Refusal::KeyNotFound)?;
            page.kvs.push(shard.key_value(key.clone(), found));
        }
        Ok(page)
    }
}
