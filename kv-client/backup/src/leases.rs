//! Replaces the leases of a backup or of an etcd snapshot with new leases of the same TTL.
//!
//! Invariants: a new lease has a new id, so no client renews it. Lock holders compare `create_revision`, which a copy
//! does not keep, so their sessions must end.
//!
//! Not here: writing the attached keys (`write`, `etcd_import`). They come last, because a TTL runs from its grant.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::Keyspace;
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::latest::data::KeyValue;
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
