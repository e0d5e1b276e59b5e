//! Checks each response against the model and against real time, and each refusal against its reason.
//!
//! Not here: the events that a write must cause (causes).

use kv_proto::pb::etcd::etcdserverpb::request_op::Request as Step;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::{TxnRequest, TxnResponse};

use super::evidence::Evidence;
use super::history::{Operation, Outcome, Refusal, Request};
use super::model::reports_change;
use super::rule::{COMPACTION, LEASE_KEYS, LEASE_TTL, REAL_TIME, RESPONSES, Report, require};
use crate::violation::Violation;

pub(super) fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for operation in &evidence.history.operations {
        let checked = match &operation.outcome {
            Outcome::Done { revision, response } => check_response(evidence, operation, *revision, response),
            Outcome::Refused(refusal) => check_refusal(evidence, operation, *refusal),
            Outcome::NotApplied | Outcome::Unknown => continue,
        };
        report.responses += 1;
        report.compacted_requests += usize::from(operation.outcome == Outcome::Refused(Refusal::Compacted));
        if let Err(Violation { property, message }) = checked {
            report.violations.push(Violation::new(property, format!("{message}: {operation:?}")));
        }
    }
}

/// Returns the time of the oldest state that a request may see. A serializable read may see any state.
fn oldest_time(operation: &Operation) -> u64 {
    let Request::Txn(txn) = &operation.request else { return operation.invoke };
    let is_serializable = steps(txn).all(|step| matches!(step, Step::RequestRange(range) if range.serializable));
    if is_serializable { 0 } else { operation.invoke }
}

fn steps(txn: &TxnRequest) -> impl Iterator<Item = &Step> {
    txn.success.iter().chain(&txn.failure).flat_map(|operation| &operation.request)
}

fn check_response(
    evidence: &Evidence<'_>,
    operation: &Operation,
    revision: i64,
    response: &TxnResponse,
) -> Result<(), Violation> {
    let base = revision - i64::from(reports_change(response));
    let seen = evidence.seen_before(oldest_time(operation));
    require(base >= seen, REAL_TIME, || format!("a request ran on revision {base} after a client saw {seen}"))?;
    let compacted = evidence.certain_compaction(oldest_time(operation));
    match &operation.request {
        Request::Txn(txn) => {
            let effect = evidence.timeline.evaluate(base, txn);
            for read in effect.revisions_read {
                require(read <= base, RESPONSES, || format!("the future revision {read} was read"))?;
                require(read >= compacted, COMPACTION, || {
                    format!("{read} was read after a compaction to {compacted}")
                })?;
            }
            let mut response = response.clone();
            remove_headers(&mut response);
            require(response == effect.response, RESPONSES, || format!("the model responds {:?}", effect.response))
        }
        Request::Compact(target) => require(compacted < *target && *target <= base, COMPACTION, || {
            format!("a compaction succeeded, but only those above {compacted} and up to {base} may")
        }),
        Request::Revoke(lease) => require(!evidence.timeline.has_keys_from(*lease, revision), LEASE_KEYS, || {
            "a lease has keys after its revocation".to_owned()
        }),
        Request::Grant { .. } | Request::Renew(_) => Ok(()),
    }
}

fn remove_headers(txn: &mut TxnResponse) {
    txn.header = None;
    for response in txn.responses.iter_mut().flat_map(|operation| &mut operation.response) {
        match response {
            Response::ResponseRange(range) => range.header = None,
            Response::ResponsePut(put) => put.header = None,
            Response::ResponseDeleteRange(delete) => delete.header = None,
            Response::ResponseTxn(nested) => remove_headers(nested),
        }
    }
}

/// The revisions and leases that a request needs in any branch. A refusal does not say which branch was chosen.
#[derive(Default)]
struct Needs {
    revisions: Vec<i64>,
    leases: Vec<i64>,
}

impl Needs {
    fn add(&mut self, txn: &TxnRequest) {
        for step in steps(txn) {
            match step {
                Step::RequestRange(range) if range.revision > 0 => self.revisions.push(range.revision),
                Step::RequestPut(put) if put.lease != 0 => self.leases.push(put.lease),
                Step::RequestTxn(nested) => self.add(nested),
                Step::RequestRange(_) | Step::RequestPut(_) | Step::RequestDeleteRange(_) => {}
            }
        }
    }
}

fn check_refusal(evidence: &Evidence<'_>, operation: &Operation, refusal: Refusal) -> Result<(), Violation> {
    let mut needs = Needs::default();
    match &operation.request {
        Request::Txn(txn) => needs.add(txn),
        // A compaction must hide at least the revision before its target.
        Request::Compact(target) => needs.revisions.extend([target - 1, *target]),
        Request::Renew(lease) | Request::Revoke(lease) => needs.leases.push(*lease),
        Request::Grant { .. } => {}
    }
    match refusal {
        Refusal::Compacted => {
            let compacted = evidence.possible_compactions(operation.complete).max().unwrap_or(0);
            let is_hidden = needs.revisions.iter().any(|revision| *revision < compacted);
            require(is_hidden, COMPACTION, || format!("no compaction went beyond {compacted}"))
        }
        Refusal::FutureRevision => {
            let seen = evidence.seen_before(oldest_time(operation));
            let is_unseen = needs.revisions.iter().any(|revision| *revision > seen);
            require(is_unseen, REAL_TIME, || format!("a client had already seen revision {seen}"))
        }
        Refusal::LeaseNotFound => {
            let may_have_ended = needs.leases.iter().any(|lease| evidence.may_have_ended(*lease, operation.complete));
            require(may_have_ended, LEASE_TTL, || "a lease was missing within its TTL".to_owned())
        }
    }
}
