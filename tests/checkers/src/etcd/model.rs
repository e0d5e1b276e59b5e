//! A sequential model of etcd: the state at each revision, and the response and events of a transaction on that state.
//!
//! Ranges support limits, counts, past revisions, descending key order and `min_mod_revision`. Responses have no
//! headers.
//!
//! Not here: compactions and the lifetime of leases, which have no revision (evidence).

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::pb::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use kv_proto::pb::etcd::etcdserverpb::range_request::SortOrder;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseOp,
    TxnRequest, TxnResponse,
};
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};

use super::history::{History, event_revision};
use super::rule::{CONSECUTIVE_REVISIONS, require};
use crate::violation::Violation;

type State = BTreeMap<Bytes, KeyValue>;

/// Every revision of a keyspace.
#[derive(Default)]
pub(super) struct Timeline {
    /// The revision before the first event.
    first: i64,
    /// The previous values of these events come from the model, not from the server.
    events: BTreeMap<i64, Vec<Event>>,
    /// By key and revision. `None` is a deletion.
    versions: BTreeMap<Bytes, BTreeMap<i64, Option<KeyValue>>>,
}

/// The result of a transaction.
pub(super) struct Effect {
    pub(super) response: TxnResponse,
    pub(super) events: Vec<Event>,
    /// The explicit revisions of the ranges that ran.
    pub(super) revisions_read: Vec<i64>,
}

impl Timeline {
    /// Replays the events of all keys. Fails unless their revisions are consecutive.
    pub(super) fn rebuild(history: &History) -> Result<Self, Violation> {
        let mut timeline = Self { first: history.first_revision(), ..Self::default() };
        for event in &history.events {
            let revision = event_revision(event);
            let last = timeline.last();
            let follows = revision == last + 1 || (revision == last && last > timeline.first);
            require(follows, CONSECUTIVE_REVISIONS, || format!("revision {revision} follows {last}"))?;
            let kv = event.kv.clone().unwrap_or_default();
            let versions = timeline.versions.entry(kv.key.clone()).or_default();
            let prev_kv = versions.values().next_back().cloned().flatten();
            versions.insert(revision, (event.r#type() == EventType::Put).then_some(kv));
            timeline.events.entry(revision).or_default().push(Event { prev_kv, ..event.clone() });
        }
        Ok(timeline)
    }

    pub(super) fn last(&self) -> i64 {
        self.events.keys().next_back().copied().unwrap_or(self.first)
    }

    pub(super) fn events_of(&self, revision: i64) -> &[Event] {
        self.events.get(&revision).map_or(&[], Vec::as_slice)
    }

    fn state(&self, revision: i64) -> State {
        let live = self.versions.values().filter_map(|versions| versions.range(..=revision).next_back()?.1.clone());
        live.map(|kv| (kv.key.clone(), kv)).collect()
    }

    /// Returns whether the lease has a key at this revision or at a later one.
    pub(super) fn has_keys_from(&self, lease: i64, revision: i64) -> bool {
        let mut later = self.events.range(revision..).flat_map(|(_, events)| events).flat_map(|event| &event.kv);
        self.state(revision).values().any(|kv| kv.lease == lease) || later.any(|kv| kv.lease == lease)
    }

    /// Runs a transaction on the state at revision `base`.
    pub(super) fn evaluate(&self, base: i64, txn: &TxnRequest) -> Effect {
        let before = self.state(base);
        let mut run = Evaluation {
            timeline: self,
            revision: base + 1,
            current: before.clone(),
            before,
            events: Vec::new(),
            revisions_read: Vec::new(),
        };
        let response = run.txn(txn);
        Effect { response, events: run.events, revisions_read: run.revisions_read }
    }
}

/// A transaction in progress.
struct Evaluation<'a> {
    timeline: &'a Timeline,
    /// The revision of its changes.
    revision: i64,
    /// All conditions see this state, also nested ones.
    before: State,
    current: State,
    events: Vec<Event>,
    revisions_read: Vec<i64>,
}

impl Evaluation<'_> {
    fn txn(&mut self, txn: &TxnRequest) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| holds(compare, &self.before));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let responses = branch.iter().flat_map(|operation| &operation.request).map(|request| match request {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
            Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
            Request::RequestTxn(nested) => Response::ResponseTxn(self.txn(nested)),
        });
        let responses = responses.map(|response| ResponseOp { response: Some(response) }).collect();
        TxnResponse { header: None, succeeded, responses }
    }

    fn range(&mut self, range: &RangeRequest) -> RangeResponse {
        let mut kvs = if range.revision > 0 {
            self.revisions_read.push(range.revision);
            select(&self.timeline.state(range.revision), &range.key, &range.range_end)
        } else {
            select(&self.current, &range.key, &range.range_end)
        };
        let count = kvs.len() as i64;
        kvs.retain(|kv| !range.count_only && kv.mod_revision >= range.min_mod_revision);
        if range.sort_order() == SortOrder::Descend {
            kvs.reverse();
        }
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        RangeResponse { header: None, kvs, more, count }
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let previous = self.current.get(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: previous.map_or(self.revision, |previous| previous.create_revision),
            mod_revision: self.revision,
            version: previous.map_or(1, |previous| previous.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };
        let prev_kv = self.current.insert(put.key.clone(), kv.clone());
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: prev_kv.clone() });
        PutResponse { header: None, prev_kv: prev_kv.filter(|_| put.prev_kv) }
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let found = select(&self.current, &delete.key, &delete.range_end);
        for KeyValue { key, .. } in &found {
            let kv = Some(KeyValue { key: key.clone(), mod_revision: self.revision, ..KeyValue::default() });
            self.events.push(Event { r#type: EventType::Delete.into(), kv, prev_kv: self.current.remove(key) });
        }
        let deleted = found.len() as i64;
        DeleteRangeResponse { header: None, deleted, prev_kvs: if delete.prev_kv { found } else { Vec::new() } }
    }
}

