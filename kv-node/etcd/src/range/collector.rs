//! Applies a range request's filters, order and limit to pages of keys, without I/O.
//!
//! Invariants: between pages, at most `limit` keys are kept; keys that sort equally stay in key order.

use bytes::Bytes;
use kv_proto::pb::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::pb::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use kv_proto::pb::etcd::mvccpb::KeyValue;

use crate::shard::key_value_bytes;

/// The result of a range so far.
pub(crate) struct Collector {
    pub(super) request: RangeRequest,
    limit: usize,
    kvs: Vec<KeyValue>,
    /// The memory of `kvs`.
    pub(crate) bytes: usize,
    /// The keys that passed the filters, including those that were not kept.
    matched: usize,
    count: i64,
}

impl Collector {
    pub(crate) fn new(request: RangeRequest) -> Self {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        Self { request, limit, kvs: Vec::new(), bytes: 0, matched: 0, count: 0 }
    }

    pub(super) fn has_filters(&self) -> bool {
        let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
            self.request;
        [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
    }

    /// Returns whether the result has another order than the pages.
    pub(super) fn sorts(&self) -> bool {
        self.request.sort_target() != SortTarget::Key || self.request.sort_order() == SortOrder::Descend
    }

    pub(super) fn needs_values(&self) -> bool {
        !self.request.count_only && (!self.request.keys_only || self.request.sort_target() == SortTarget::Value)
    }

    /// Returns how many further keys can affect the result. The keys after them need only be counted.
    pub(super) fn wanted(&self) -> usize {
        if self.request.count_only {
            return 0;
        }
        match (self.has_filters(), self.sorts()) {
            (false, false) => self.limit.saturating_sub(self.matched),
            // Given a target without an order, etcd sorts only the first `limit + 1` keys.
            (false, true) if self.request.sort_order() == SortOrder::None => {
                self.limit.saturating_add(1).saturating_sub(self.matched)
            }
            (true, false) if self.matched > self.limit => 0,
            _ => usize::MAX,
        }
    }

    /// Takes the next `count` keys of the range, of which `kvs` has at least the wanted ones.
    pub(crate) fn add(&mut self, mut kvs: Vec<KeyValue>, count: i64) {
        self.count += count;
        let received = kvs.len();
        kvs.truncate(self.wanted());
        kvs.retain(|kv| self.passes_filters(kv));
        let space = if self.sorts() { usize::MAX } else { self.limit.saturating_sub(self.matched) };
        self.matched += kvs.len();
        kvs.truncate(space);
        let is_sparse = self.sorts() || kvs.len() < received;
        for kv in &mut kvs {
            // etcd serves such a request from its index, which does not know leases.
            if !self.needs_values() {
                kv.value = Bytes::new();
                kv.lease = 0;
            }
            // A slice would keep its whole page in memory.
            if is_sparse {
                kv.key = Bytes::copy_from_slice(&kv.key);
                kv.value = Bytes::copy_from_slice(&kv.value);
            }
        }
        self.bytes += kvs.iter().map(key_value_bytes).sum::<usize>();
        self.kvs.append(&mut kvs);
        if self.kvs.len() > self.limit {
            self.sort();
            self.bytes -= self.kvs.drain(self.limit..).map(|kv| key_value_bytes(&kv)).sum::<usize>();
        }
    }

    /// Removes the keys whose place in the result is final.
    pub(super) fn take_final(&mut self) -> Vec<KeyValue> {
        if self.sorts() {
            return Vec::new();
        }
        self.bytes = 0;
        std::mem::take(&mut self.kvs)
    }

    /// Returns the response without its header.
    pub(crate) fn finish(mut self) -> RangeResponse {
        self.sort();
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let matched = if self.has_filters() { self.matched } else { usize::try_from(self.count).unwrap_or_default() };
        let more = !self.request.count_only && matched > self.limit;
        RangeResponse { header: None, kvs: self.kvs, more, count: self.count }
    }

    fn passes_filters(&self, kv: &KeyValue) -> bool {
        let is_within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        is_within(kv.mod_revision, self.request.min_mod_revision, self.request.max_mod_revision)
            && is_within(kv.create_revision, self.request.min_create_revision, self.request.max_create_revision)
    }

    fn sort(&mut self) {
        if !self.sorts() {
            return;
        }
        let target = self.request.sort_target();
        let descends = self.request.sort_order() == SortOrder::Descend;
        self.kvs.sort_by(|left, right| {
            let order = match target {
                SortTarget::Key => left.key.cmp(&right.key),
                SortTarget::Version => left.version.cmp(&right.version),
                SortTarget::Create => left.create_revision.cmp(&right.create_revision),
                SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
                SortTarget::Value => left.value.cmp(&right.value),
            };
            if descends { order.reverse() } else { order }
        });
    }
}
