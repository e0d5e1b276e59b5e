//! The buckets of an etcd database that is compacted at its last revision. No I/O.
//!
//! The file has no storage version, so that older releases of etcd open it too. `etcdutl snapshot restore` adds the
//! members and the Raft index.
//!
//! Not here: pages and trees (`bolt`).

use kv_proto::pb::etcd::mvccpb::KeyValue;
use prost::Message;

use super::bolt::{BoltWriter, Capacity};

/// etcd's tools expect some of these buckets to exist.
const EMPTY_BUCKETS: [&str; 7] = ["alarm", "auth", "authRoles", "authUsers", "cluster", "members", "members_removed"];

const COMPACTION_KEYS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];

/// Bounds the value of a lease, of a compaction key, and of a tombstone apart from its key.
const SMALL_VALUE_BYTES_MAX: u64 = 22;

/// A value of the bucket `lease`.
#[derive(Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// The size of a store.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) keys: u64,
    /// The encoded size of the keys with their values.
    pub(super) bytes: u64,
    pub(super) leases: u64,
}

/// Takes the leases in the unsigned order of their ids, then the keys by revision, and then the tombstones.
pub(super) struct SnapshotFile {
    pub(super) writer: BoltWriter,
    revision: i64,
    /// The revision of the last change, and its number within that revision. `None` before the first key.
    last: Option<(i64, i64)>,
}

impl SnapshotFile {
    /// `deleted` are the keys that will get tombstones.
    pub(super) fn new(revision: i64, totals: Totals, deleted: &[Box<[u8]>]) -> Self {
        let small_items = totals.leases + (deleted.len() + COMPACTION_KEYS.len() + 1) as u64;
        let deleted_bytes: u64 = deleted.iter().map(|key| key.len() as u64).sum();
        let mut writer = BoltWriter::new(Capacity {
            buckets: (EMPTY_BUCKETS.len() + ["meta", "lease", "key"].len()) as u64,
            items: totals.keys + small_items,
            value_bytes: totals.bytes + deleted_bytes + small_items * SMALL_VALUE_BYTES_MAX,
        });
        for name in EMPTY_BUCKETS {
            writer.end_bucket(name);
        }
        for key in COMPACTION_KEYS {
            writer.put(key.into(), revision_key(revision, 0));
        }
        writer.end_bucket("meta");
        Self { writer, revision, last: None }
    }

    pub(super) fn add_lease(&mut self, id: i64, ttl: i64) {
        self.writer.put(id.to_be_bytes().into(), StoredLease { id, ttl }.encode_to_vec());
    }

    pub(super) fn add_key(&mut self, kv: &KeyValue) {
        let key = self.next_change(kv.mod_revision);
        self.writer.put(key, kv.encode_to_vec());
    }

    /// Records that the last revision deleted a key.
    pub(super) fn add_tombstone(&mut self, deleted: Box<[u8]>) {
        let mut key = self.next_change(self.revision);
        key.push(b't');
        let kv = KeyValue { key: deleted.into(), mod_revision: self.revision, ..KeyValue::default() };
        self.writer.put(key, kv.encode_to_vec());
    }

    /// Ends the last bucket.
    pub(super) fn end_keys(&mut self) {
        // etcdutl shows and bumps the revision of the last change. No client can select the empty key.
        if self.last.is_none_or(|(revision, _)| revision < self.revision) {
            self.add_tombstone(Box::default());
        }
        self.writer.end_bucket("key");
    }

    fn next_change(&mut self, revision: i64) -> Vec<u8> {
        if self.last.is_none() {
            self.writer.end_bucket("lease");
        }
        let number = self.last.filter(|(last, _)| *last == revision).map_or(0, |(_, number)| number + 1);
        self.last = Some((revision, number));
        revision_key(revision, number)
    }
}

fn revision_key(revision: i64, number: i64) -> Vec<u8> {
    [revision.to_be_bytes().as_slice(), b"_", &number.to_be_bytes()].concat()
}