/// Returns whether the fields `key` and `range_end` of a request select a candidate.
pub(super) fn selects(key: &[u8], range_end: &[u8], candidate: &[u8]) -> bool {
    if range_end.is_empty() {
        candidate == key
    } else {
        key <= candidate && (range_end == [0] || candidate < range_end)
    }
}

fn select(state: &State, key: &[u8], range_end: &[u8]) -> Vec<KeyValue> {
    state.values().filter(|kv| selects(key, range_end, &kv.key)).cloned().collect()
}

/// Evaluates a condition whose operand matches its target.
fn holds(compare: &Compare, state: &State) -> bool {
    let mut kvs = select(state, &compare.key, &compare.range_end);
    if kvs.is_empty() {
        if matches!(compare.target_union, Some(TargetUnion::Value(_))) {
            return false;
        }
        kvs.push(KeyValue::default());
    }
    let mut orderings = kvs.iter().map(|kv| match compare.target_union.as_ref().unwrap_or(&TargetUnion::Version(0)) {
        TargetUnion::Version(version) => kv.version.cmp(version),
        TargetUnion::CreateRevision(revision) => kv.create_revision.cmp(revision),
        TargetUnion::ModRevision(revision) => kv.mod_revision.cmp(revision),
        TargetUnion::Value(value) => kv.value.cmp(value),
        TargetUnion::Lease(lease) => kv.lease.cmp(lease),
    });
    orderings.all(match compare.result() {
        CompareResult::Equal => Ordering::is_eq,
        CompareResult::NotEqual => Ordering::is_ne,
        CompareResult::Less => Ordering::is_lt,
        CompareResult::Greater => Ordering::is_gt,
    })
}

/// Returns whether a response reports a change, and therefore a new revision.
pub(super) fn reports_change(response: &TxnResponse) -> bool {
    response.responses.iter().flat_map(|operation| &operation.response).any(|response| match response {
        Response::ResponseRange(_) => false,
        Response::ResponsePut(_) => true,
        Response::ResponseDeleteRange(delete) => delete.deleted > 0,
        Response::ResponseTxn(nested) => reports_change(nested),
    })
}
