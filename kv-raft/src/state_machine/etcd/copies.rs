//! Keeps the attributes of copied keys, and restarts the TTLs of leases after a pause (docs/adr/0102).
//!
//! ```text
//! put a with lease 7, Copied { created: 90, version: 3 }, put lease 7, Pause  ->  no lease ends
//! the keyspace opens  ->  a raise to at least revision 92; lease 7 has its whole TTL
//! ```
//!
//! Invariants: a key that is created after the raise has a higher `create_revision` than every copied key.
//!
//! Not here: pausing and resuming as the catalog requires (`replica::leases`).

use std::collections::BTreeMap;

use kv_proto::etcd::lease_ttl_ms;

use crate::command::{EtcdOperation, Expiry, KeyRevisions, Lifetime, Operation};
use crate::data_engine::{DataError, EtcdShard, Revisions};
use crate::state_machine::decide::{Edit, View as _};
use crate::state_machine::overlay::Overlay;

/// The attributes that the keys of one command have in their source.
#[derive(Default)]
pub(super) struct CopiedKeys<'a>(BTreeMap<&'a [u8], KeyRevisions>);

impl<'a> CopiedKeys<'a> {
    pub(super) fn of(operations: &[Operation<'a>]) -> Self {
        let mut copied = BTreeMap::new();
        for pair in operations.windows(2) {
            let [Operation::Put { key, .. } | Operation::PutUntil { key, .. }, next] = *pair else { continue };
            if let Operation::Etcd(EtcdOperation::Copied { created, version }) = next {
                copied.insert(key, KeyRevisions { created, modified: 0, version });
            } else {
                copied.remove(key);
            }
        }
        Self(copied)
    }

    /// Replaces the attributes of numbered puts, except for the revision that wrote them.
    pub(super) fn apply(self, edits: &mut [Edit<'a>], counters: &mut Revisions) {
        for edit in edits {
            if let Edit::Put { key, revisions, .. } = edit
                && let Some(copied) = self.0.get(*key).filter(|_| revisions.is_some())
            {
                *revisions = KeyRevisions { modified: revisions.modified, ..*copied };
                counters.copied_max = counters.copied_max.max(copied.created);
            }
        }
    }
}

/// Returns the renewal to apply instead of ending a lease whose restarted TTL still runs. Deadlines are corrected only
/// when they are due, so that a keyspace opens in constant time however many leases it has.
pub(super) fn postponement<'a>(
    overlay: &Overlay<'a, '_>,
    shard: &EtcdShard,
    key: &'a [u8],
) -> Result<Option<Operation<'a>>, DataError> {
    if shard.is_visible(key) {
        return Ok(None);
    }
    let Some(lease) = overlay.version(key)? else { return Ok(None) };
    let Lifetime::Lease { until, .. } = lease.stamp.ends else { return Ok(None) };
    let now = overlay.sessions().clock().now().0;
    let deadline = shard.revisions.lease_deadline(until, lease_ttl_ms(&lease.value));
    Ok((deadline > until.max(now)).then(|| Operation::Expire { key, expiry: Some(Expiry::Lease(deadline - now)) }))
}
