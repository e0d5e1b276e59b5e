//! Reads the leases of an etcd keyspace, and the index of their keys.
//!
//! Not here: granting and ending leases (`state_machine::etcd`); expiring them (`replica::leases`).

use bytes::Bytes;
use kv_proto::etcd::lease_ttl_ms;
use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::shard::{Call, KeySpan, Lease, LeaseRequest, Leases, Refusal};
use kv_proto::timestamp::Timestamp;
use rocksdb::Snapshot;

use super::shard::{CallError, EtcdShard, usable_lease};
use crate::command::{Lifetime, Versioned};
use crate::data_engine::keys;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::scan::{ScanAction, ScanSpec};
use crate::data_engine::scan_cursor::after;

/// A page of leases or of attached keys ends at this size.
const PAGE_BYTES: usize = 256 << 10;

/// Returns when a lease ends, on the session clock.
fn deadline(shard: &EtcdShard, lease: &Versioned) -> u64 {
    let until = if let Lifetime::Lease { until, .. } = lease.ends { until } else { 0 };
    shard.revisions.lease_deadline(until, lease_ttl_ms(&lease.value))
}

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
        let until = deadline(shard, &stored);
        let mut lease = Lease {
            granted_seconds: lease_ttl_ms(&stored.value).div_ceil(1000).cast_signed(),
            remaining_seconds: (until.saturating_sub(self.session_clock().at(now).0) / 1000).cast_signed(),
            ..Lease::default()
        };
        if request.keys_from.is_none() && call.permitted_keys.is_none() {
            return Ok(lease);
        }
        let snapshot = self.snapshot()?;
        let id = LeaseId(request.id.cast_unsigned());
        if !self.permits_attached(&snapshot, shard, call, id)? {
            return Err(Refusal::LeaseDenied.into());
        }
        let Some(first) = &request.keys_from else { return Ok(lease) };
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
            keys_only: false,
            at: None,
            reverse: false,
        };
        let page = self
            .scan_some(&spec, &mut |key, _| if id_of(key).is_some() { ScanAction::Take } else { ScanAction::Leave })?;
        let next = page.next.and_then(|next| id_of(&next)).map_or(0, |next| next.0);
        let mut leases = Leases { next, ..Leases::default() };
        let snapshot = self.snapshot()?;
        for entry in page.entries {
            if let Some(id) = id_of(&entry.key)
                && let Ok(lease) = usable_lease(call, Some(entry.versioned))
                && self.permits_attached(&snapshot, shard, call, id)?
            {
                leases.ids.push(id.0.cast_signed());
                leases.deadlines.push(deadline(shard, &lease));
            }
        }
        Ok(leases)
    }

    /// Returns whether a call permits all keys of a lease. It seeks past each permitted span, so the number of keys does
    /// not matter.
    fn permits_attached(
        &self,
        snapshot: &Snapshot<'_>,
        shard: &EtcdShard,
        call: &Call,
        id: LeaseId,
    ) -> Result<bool, CallError> {
        let Some(permitted) = &call.permitted_keys else { return Ok(true) };
        let mut first = shard.encode(&[]);
        let extent = self.areas().of(&first);
        loop {
            self.check_cancelled()?;
            let (start, end) = keys::attachments_from(extent, id, &first);
            let rows = self.store().scan_at(snapshot, Table::Meta, &start, end);
            let Some((row_key, _)) = rows.row()? else { return Ok(true) };
            let key = shard.decode(keys::attached_key(row_key));
            let contains = |span: &&KeySpan| span.start <= key && (span.end.is_empty() || key < span.end);
            match permitted.spans.iter().find(contains) {
                Some(span) if !span.end.is_empty() => first = shard.encode(&span.end),
                found => return Ok(found.is_some()),
            }
        }
    }
}
