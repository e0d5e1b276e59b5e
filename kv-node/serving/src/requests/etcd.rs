//! The `Etcd` request: one call of the etcd frontend to the shard of an etcd keyspace.
//!
//! Invariants: every key of every branch is authorized; only the admitting node sets a call's user.
//!
//! Not here: etcd's own validation and errors (kv-etcd); the evaluation (kv-raft, `state_machine::etcd`).

pub(super) mod read;

use kv_node_base::refusals::refused;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::{
    LEASE_SECONDS_MAX, Selection, TXN_DEPTH_MAX, TXN_ELEMENTS_MAX, VALUE_BYTES_MAX, WRITE_BYTES_MAX, is_hidden,
};
use kv_proto::key_range::KeyRange;
use kv_proto::levels::{ETCD, ETCD_COPIES, ETCD_LARGE_DELETIONS, ETCD_LEASE_PERMISSIONS, ETCD_SESSIONS};
use kv_proto::pb::etcd::etcdserverpb::TxnRequest;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request as TxnOperation;
use kv_proto::pb::etcd::shard;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{Consistency, EtcdRequest, EtcdResponse, ReadOptions, ResponseHeader};
use kv_proto::reserved_keys::ReservedKey;
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{EncodedCommand, EtcdOperation};
use prost::Message as _;

use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, KeyWrites, Keys, Kind, KindResponse, RouteInput,
    Routed, Verb, Write, key_writes,
};
use crate::requests::local::Call;
use crate::requests::reserve::check_large_deletion;
use crate::requests::validate::{Violations, header_of, session_tag};

/// The most ranges of a transaction, each of which may be a long scan. It is what etcd allows without nesting.
const TXN_RANGES_MAX: usize = 3 * 128;

static NO_CALL: shard::Call = shard::Call {
    kind: None,
    serializable: false,
    user: 0,
    own_leases_only: false,
    allows_unowned_leases: false,
    permitted_keys: None,
    is_large_deletion: false,
};

static ANY_REPLICA: ReadOptions = ReadOptions {
    consistency: Consistency::Stale as i32,
    max_staleness_ms: 0,
    snapshot_timestamp: 0,
    tracks_absence: false,
};

fn call_of(request: &EtcdRequest) -> &shard::Call {
    request.call.as_deref().unwrap_or(&NO_CALL)
}

impl Kind for EtcdRequest {
    fn check(&self, violations: &mut Violations) {
        let call = call_of(self);
        let header = header_of(&self.header);
        if header.link != 0 {
            violations.add("header", "has a link, which etcd calls do not support");
        }
        if call.is_write() {
            if call.permitted_keys.is_some() {
                violations.add("permitted_keys", "is only for reads");
            }
            // Without the call's user, which is added later.
            violations.at_most("call", call.kind.as_ref().map_or(0, CallKind::encoded_len), WRITE_BYTES_MAX);
        }
        match &call.kind {
            None => violations.add("call", "is required"),
            Some(CallKind::Txn(txn)) => check_txn(txn, violations),
            Some(CallKind::Grant(grant)) if grant.id == 0 || !(1..=LEASE_SECONDS_MAX).contains(&grant.ttl) => {
                violations.add("grant", format!("needs an id, and a TTL from 1 to {LEASE_SECONDS_MAX} seconds"));
            }
            Some(_) => {}
        }
    }

    fn bytes(&self) -> usize {
        call_of(self).encoded_len()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        if !input.space.is_etcd {
            let name = &input.header.keyspace;
            let remedy = "create one with `kvctl keyspace create NAME --etcd`";
            return Err(refused(format!("keyspace {name:?} is not an etcd keyspace: {remedy}")));
        }
        // The keyspace has one shard, which encodes the keys itself.
        Ok((input.one(b"")?.0, Keys::Many(Vec::new())))
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        let call = call_of(self);
        let accesses = key_accesses(call);
        if matches!(call.kind, Some(CallKind::Compact(_))) {
            touch(Verb::Write, KeyScope::Range(KeyRange::all()))
        } else if matches!(call.kind, Some(CallKind::Snapshot(_))) {
            touch(Verb::Read, KeyScope::Range(KeyRange::all()))
        } else if !accesses.is_empty() {
            accesses.into_iter().try_for_each(|(verb, selection)| touch(verb, scope(selection)))
        } else if call.is_write() {
            touch(Verb::Write, KeyScope::Some)
        } else {
            touch(Verb::Write, KeyScope::Some).or_else(|_| touch(Verb::Read, KeyScope::Some))
        }
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        let mut keys: Vec<_> = key_accesses(call_of(self)).into_iter().map(|(_, selection)| selection.key).collect();
        keys.dedup();
        keys
    }

