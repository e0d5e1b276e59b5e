//! The `Participate` request: one step of two-phase commit (prepare, inquire, finish or forget), which the coordinator
//! of a cross-shard transaction sends to a participating shard.

use std::time::Duration;

use kv_node_state::errors;
use kv_node_state::router::creating;
use kv_proto::errors::ServiceError;
use kv_proto::levels::{NAMED_ATTEMPTS, SCHEDULES, STAGED_TRANSACTIONS, TRANSACTIONS};
use kv_proto::limits::{
    EXPIRES_MS_MAX, KEYSPACE_SHARDS_MAX, SNAPSHOT_MS_MAX, STAGED_PARTS_MAX, TIMEOUT_MS_MAX, TRANSACTION_SHARDS_MAX,
};
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ParticipateRequest, ParticipateResponse, ResponseHeader, TransactionState, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Operation, Sums, Versioned};
use kv_raft::transaction::{Attempt, Commit, Prepared, Step, is_staged};

use super::key_writes::KeyWrites;
use super::take_snapshot::pin_operations;
use super::writes::Writes;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed,
    TransactionReply, Verb, Write, entry_bytes, key_value,
};
use crate::requests::local::Call;
use crate::requests::validate::{Violations, header_of, session_tag};

/// How long a finish step may wait to share a log entry, unless a request is blocked on the transaction.
const FINISH_BATCH_DELAY: Duration = Duration::from_millis(1);

/// How long a forget step, which only frees memory, may wait to share a log entry.
const FORGET_BATCH_DELAY: Duration = Duration::from_millis(100);

/// Size of one shard id in the encoded participant list.
const SHARD_BYTES: usize = 8;

fn writes(request: &ParticipateRequest) -> Writes<'_> {
    Writes { conditions: &request.conditions, operations: &request.operations, otherwise: &request.otherwise }
}

/// Returns the attempt that a step names.
fn attempt(request: &ParticipateRequest) -> Option<Attempt> {
    let attempt = Attempt { division: request.attempt_division, expires: Timestamp(request.attempt_expires) };
    (attempt.expires.0 != 0).then_some(attempt)
}

impl Kind for ParticipateRequest {
    fn check(&self, violations: &mut Violations) {
        let header = self.header.as_ref();
        if header.is_none_or(|header| header.session.is_none()) {
            violations.add("header.session", "is required: it names the transaction");
        }
        if header.is_none_or(|header| header.shard_id == 0) {
            violations.add("header.shard_id", "is required: it names the participant");
        }
        if self.step() == TransactionStep::Unspecified {
            violations.add("step", "is required");
        }
        let shards = self.participants.len() / SHARD_BYTES;
        let is_whole = self.participants.len().is_multiple_of(SHARD_BYTES);
        let most = if is_staged(&self.participants) {
            // The list includes the marker.
            STAGED_PARTS_MAX + 1
        } else if self.keep_ms == 0 {
            TRANSACTION_SHARDS_MAX
        } else {
            KEYSPACE_SHARDS_MAX as usize
        };
        if self.step() == TransactionStep::Prepare && !(is_whole && (2..=most).contains(&shards)) {
            violations.add("participants", format!("names {shards} shards; between 2 and {most}"));
        }
        // The coordinator extends the client's `keep_ms` by the time that preparing may take.
        let longest = SNAPSHOT_MS_MAX + 2 * u64::from(TIMEOUT_MS_MAX);
        if self.keep_ms > longest {
            violations.add("keep_ms", format!("is {}; at most {longest}", self.keep_ms));
        }
        // A shard's later commits must find higher timestamps. The node's clock is no limit: a decided commit must be
        // applied.
        if Timestamp(self.commit_timestamp).millis() > EXPIRES_MS_MAX {
            violations.add("commit_timestamp", "is after the year 9999");
        }
        violations.count("operations", self.operations.len() + self.otherwise.len());
        violations.count("conditions", self.conditions.len());
        writes(self).check(violations);
    }

    fn bytes(&self) -> usize {
        writes(self).bytes()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        if writes(self).keys().next().is_some() {
            return writes(self).route(input);
        }
        let shard = input.routing.shard_by_id(input.header)?;
        Ok((shard.ok_or_else(|| creating("the shard is being created"))?, Keys::Many(Vec::new())))
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Write, KeyScope::NodesOnly)
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        let own = if is_staged(&self.participants) {
            STAGED_TRANSACTIONS
        } else if self.since == 0 {
            TRANSACTIONS
        } else {
            SCHEDULES
        };
        writes(self).level().max(own)
    }
}

