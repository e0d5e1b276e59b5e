//! Plants faults in one valid history, and requires that exactly the violated rule reports each.
//!
//! The valid history is written by hand, so it also tests the model. Times are in seconds.

use std::collections::BTreeSet;

use kv_proto::pb::etcd::etcdserverpb as pb;
use kv_proto::pb::etcd::etcdserverpb::compare::TargetUnion;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request as Step;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};

use super::history::{History, Operation, Outcome, Refusal, Request, Watch, event_revision};
use super::{check, rule};

const SECOND: u64 = 1_000_000_000;
const LEASE: i64 = 7;

// The operations of the valid history, by the second in which they begin.
const FIRST_PUT: u64 = 10;
const NESTED_TXN: u64 = 20;
const UNKNOWN_PUT: u64 = 30;
const DELETION: u64 = 40;
const GRANT: u64 = 50;
const LEASED_PUTS: u64 = 52;
const COMPACTION: u64 = 80;

/// A key's value is its name.
fn kv(key: &'static str, create_revision: i64, mod_revision: i64, version: i64) -> KeyValue {
    KeyValue { key: key.into(), create_revision, mod_revision, version, value: key.into(), lease: 0 }
}

fn leased(key: &'static str, revision: i64) -> KeyValue {
    KeyValue { lease: LEASE, ..kv(key, revision, revision, 1) }
}

fn written(kv: KeyValue, prev_kv: Option<KeyValue>) -> Event {
    Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv }
}

fn deleted(previous: KeyValue, mod_revision: i64) -> Event {
    let kv = KeyValue { key: previous.key.clone(), mod_revision, ..KeyValue::default() };
    Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: Some(previous) }
}

fn put(key: &'static str, lease: i64) -> Step {
    Step::RequestPut(pb::PutRequest { key: key.into(), value: key.into(), lease, prev_kv: true, ..Default::default() })
}

fn delete(key: &'static str, range_end: &'static str) -> Step {
    Step::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true })
}

