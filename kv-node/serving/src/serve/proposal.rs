//! Turns a write into a proposal to the local replica, and its result into a response.
//!
//! Not here: routing and waiting (`serve`); the commands of each request kind (`requests`).

use kv_node_state::errors;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::NAMED_ATTEMPTS;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ParticipateRequest, ReleaseSnapshotRequest, TransactionState, TransactionStep};
use kv_raft::replica::{ProposeResult, ResultSlot};
use kv_raft::transaction::Attempt;

use crate::requests::{self, Encoding, Keys, local, validate};

/// Makes the last checks before a write enters the Raft log.
pub(super) fn check_write(call: &local::Call<'_>, request: &Request) -> Result<(), ServiceError> {
    if requests::needs_disk_space(request) {
        requests::reserve::check_disk_space(call, request)?;
    }
    if call.space.is_etcd {
        requests::etcd::refuse_ttls(request)?;
    }
    call.check_level(requests::level(request))?;
    // Every node has a level pending before any activates it, so a node that lags need not refuse a named step.
    if matches!(request, Request::Participate(step) if step.attempt_expires != 0)
        && call.catalog.feature_levels().1 < NAMED_ATTEMPTS
    {
        call.check_level(NAMED_ATTEMPTS)?;
    }
    call.check_link(request)
}

/// Proposes a write, whose result arrives in `slot`.
pub(super) fn propose(
    call: &local::Call<'_>,
    request: &Request,
    keys: &Keys,
    encoding: Encoding,
    slot: ResultSlot<'_>,
) -> Result<(), ServiceError> {
    check_write(call, request)?;
    call.follow(requests::header(request));
    let command = requests::command(call, request, keys, encoding)?;
    call.propose(command, slot, requests::batch_delay(request))?;
    if matches!(request, Request::Participate(part) if part.step() == TransactionStep::Finish)
        && let Some(tag) = validate::session_tag(requests::header(request))
    {
        call.replica.hand_off_locks(tag.transaction());
    }
    Ok(())
}

/// Converts the result of a proposal into the response to its write.
pub(super) fn response(
    call: &local::Call<'_>,
    request: &Request,
    answer: ProposeResult,
) -> Result<Response, ServiceError> {
    let (header, reply) = call.reply(answer)?;
    let mut response = requests::response(request, header, reply, &call.shared.clock)?;
    // A snapshot must cover the whole range that it was routed for, or be taken again.
    if matches!(request, Request::TakeSnapshot(_)) && !call.holds(&call.shard.range) {
        return Err(errors::range_changed());
    }
    // The shard that took over keys also has their pins. `STALE_ROUTE` would only make this node repeat the same part.
    if let Request::ReleaseSnapshot(ReleaseSnapshotRequest { kept: Some(kept), .. }) = request
        && !KeyRange::new(kept.start.clone(), kept.end.clone()).is_some_and(|range| call.holds(&range))
    {
        return Err(ServiceError::ShardNotFound { shard: call.shard.id() });
    }
    if let (Request::Participate(ParticipateRequest { kept: Some(kept), .. }), Response::Participate(answer)) =
        (request, &mut response)
        && answer.state() == TransactionState::Prepared
    {
        let range = KeyRange::new(kept.start.clone(), kept.end.clone());
        if !range.is_some_and(|range| call.holds(&range)) {
            answer.set_state(TransactionState::Aborted);
        }
    }
    // The state machine answers an inquiry without a name for whichever attempt it has prepared.
    if let (Request::Participate(step), Response::Participate(answer)) = (request, &mut response)
        && step.step() == TransactionStep::Inquire
        && !step.participants.is_empty()
        && answer.state() == TransactionState::Prepared
    {
        let transaction = validate::session_tag(requests::header(request)).map(|tag| tag.transaction());
        let prepared = transaction.and_then(|transaction| call.replica.prepared_attempt(transaction));
        // If the part has been resolved meanwhile, the inquiry is repeated.
        if prepared.ok_or_else(|| errors::locked(call.shard.id()))? != Attempt::unnamed(&step.participants) {
            answer.set_state(TransactionState::Forgotten);
        }
    }
    Ok(response)
}