impl Write for ParticipateRequest {
    /// None: only nodes send this request, and the coordinator has checked the transaction that it belongs to.
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::default()
    }

    fn changes_keys(&self) -> bool {
        self.step() == TransactionStep::Prepare && writes(self).has_operations()
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        false
    }

    fn stores_values(&self, keyspace: &str) -> bool {
        writes(self).stores_values(keyspace)
    }

    /// Only prepares need disk space. Resolution releases locks and needs no more space than the prepared transaction
    /// has.
    fn needs_disk_space(&self) -> bool {
        self.step() == TransactionStep::Prepare
    }

    /// The client already has its response. Without a delay, its next write would queue behind a log entry that holds
    /// only this step. A transaction that reserved its keys is not delayed, because others probably wait for them.
    fn batch_delay(&self) -> Duration {
        let is_contended = self.header.as_ref().is_some_and(|header| header.reserve != 0);
        match self.step() {
            TransactionStep::Finish if !is_contended => FINISH_BATCH_DELAY,
            TransactionStep::Forget => FORGET_BATCH_DELAY,
            TransactionStep::Prepare
            | TransactionStep::Finish
            | TransactionStep::Inquire
            | TransactionStep::Heartbeat
            | TransactionStep::Unspecified => Duration::ZERO,
        }
    }

    /// Every node has a level pending before any activates it, so a node that lags need not refuse a named step.
    fn check_at_leader(&self, call: &Call<'_>) -> Result<(), ServiceError> {
        if self.attempt_expires != 0 && call.catalog.feature_levels().1 < NAMED_ATTEMPTS {
            call.check_level(NAMED_ATTEMPTS)?;
        }
        Ok(())
    }

    fn after_proposal(&self, call: &Call<'_>) {
        if self.step() == TransactionStep::Finish
            && let Some(tag) = session_tag(header_of(&self.header))
        {
            call.replica.hand_off_locks(tag.transaction());
        }
    }

    fn confirm_response(&self, call: &Call<'_>, response: &mut Response) -> Result<(), ServiceError> {
        let Response::Participate(vote) = response else { return Ok(()) };
        if vote.state() != TransactionState::Prepared {
            return Ok(());
        }
        if self.kept.as_ref().is_some_and(|kept| !call.holds_kept(kept)) {
            vote.set_state(TransactionState::Aborted);
        } else if self.step() == TransactionStep::Inquire && !self.participants.is_empty() {
            // The state machine answers an inquiry without a name for whichever attempt it has prepared.
            let transaction = session_tag(header_of(&self.header)).map(|tag| tag.transaction());
            let prepared = transaction.and_then(|transaction| call.replica.prepared_attempt(transaction));
            // If the part has been resolved meanwhile, the inquiry is repeated.
            if prepared.ok_or_else(|| errors::locked(call.shard.id()))? != Attempt::unnamed(&self.participants) {
                vote.set_state(TransactionState::Forgotten);
            }
        }
        Ok(())
    }

    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let step = match self.step() {
            TransactionStep::Unspecified => return Err(ServiceError::invalid("step", "is required")),
            TransactionStep::Heartbeat => return Err(ServiceError::invalid("step", "is never logged")),
            TransactionStep::Prepare => Step::Prepare {
                participants: &self.participants,
                began: Timestamp(self.began),
                latest: Timestamp(self.latest),
            },
            TransactionStep::Inquire => Step::Inquire,
            TransactionStep::Finish => {
                let commit = Commit { at: Timestamp(self.commit_timestamp), otherwise: self.is_otherwise };
                Step::Finish { commit: Some(commit).filter(|commit| commit.at.0 != 0) }
            }
            TransactionStep::Forget => Step::Forget,
        };
        let mut operations = Vec::with_capacity(4 + self.operations.len() + self.otherwise.len());
        operations.push(Operation::step(attempt(self), step));
        operations.extend(pin_operations(self.keep_ms, self.since));
        writes(self).changes(keys, operations, self.has_otherwise)
    }

    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response> {
        Some(committed(header, Commit { at: commit, otherwise: false }, deleted))
    }

    fn refused(
        &self,
        header: ResponseHeader,
        condition: u32,
        current: Option<Versioned>,
        clock: &Clock,
    ) -> Option<Response> {
        Some(Response::Participate(ParticipateResponse {
            header: Some(header),
            state: TransactionState::Refused.into(),
            failed_condition: condition,
            current: current.map(|current| key_value(writes(self).key_of(condition), current, clock)),
            ..Default::default()
        }))
    }

    fn transaction_reply(&self, header: ResponseHeader, transaction_reply: TransactionReply) -> Option<Response> {
        let ended = |header, state: TransactionState| {
            Response::Participate(ParticipateResponse { header, state: state.into(), ..Default::default() })
        };
        Some(match transaction_reply {
            TransactionReply::Prepared(Prepared { commit, otherwise, deleted, deleted_otherwise }) => {
                Response::Participate(ParticipateResponse {
                    header: Some(header),
                    state: TransactionState::Prepared.into(),
                    commit_timestamp: commit.0,
                    otherwise,
                    deleted,
                    deleted_otherwise,
                    ..Default::default()
                })
            }
            TransactionReply::Otherwise { commit, deleted } => {
                committed(header, Commit { at: commit, otherwise: true }, deleted)
            }
            TransactionReply::Aborted => ended(Some(header), TransactionState::Aborted),
            TransactionReply::Forgotten => ended(Some(header), TransactionState::Forgotten),
        })
    }
}

fn committed(header: ResponseHeader, Commit { at, otherwise }: Commit, deleted: u32) -> Response {
    Response::Participate(ParticipateResponse {
        header: Some(header),
        state: TransactionState::Committed.into(),
        commit_timestamp: at.0,
        otherwise,
        deleted,
        ..Default::default()
    })
}

/// Passes the results of a part's adds on to the coordinator.
pub(super) fn with_sums(mut response: Response, sums: Sums) -> Response {
    if let Response::Participate(vote) = &mut response {
        vote.sums = sums.0;
    }
    response
}

impl KindResponse for ParticipateResponse {
    fn bytes(&self) -> usize {
        self.current.as_ref().map_or(0, entry_bytes) + self.sums.len()
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::RequestHeader;

    use super::*;

    #[test]
    fn the_finish_step_of_a_contended_transaction_is_not_delayed() {
        let delay = |reserve| {
            let header = Some(RequestHeader { reserve, ..RequestHeader::default() });
            ParticipateRequest { header, step: TransactionStep::Finish.into(), ..Default::default() }.batch_delay()
        };
        assert_eq!([delay(0), delay(7)], [FINISH_BATCH_DELAY, Duration::ZERO]);
    }
}