fn all_at(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

fn txn(steps: Vec<Step>) -> pb::TxnRequest {
    let success = steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn replaced(prev_kv: Option<KeyValue>) -> Response {
    Response::ResponsePut(pb::PutResponse { header: None, prev_kv })
}

fn removed(prev_kvs: Vec<KeyValue>) -> Response {
    Response::ResponseDeleteRange(pb::DeleteRangeResponse { header: None, deleted: 1, prev_kvs })
}

fn found(kvs: Vec<KeyValue>, count: i64, more: bool) -> Response {
    Response::ResponseRange(pb::RangeResponse { header: None, kvs, more, count })
}

fn succeeded(responses: Vec<Response>) -> pb::TxnResponse {
    let responses = responses.into_iter().map(|response| pb::ResponseOp { response: Some(response) }).collect();
    pb::TxnResponse { header: None, succeeded: true, responses }
}

fn done(revision: i64, responses: Vec<Response>) -> Outcome {
    Outcome::Done { revision, response: succeeded(responses) }
}

fn call(second: u64, request: Request, outcome: Outcome) -> Operation {
    Operation { invoke: second * SECOND, complete: (second + 1) * SECOND, request, outcome }
}

fn write(second: u64, steps: Vec<Step>, outcome: Outcome) -> Operation {
    call(second, Request::Txn(txn(steps)), outcome)
}

fn read(second: u64, range: pb::RangeRequest, outcome: Outcome) -> Operation {
    write(second, vec![Step::RequestRange(range)], outcome)
}

fn nested_outcome(inner: pb::TxnResponse) -> Outcome {
    done(3, vec![replaced(None), replaced(Some(kv("a", 2, 2, 1))), Response::ResponseTxn(inner)])
}

fn state_at_2() -> Response {
    found(vec![kv("a", 2, 2, 1)], 1, false)
}

fn state_at_3() -> Response {
    found(vec![kv("a", 2, 3, 2), kv("b", 3, 3, 1)], 2, false)
}

fn all_events() -> Vec<Event> {
    vec![
        written(kv("a", 2, 2, 1), None),
        written(kv("b", 3, 3, 1), None),
        written(kv("a", 2, 3, 2), Some(kv("a", 2, 2, 1))),
        written(kv("c", 4, 4, 1), None),
        deleted(kv("b", 3, 3, 1), 5),
        written(leased("x", 6), None),
        written(leased("y", 6), None),
        deleted(leased("x", 6), 7),
        deleted(leased("y", 6), 7),
    ]
}

fn valid() -> History {
    // The nested condition sees the state before the puts, and the nested range sees the state after them.
    let absent = pb::Compare { key: "b".into(), target_union: Some(TargetUnion::Version(0)), ..Default::default() };
    let nested = Step::RequestTxn(pb::TxnRequest { compare: vec![absent], ..txn(vec![Step::RequestRange(all_at(0))]) });
    let operations = vec![
        write(FIRST_PUT, vec![put("a", 0)], done(2, vec![replaced(None)])),
        write(NESTED_TXN, vec![put("b", 0), put("a", 0), nested], nested_outcome(succeeded(vec![state_at_3()]))),
        write(UNKNOWN_PUT, vec![put("c", 0)], Outcome::Unknown),
        write(DELETION, vec![delete("b", "c")], done(5, vec![removed(vec![kv("b", 3, 3, 1)])])),
        call(GRANT, Request::Grant { lease: LEASE, seconds: 10 }, done(5, vec![])),
        write(LEASED_PUTS, vec![put("x", LEASE), put("y", LEASE)], done(6, vec![replaced(None); 2])),
        call(COMPACTION, Request::Compact(3), done(7, vec![])),
    ];
    History { earlier_revisions: 0, events: all_events(), operations, watches: Vec::new() }
}

fn progress(revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { header: Some(pb::ResponseHeader { revision, ..Default::default() }), ..Default::default() }
}

fn events(revisions: &[i64]) -> pb::WatchResponse {
    let of = |revision: i64| all_events().into_iter().filter(move |event| event_revision(event) == revision);
    pb::WatchResponse { events: revisions.iter().copied().flat_map(of).collect(), ..Default::default() }
}

fn edited(revision: i64, edit: fn(&mut Vec<Event>)) -> pb::WatchResponse {
    let mut response = events(&[revision]);
    edit(&mut response.events);
    response
}

impl History {
    fn with(mut self, operation: Operation) -> Self {
        self.operations.push(operation);
        self
    }

    fn with_outcome(mut self, second: u64, outcome: Outcome) -> Self {
        self.operations.iter_mut().find(|operation| operation.invoke == second * SECOND).unwrap().outcome = outcome;
        self
    }

    fn with_events(mut self, edit: fn(&mut Vec<Event>)) -> Self {
        edit(&mut self.events);
        self
    }

    /// Adds a watch of all keys that is created at revision 2.
    fn with_watch(mut self, second: u64, start_revision: i64, responses: Vec<pb::WatchResponse>) -> Self {
        let pb::RangeRequest { key, range_end, .. } = all_at(0);
        let request = pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        let responses = [pb::WatchResponse { created: true, ..progress(2) }].into_iter().chain(responses);
        self.watches
            .push(Watch { request, responses: responses.map(|response| (second * SECOND, response)).collect() });
        self
    }

    #[track_caller]
    fn passes(&self) {
        assert_eq!(check(self).violations, []);
    }

    #[track_caller]
    fn violates(&self, rule: &str) {
        let violations = check(self).violations;
        let rules: BTreeSet<&str> = violations.iter().map(|violation| violation.property).collect();
        assert_eq!(rules, BTreeSet::from([rule]), "{violations:#?}");
    }
}

#[test]
fn a_valid_etcd_history_passes_and_is_counted() {
    let report = check(&valid().with_watch(70, 1, vec![events(&[2, 3]), progress(3), events(&[4, 5, 6, 7])]));
    assert_eq!(report.violations, []);
    assert_eq!((report.responses, report.revisions, report.unacknowledged_revisions, report.expiries), (6, 6, 1, 1));
    assert_eq!((report.events, report.progress_notifications), (9, 1));
}

#[test]
fn a_skipped_reordered_or_lost_revision_is_caught() {
    valid().with_events(|events| drop(events.remove(3))).violates(rule::CONSECUTIVE_REVISIONS);
    valid().with_events(|events| events.swap(2, 3)).violates(rule::CONSECUTIVE_REVISIONS);
    valid().with(write(90, vec![put("d", 0)], done(8, vec![replaced(None)]))).violates(rule::CONSECUTIVE_REVISIONS);
}

#[test]
fn a_range_that_differs_from_the_model_is_caught() {
    let with_range = |range, response| valid().with(read(25, range, done(3, vec![response])));
    let first = |count, more| {
        with_range(pb::RangeRequest { limit: 1, ..all_at(0) }, found(vec![kv("a", 2, 3, 2)], count, more))
    };
    first(2, true).passes();
    first(1, true).violates(rule::RESPONSES);
    first(2, false).violates(rule::RESPONSES);
    with_range(all_at(2), state_at_2()).passes();
    with_range(all_at(2), state_at_3()).violates(rule::RESPONSES);
    with_range(pb::RangeRequest { serializable: true, ..all_at(0) }, state_at_2()).violates(rule::RESPONSES);
    valid().with(read(15, all_at(3), done(2, vec![state_at_3()]))).violates(rule::RESPONSES);
}

#[test]
fn a_wrong_branch_read_or_previous_value_in_a_transaction_is_caught() {
    valid().with_outcome(NESTED_TXN, nested_outcome(pb::TxnResponse::default())).violates(rule::RESPONSES);
    valid().with_outcome(NESTED_TXN, nested_outcome(succeeded(vec![state_at_2()]))).violates(rule::RESPONSES);
    valid().with_outcome(DELETION, done(5, vec![removed(vec![])])).violates(rule::RESPONSES);
}

#[test]
fn a_request_that_misses_an_earlier_response_or_event_is_caught() {
    let serializable = |revision| pb::RangeRequest { serializable: true, ..all_at(revision) };
    valid().with(read(25, serializable(0), done(2, vec![state_at_2()]))).passes();
    valid().with(read(25, all_at(0), done(2, vec![state_at_2()]))).violates(rule::REAL_TIME);
    valid().with(read(25, serializable(3), Outcome::Refused(Refusal::FutureRevision))).passes();
    valid().with(read(25, all_at(4), Outcome::Refused(Refusal::FutureRevision))).passes();
    valid().with(read(25, all_at(3), Outcome::Refused(Refusal::FutureRevision))).violates(rule::REAL_TIME);
    let before_unknown_put = || valid().with(read(35, all_at(0), done(3, vec![state_at_3()])));
    before_unknown_put().with_watch(36, 4, vec![events(&[4])]).passes();
    before_unknown_put().with_watch(34, 4, vec![events(&[4])]).violates(rule::REAL_TIME);
    valid().with_watch(NESTED_TXN - 1, 3, vec![events(&[3])]).violates(rule::REAL_TIME);
}

#[test]
fn a_wrong_or_missing_compaction_error_is_caught() {
    let refused = || Outcome::Refused(Refusal::Compacted);
    valid().with(read(90, all_at(2), refused())).with(call(90, Request::Compact(3), refused())).passes();
    valid().with(read(90, all_at(3), done(7, vec![state_at_3()]))).passes();
    valid().with(read(70, all_at(2), refused())).violates(rule::COMPACTION);
    valid().with(read(90, all_at(3), refused())).violates(rule::COMPACTION);
    valid().with(call(90, Request::Compact(4), refused())).violates(rule::COMPACTION);
    valid().with(call(90, Request::Compact(3), done(7, vec![]))).violates(rule::COMPACTION);
    let hidden_read = || valid().with(read(90, all_at(2), done(7, vec![state_at_2()])));
    hidden_read().violates(rule::COMPACTION);
    hidden_read().with_outcome(COMPACTION, Outcome::Unknown).passes();
}

#[test]
fn a_revision_without_exactly_one_write_is_caught() {
    let invented = |events: &mut Vec<Event>| events.push(written(kv("d", 8, 8, 1), None));
    valid().with_events(invented).violates(rule::ONE_CAUSE);
    let applied_twice = |events: &mut Vec<Event>| events.push(written(kv("c", 4, 8, 2), None));
    valid().with_events(applied_twice).violates(rule::ONE_CAUSE);
    let half_applied = |events: &mut Vec<Event>| drop(events.remove(2));
    valid().with_events(half_applied).violates(rule::ONE_CAUSE);
    let sorted_by_key = |events: &mut Vec<Event>| events.swap(1, 2);
    valid().with_events(sorted_by_key).violates(rule::ONE_CAUSE);
    valid().with(write(FIRST_PUT, vec![put("a", 0)], done(2, vec![replaced(None)]))).violates(rule::ONE_CAUSE);
    valid().with_watch(UNKNOWN_PUT - 1, 4, vec![events(&[4])]).violates(rule::ONE_CAUSE);
}

#[test]
fn an_unknown_deletion_that_fits_two_revisions_explains_only_one() {
    let history = valid()
        .with_events(|events| {
            events.extend([
                deleted(kv("c", 4, 4, 1), 8),
                written(kv("d", 9, 9, 1), None),
                deleted(kv("d", 9, 9, 1), 10),
            ]);
        })
        .with(write(90, vec![delete("c", "e")], Outcome::Unknown))
        .with(write(90, vec![put("d", 0)], Outcome::Unknown));
    history.violates(rule::ONE_CAUSE);
    history.with(write(90, vec![delete("c", "")], Outcome::Unknown)).passes();
}

#[test]
fn a_failed_write_with_a_revision_is_caught() {
    valid().with_outcome(UNKNOWN_PUT, Outcome::NotApplied).violates(rule::FAILED_WRITES);
}

#[test]
fn a_key_that_outlives_its_lease_is_caught() {
    valid().with_events(|events| events[8] = deleted(leased("y", 6), 8)).violates(rule::LEASE_KEYS);
    valid().with(call(54, Request::Revoke(LEASE), done(7, vec![]))).passes();
    valid().with(call(54, Request::Revoke(LEASE), done(6, vec![]))).violates(rule::LEASE_KEYS);
    let late_put = write(90, vec![put("z", LEASE)], done(8, vec![replaced(None)]));
    valid().with(late_put).with_events(|events| events.push(written(leased("z", 8), None))).violates(rule::LEASE_KEYS);
}

#[test]
fn a_lease_that_ends_within_its_ttl_is_caught() {
    valid().with_watch(55, 7, vec![events(&[7])]).violates(rule::LEASE_TTL);
    valid().with(call(78, Request::Renew(LEASE), done(6, vec![]))).violates(rule::LEASE_TTL);
    valid().with(call(55, Request::Renew(LEASE), Outcome::Refused(Refusal::LeaseNotFound))).violates(rule::LEASE_TTL);
    valid().with(call(65, Request::Renew(LEASE), Outcome::Refused(Refusal::LeaseNotFound))).passes();
}

#[test]
fn repeated_or_reordered_events_are_caught() {
    valid().with_watch(70, 0, vec![events(&[3])]).passes();
    valid().with_watch(70, 0, vec![events(&[2, 3])]).violates(rule::WATCH_ORDER);
    valid().with_watch(70, 2, vec![events(&[2]), events(&[2])]).violates(rule::WATCH_ORDER);
    valid().with_watch(70, 2, vec![events(&[3, 2])]).violates(rule::WATCH_ORDER);
}

#[test]
fn a_missing_or_unselected_event_is_caught() {
    valid().with_watch(70, 2, vec![events(&[2]), events(&[4])]).violates(rule::WATCH_EVENTS);
    valid().with_watch(70, 3, vec![events(&[4])]).violates(rule::WATCH_EVENTS);
    valid().with_watch(70, 3, vec![edited(3, |events| events.reverse())]).violates(rule::WATCH_EVENTS);
    let deletions_before_x = |revisions| {
        let mut history = valid().with_watch(70, 2, vec![events(revisions), progress(7)]);
        history.watches[0].request.filters.push(FilterType::Noput.into());
        history.watches[0].request.range_end = "x".into();
        history
    };
    deletions_before_x(&[5]).passes();
    deletions_before_x(&[4, 5]).violates(rule::WATCH_EVENTS);
    deletions_before_x(&[5, 7]).violates(rule::WATCH_EVENTS);
}

#[test]
fn a_revision_divided_among_responses_is_caught() {
    let halves = vec![edited(3, |events| events.truncate(1)), edited(3, |events| drop(events.remove(0)))];
    valid().with_watch(70, 3, halves).violates(rule::WHOLE_REVISIONS);
}

#[test]
fn a_wrong_previous_value_in_an_event_is_caught() {
    let missing = edited(3, |events| events[1].prev_kv = None);
    valid().with_watch(COMPACTION + 5, 3, vec![missing.clone()]).passes();
    valid().with_watch(COMPACTION - 5, 3, vec![missing]).violates(rule::PREVIOUS_VALUES);
    let wrong = edited(3, |events| events[1].prev_kv = events[1].kv.clone());
    valid().with_watch(COMPACTION + 5, 3, vec![wrong]).violates(rule::PREVIOUS_VALUES);
}

#[test]
fn progress_that_overtakes_an_event_or_goes_back_is_caught() {
    valid().with_watch(70, 2, vec![events(&[2]), progress(3), events(&[3])]).violates(rule::PROGRESS);
    valid().with_watch(70, 2, vec![events(&[2, 3]), progress(2)]).violates(rule::PROGRESS);
    valid().with_watch(70, 5, vec![progress(3)]).violates(rule::PROGRESS);
    valid().with_watch(70, 5, vec![progress(4)]).passes();
}

#[test]
fn a_cancellation_without_a_compaction_beyond_the_watch_is_caught() {
    let cancelled = |compact_revision| vec![pb::WatchResponse { canceled: true, compact_revision, ..progress(0) }];
    valid().with_watch(90, 2, cancelled(3)).passes();
    valid().with_watch(90, 3, cancelled(3)).violates(rule::CANCELLATION);
    valid().with_watch(90, 2, cancelled(4)).violates(rule::CANCELLATION);
    valid().with_watch(70, 2, cancelled(3)).violates(rule::CANCELLATION);
}

#[test]
fn a_history_may_begin_after_earlier_revisions() {
    let after = |earlier_revisions| History {
        earlier_revisions,
        events: vec![written(kv("a", 9, 9, 1), None)],
        operations: vec![write(FIRST_PUT, vec![put("a", 0)], done(9, vec![replaced(None)]))],
        watches: Vec::new(),
    };
    after(7).passes();
    after(6).violates(rule::CONSECUTIVE_REVISIONS);
    after(8).violates(rule::CONSECUTIVE_REVISIONS);
    let mut stale = after(7);
    stale.operations.push(read(1, all_at(0), done(7, vec![found(Vec::new(), 0, false)])));
    stale.violates(rule::REAL_TIME);
}
