//! Adds etcd's rule for leases in etcd keyspaces: a caller needs permission for all keys that are attached to a lease. Pure.
//!
//! A read carries the caller's permitted keys to the shard. A write is preceded by such a read of each of its leases, so
//! grants never enter the Raft log. A key that another user attaches between the two is not checked.
//!
//! Not here: other keyspaces, where the keys of a lease may be in any shard (docs/adr/0051).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_node_catalog::access::Principal;
use kv_node_state::security::access::caller::NamedKeyspace;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{CONSUMER_PREFIX, LOCK_PREFIX, LeaseId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::prefix_end;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request as TxnOperation;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, KeySpan, KeySpans, LeaseRequest};
use kv_proto::pb::v1::EtcdRequest;
use kv_proto::pb::v1::pipeline_call::Request;

use super::LeaseCheck;
use crate::requests::header;

/// Extends the result of [`super::permit_user`] for a request to an etcd keyspace. Copied leases have no owner, and
/// `allows_unowned` is whether the feature level lets any user with permission for their keys use them.
pub fn restrict(
    request: &mut Request,
    check: &mut Option<Box<LeaseCheck>>,
    principal: &Arc<Principal>,
    keyspace: NamedKeyspace<'_>,
    allows_unowned: bool,
) {
    let Request::Etcd(EtcdRequest { call: Some(call), .. }) = request else {
        if let Some(check) = check {
            // A grant on `lease:` reaches copied leases, which have no owner but may have the keys of any user.
            let caller = header(request).lease_caller.iter();
            let written = caller.flat_map(|caller| caller.own.iter().chain(&caller.own_or_unowned));
            check.written_leases = written.copied().map(LeaseId).chain(check.attachments.keys().copied()).collect();
        }
        return;
    };
    if !call.own_leases_only {
        return;
    }
    call.allows_unowned_leases = allows_unowned;
    if matches!(call.kind, Some(Kind::Leases(_) | Kind::Lease(LeaseRequest { keys_from: Some(_), .. }))) {
        call.permitted_keys = Some(permitted_keys(principal, Verb::Read, keyspace.id));
    }
    let written_leases = written_leases(call);
    if !written_leases.is_empty() {
        *check = Some(Box::new(LeaseCheck {
            principal: Arc::clone(principal),
            keyspace: keyspace.name.to_owned(),
            keyspace_id: keyspace.id,
            is_listing: false,
            attachments: BTreeMap::new(),
            revocations: BTreeSet::new(),
            written_leases,
        }));
    }
}

/// Returns the leases that a call renews, revokes, or attaches keys to in any branch.
fn written_leases(call: &Call) -> BTreeSet<LeaseId> {
    let attached_to = |operation: &TxnOperation| {
        let TxnOperation::RequestPut(put) = operation else { return None };
        (put.lease != 0).then_some(LeaseId(put.lease.cast_unsigned()))
    };
    match &call.kind {
        Some(Kind::Renew(id) | Kind::Revoke(id)) => BTreeSet::from([LeaseId(id.cast_unsigned())]),
        Some(Kind::Txn(txn)) => txn.all_operations().filter_map(attached_to).collect(),
        _ => BTreeSet::new(),
    }
}

/// A grant also covers the keys of the locks and consumer groups whose names it includes.
fn permitted_keys(principal: &Principal, verb: Verb, keyspace: u32) -> KeySpans {
    let span = |prefix: &[u8], range: &KeyRange| KeySpan {
        start: [prefix, range.start()].concat().into(),
        end: if range.end().is_empty() {
            prefix_end(prefix).unwrap_or_default()
        } else {
            [prefix, range.end()].concat().into()
        },
    };
    let spans_of = |range: &KeyRange| ["", LOCK_PREFIX, CONSUMER_PREFIX].map(|prefix| span(prefix.as_bytes(), range));
    KeySpans { spans: principal.rights.ranges(verb, keyspace).iter().flat_map(spans_of).collect() }
}

impl LeaseCheck {
    /// Returns a read that the shard denies if the lease has a key which the caller may not write.
    #[must_use]
    pub fn probe(&self, lease: LeaseId) -> Call {
        let permitted_keys = Some(permitted_keys(&self.principal, Verb::Write, self.keyspace_id));
        Call { permitted_keys, ..Kind::Lease(LeaseRequest { id: lease.0.cast_signed(), keys_from: None }).into() }
    }

    /// Returns the error for a denied [`LeaseCheck::probe`].
    #[must_use]
    pub fn probe_denial(&self, lease: LeaseId) -> ServiceError {
        let what = format!("use lease {lease}, which has a key that it may not write: create another lease");
        ServiceError::PermissionDenied { who: self.permissions().name(), what }
    }
}
