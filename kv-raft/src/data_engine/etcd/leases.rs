//! Reads the leases of an etcd keyspace, and the index of their keys.
//!
//! Not here: granting and ending leases (`state_machine::etcd`); expiring them (`replica::leases`).

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::shard::{Call, Lease, LeaseRequest, Leases};
use kv_proto::timestamp::Timestamp;

use super::shard::{CallError, EtcdShard, lease_ttl_ms, usable_lease};
use crate::command::Lifetime;
use crate::data_engine::keys;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::scan::{ScanAction, ScanSpec};
use crate::data_engine::scan_cursor::after;

/// A page of leases or of attached keys ends once its keys reach this size.
const PAGE_BYTES: usize = 256 << 10;

impl ReadView {
    /// Describes a lease at the time `now`. Blocking.
    pub(crate) fn lease(
        &self,
        shard: &EtcdShard,
        call: &Call,
        request: &LeaseRequest,
        now: Timestamp,
    ) -> Result<Lease, CallError> {
        let key = shard.lease_key(request.id);
        let stored = usable_lease(call, self.get_exactly(&key)?)?;
        let until = if let Lifetime::Lease { until, .. } = stored.ends { until } else { 0 };
        let mut lease = Lease {
            granted_seconds: lease_ttl_ms(&stored.value).div_ceil(1000).cast_signed(),
            remaining_seconds: (until.saturating_sub(self.session_clock().at(now).0) / 1000).cast_signed(),
            ..Lease::default()
        };
        let Some(first) = &request.keys_from else { return Ok(lease) };
        let snapshot = self.snapshot()?;
        let id = LeaseId(request.id.cast_unsigned());
        let (start, end) = keys::attachments_from(self.areas().of(&key), id, &shard.encode(first));
        let mut rows = self.store().scan_at(&snapshot, Table::Meta, &start, end);
        let mut bytes = 0;
        while let Some((row_key, _)) = rows.row()? {
            let attached = Bytes::copy_from_slice(shard.decode(keys::attached_key(row_key)));
            if bytes >= PAGE_BYTES {
                lease.next_key = attached;
                break;
            }
            bytes += row_key.len();
            lease.keys.push(attached);
            rows.advance();
        }
        Ok(lease)
    }

    /// Lists the leases from `first` on that the call's user may use. Blocking.
    pub(crate) fn leases(&self, shard: &EtcdShard, call: &Call, first: LeaseId) -> Result<Leases, CallError> {
        let end = after(&shard.encode(&LeaseId(u64::MAX).key()));
        let Some(range) = KeyRange::new(shard.encode(&first.key()), end) else { return Ok(Leases::default()) };
        let id_of = |key: &[u8]| LeaseId::of_key(shard.decode(key));
        let spec = ScanSpec {
            range,
            limit_entries: usize::MAX,
            limit_bytes: PAGE_BYTES,
            keys_only: true,
            at: None,
            reverse: false,
        };
        let page = self
            .scan_some(&spec, &mut |key, _| if id_of(key).is_some() { ScanAction::Take } else { ScanAction::Leave })?;
        let usable = page.entries.into_iter().filter_map(|entry| {
            usable_lease(call, Some(entry.versioned)).ok()?;
            Some(id_of(&entry.key)?.0.cast_signed())
        });
        Ok(Leases { ids: usable.collect(), next: page.next.and_then(|next| id_of(&next)).map_or(0, |next| next.0) })
    }
}