    /// An etcd keyspace has no maximum age.
    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn options(&self) -> Option<&ReadOptions> {
        let call = call_of(self);
        (matches!(call.kind, Some(CallKind::Events(_))) || call.serializable && !call.is_write())
            .then_some(&ANY_REPLICA)
    }

    fn write(&self) -> Option<&dyn Write> {
        call_of(self).is_write().then_some(self)
    }

    fn level(&self) -> u32 {
        match call_of(self) {
            _ if header_of(&self.header).session.is_some() => ETCD_SESSIONS,
            shard::Call { kind: Some(CallKind::Snapshot(_)), .. } => ETCD_COPIES,
            shard::Call { allows_unowned_leases: true, .. } => ETCD_LEASE_PERMISSIONS,
            _ => ETCD,
        }
    }
}

impl Write for EtcdRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::default()
    }

    fn changes_keys(&self) -> bool {
        !matches!(call_of(self).kind, Some(CallKind::Renew(_) | CallKind::Compact(_)))
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        call_of(self).adds_data()
    }

    /// Only the state machine knows the changes. A keyspace with one shard has no locks to wait for.
    fn changes<'k>(&'k self, _keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        Ok(Changes::default())
    }

    fn applied(&self, _header: ResponseHeader, _commit: Timestamp, _deleted: u32) -> Option<Response> {
        None
    }
}

impl KindResponse for EtcdResponse {
    fn bytes(&self) -> usize {
        self.reply.as_ref().map_or(0, |reply| reply.encoded_len())
    }
}

fn check_txn(txn: &TxnRequest, violations: &mut Violations) {
    let elements = txn.element_count();
    if elements > TXN_ELEMENTS_MAX {
        violations.add("txn", format!("has {elements} conditions and operations; at most {TXN_ELEMENTS_MAX}"));
    }
    let is_range = |operation: &&TxnOperation| match operation {
        TxnOperation::RequestRange(range) => !range.range_end.is_empty(),
        TxnOperation::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
        TxnOperation::RequestPut(_) | TxnOperation::RequestTxn(_) => false,
    };
    let ranges =
        txn.all_operations().filter(is_range).count() + txn.all_compared().filter(|keys| !keys.is_single()).count();
    if ranges > TXN_RANGES_MAX {
        violations.add("txn", format!("has {ranges} key ranges; at most {TXN_RANGES_MAX}"));
    }
    if depth(txn) > TXN_DEPTH_MAX {
        violations.add("txn", format!("has {} levels; at most {TXN_DEPTH_MAX}", depth(txn)));
    }
    for operation in txn.all_operations() {
        let TxnOperation::RequestPut(put) = operation else { continue };
        violations.key("key", &put.key);
        violations.at_most("value", put.value.len(), VALUE_BYTES_MAX);
        if is_hidden(&put.key) {
            violations.add("key", "is reserved for kv's leases and replication: choose another name");
        }
    }
}

fn depth(txn: &TxnRequest) -> usize {
    let of_nested = txn.success.iter().chain(&txn.failure).map(|operation| match &operation.request {
        Some(TxnOperation::RequestTxn(nested)) => depth(nested),
        _ => 0,
    });
    1 + of_nested.max().unwrap_or(0)
}

/// Lists the keys that a call may read and write, in any branch.
fn key_accesses(call: &shard::Call) -> Vec<(Verb, Selection<'_>)> {
    let txn = match &call.kind {
        Some(CallKind::Txn(txn)) => txn,
        Some(CallKind::Page(page)) => return vec![(Verb::Read, Selection::new(&page.key, &page.range_end))],
        Some(CallKind::Events(events)) => return vec![(Verb::Read, Selection::new(&events.key, &events.range_end))],
        _ => return Vec::new(),
    };
    let mut accesses: Vec<_> = txn.all_compared().map(|selection| (Verb::Read, selection)).collect();
    for operation in txn.all_operations() {
        let (verb, selection, returns_previous) = match operation {
            TxnOperation::RequestRange(range) => (Verb::Read, Selection::new(&range.key, &range.range_end), false),
            TxnOperation::RequestPut(put) => (Verb::Write, Selection::new(&put.key, &[]), put.prev_kv),
            TxnOperation::RequestDeleteRange(delete) => {
                (Verb::Write, Selection::new(&delete.key, &delete.range_end), delete.prev_kv)
            }
            TxnOperation::RequestTxn(_) => continue,
        };
        accesses.push((verb, selection));
        accesses.extend(returns_previous.then_some((Verb::Read, selection)));
    }
    accesses
}

