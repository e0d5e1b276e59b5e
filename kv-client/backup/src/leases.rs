//! The leases of a backup or of an etcd snapshot in their copy.
//!
//! Invariants: leases keep their ids only if their keys keep their creation revisions, by which lock holders are
//! ordered. Otherwise the keys get new leases of the same TTL, which no client renews, so that all sessions end.
//! A lease that keeps its id is written after all its keys, because an earlier release that resumes the copy attaches
//! the missing keys to new leases.
//!
//! Not here: writing the attached keys (`write`, `etcd_import`). They follow the other keys, because the TTL of a new
//! lease runs from its grant.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::Keyspace;
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::latest::data::{EtcdVersion, KeyValue};
use kv_client::latest::stored;
use kv_proto::ids::LeaseId;
use kv_proto::limits::TTL_MS_MAX;
use tokio::sync::Mutex;

use crate::error::{ErrorContext as _, Result};
use crate::part::{Entry, IS_LEASE};

const CONCURRENT_GRANTS: usize = 64;

/// The TTLs of a source's leases, by their ids there.
pub type LeaseTtls = BTreeMap<u64, Duration>;

/// Returns the id and the granted TTL of the lease that a backup's entry stores, if it stores one.
pub(crate) fn backed_up_lease(entry: &Entry) -> Option<(u64, Duration)> {
    if entry.deleted || entry.lease_id != IS_LEASE {
        return None;
    }
    let row = KeyValue { key: entry.key.clone(), value: entry.value.clone(), ttl_ms: Some(0), ..KeyValue::default() };
    stored::lease(&row).map(|lease| (lease.id.0, lease.ttl))
}

/// Returns an entry as a closed etcd keyspace accepts it, if it is a lease or has a creation revision.
pub(crate) fn etcd_copy(entry: &Entry) -> Option<KeyValue> {
    let row = KeyValue { key: entry.key.clone(), value: entry.value.clone(), ..KeyValue::default() };
    if backed_up_lease(entry).is_some() {
        return Some(KeyValue { lease_owner: Some(0), ..row });
    }
    let etcd = Some(EtcdVersion { create_revision: entry.create_revision, version: entry.etcd_version });
    (entry.create_revision != 0).then_some(KeyValue { lease_id: entry.lease_id, etcd, ..row })
}

/// The leases that the first pass over a backup has skipped.
#[derive(Debug, Default)]
pub(crate) struct SkippedLeases {
    pub(crate) ttls: LeaseTtls,
    /// Whether an earlier release has backed up an attached key, without its creation revision.
    pub(crate) lacks_order: bool,
}

impl SkippedLeases {
    /// Notes a lease or an attached key.
    pub(crate) fn add(&mut self, entry: &Entry) {
        let lease = backed_up_lease(entry);
        self.lacks_order |= lease.is_none() && entry.create_revision == 0;
        self.ttls.extend(lease);
    }
}

/// Grants each new lease when its first key is written.
#[derive(Debug)]
pub(crate) struct NewLeases {
    ttls: LeaseTtls,
    granted: Mutex<BTreeMap<u64, LeaseId>>,
}

impl NewLeases {
    pub(crate) fn new(ttls: LeaseTtls) -> Self {
        Self { ttls, granted: Mutex::default() }
    }

    /// Returns whether an entry is attached to a lease of the source.
    pub(crate) fn has(&self, entry: &Entry) -> bool {
        !entry.deleted && self.ttls.contains_key(&entry.lease_id) && LeaseId::of_key(&entry.key).is_none()
    }

    /// Replaces the source's lease id in each entry with the id of its new lease.
    pub(crate) async fn attach(&self, keyspace: &Keyspace, limiter: &Limiter, entries: &mut [Entry]) -> Result<()> {
        let mut granted = self.granted.lock().await;
        let missing = entries.iter().map(|entry| entry.lease_id).filter(|id| !granted.contains_key(id));
        let missing: BTreeSet<(u64, Duration)> = missing.filter_map(|id| Some((id, *self.ttls.get(&id)?))).collect();
        let grants = stream::iter(missing).map(|(old, ttl)| async move {
            let request = keyspace.lease(ttl.min(Duration::from_millis(TTL_MS_MAX))).owner("copied");
            limiter.run(ENTRY_COST_BYTES, |_| request.grant()).await.map(|new| (old, new))
        });
        let new = grants.buffer_unordered(CONCURRENT_GRANTS).try_collect::<Vec<_>>().await;
        granted.extend(new.doing(|| format!("grant a lease in keyspace {}", keyspace.name()))?);
        for entry in entries {
            entry.lease_id = granted.get(&entry.lease_id).map_or(0, |new| new.0);
        }
        Ok(())
    }
}