/// Returns the keys for which a selection needs a grant.
#[must_use]
pub fn scope(selection: Selection<'_>) -> KeyScope<'_> {
    // The key of a lease would be authorized by its owner, but this call cannot reach it.
    if selection.is_single() && !is_hidden(selection.key) {
        return KeyScope::Key(selection.key);
    }
    selection.range().map_or(KeyScope::Some, KeyScope::Range)
}

/// Records the calling user in an etcd call, whatever the client put there. `is_limited` returns whether the user lacks
/// a permission on some keys.
pub(super) fn set_user(request: &mut Request, user: u64, is_limited: impl FnOnce(Verb) -> bool) {
    if let Request::Etcd(EtcdRequest { call: Some(call), .. }) = request {
        call.user = user;
        call.allows_unowned_leases = false;
        call.permitted_keys = None;
        call.own_leases_only = is_limited(if call.is_write() { Verb::Write } else { Verb::Read });
    }
}

/// Returns the name of an etcd call in the audit log.
pub(super) fn audit_name(request: &EtcdRequest) -> &'static str {
    match &call_of(request).kind {
        Some(CallKind::Txn(txn)) if txn.is_write() => "etcd_write",
        Some(CallKind::Txn(_) | CallKind::Page(_)) => "etcd_read",
        Some(CallKind::Events(_)) => "etcd_watch",
        Some(CallKind::Snapshot(_)) => "etcd_snapshot",
        Some(CallKind::Compact(_)) => "etcd_compact",
        Some(CallKind::Grant(_)) => "etcd_lease_grant",
        Some(CallKind::Revoke(_)) => "etcd_lease_revoke",
        Some(CallKind::Renew(_)) => "etcd_lease_renew",
        Some(CallKind::Lease(_) | CallKind::Leases(_)) => "etcd_lease_read",
        Some(CallKind::Status(_)) | None => "etcd_status",
    }
}

/// Returns whether a request reads a snapshot of a whole store.
pub(crate) fn is_snapshot(request: &Request) -> bool {
    matches!(request, Request::Etcd(request) if matches!(call_of(request).kind, Some(CallKind::Snapshot(_))))
}

/// Returns whether a request waits for events, so that its duration is no latency.
#[must_use]
pub fn is_long_poll(request: &Request) -> bool {
    let Request::Etcd(request) = request else { return false };
    matches!(&call_of(request).kind, Some(CallKind::Events(events)) if events.wait_ms > 0)
}

/// Refuses a native write to an etcd keyspace that sets a TTL. The key would disappear without a revision.
pub fn refuse_ttls(request: &Request) -> Result<(), ServiceError> {
    let with_ttl = key_writes(request).find(|write| matches!(write.when, Some(When::AfterMs(_) | When::AtMs(_))));
    let Some(write) = with_ttl else { return Ok(()) };
    let remedy = match ReservedKey::of(write.key) {
        Some(ReservedKey::Lock | ReservedKey::Consumer) => "kv's locks, elections and consumers need another keyspace",
        Some(ReservedKey::Lease | ReservedKey::Replication) | None => "use a lease",
    };
    Err(ServiceError::invalid("expiry", format!("is a TTL, which an etcd keyspace does not support: {remedy}")))
}

/// Encodes a write as a Raft command.
pub(super) fn command(request: &EtcdRequest, call: &Call<'_>) -> Result<EncodedCommand, ServiceError> {
    let (own, generation) = (call_of(request), serving_generation(call)?);
    let session = session_tag(header_of(&request.header));
    if let shard::Call { kind: Some(CallKind::Txn(txn)), is_large_deletion: true, .. } = own
        && call.shared.host.context().level() >= ETCD_LARGE_DELETIONS
    {
        let disk_bytes = check_large_deletion(call, txn)?;
        let encoded = &own.encode_to_vec();
        return Ok(EtcdOperation::LargeDeletion { encoded, generation, disk_bytes }.command_in(session));
    }
    Ok(EncodedCommand::etcd_in(session, own, generation))
}

/// Returns the keyspace's generation in the newest local catalog. Fails while a restore or another cluster writes the
/// keyspace, because its revisions are then unrelated to those that clients know.
fn serving_generation(call: &Call<'_>) -> Result<u64, ServiceError> {
    call.shared.check_not_restored()?;
    let view = call.shared.view.load();
    let Some(keyspace) = view.keyspace_by_id(call.space.id) else { return Err(kv_node_state::errors::range_changed()) };
    let state = keyspace.etcd.unwrap_or_default();
    if state.paused_until_ms != 0 && kv_node_base::time::now_ms() < state.paused_until_ms {
        return Err(kv_node_state::router::creating("a restore is replacing the keyspace"));
    }
    let restoring = "a restore or import into it is unfinished: repeat `kvctl backup restore` or `kvctl import` to \
                     finish it, or delete the keyspace";
    match state.is_restoring.then(|| restoring.to_owned()).or_else(|| view.links().refusal(call.space.id.0, 0)) {
        Some(why) => Err(ServiceError::KeyspaceClosed { name: keyspace.name.clone(), why }),
        None => Ok(state.generation),
    }
}
