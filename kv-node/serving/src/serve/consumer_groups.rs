//! Makes a keyspace keep history before its first consumer group is stored (ADR 0142).
//!
//! Clients create a group with an ordinary batch, which holds the group's start positions. Those are useless if a shard
//! has changed between them and the start of its history. Shortly after that start, the node therefore waits for all
//! shards, and reports the condition of each client's first batch as failed. Clients of every release then take new
//! positions.
//!
//! Invariants: only a batch that has passed authorization, the rate limits and the quotas changes the keyspace.
//!
//! Not here: changing the catalog and asking the shards (kv-node-admin, `consumer_retention`).

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use kv_node_base::time::now_ms;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::levels::LEASES;
use kv_proto::pb::admin::v1::Keyspace;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, BatchWriteResponse, ResponseHeader};
use kv_proto::reserved_keys::first_position_key;
use parking_lot::Mutex;

use super::queries::Sender;
use super::{AdmittedRequest, RequestFuture, Requester, Server};
use crate::requests::Origin;
use crate::requests::validate::header_of;

/// For this long after a retention was set, a batch may still hold older positions. Clients retry a write for a minute.
const NEW_HISTORY_MS: u64 = 60_000;

/// The most refusals that a node remembers.
const REFUSALS_MAX: usize = 4096;

/// Returns the index of the condition that a group's definition is absent, if the batch creates that group. Copies of a
/// group do not count, because their keyspace gets its settings from the same source.
#[inline]
pub(super) fn creation_condition(batch: &BatchWriteRequest) -> Option<u32> {
    let header = header_of(&batch.header);
    if header.maintenance || header.link != 0 {
        return None;
    }
    let puts = |key: &[u8]| {
        let mut operations = batch.operations.iter();
        operations.any(|one| matches!(&one.operation, Some(Operation::Put(put)) if put.key == key))
    };
    // Only the first definition is examined, so that the work stays linear in the size of the batch.
    let absent = (0..).zip(&batch.conditions).filter(|(_, one)| one.expected == Some(Expected::Exists(false)));
    let (index, definition, position) =
        absent.filter_map(|(index, one)| Some((index, &one.key, first_position_key(&one.key)?))).next()?;
    (puts(definition) && puts(&position)).then_some(index)
}

/// Returns whether a batch that arrives at `now_ms` may hold positions from before the keyspace's history.
fn may_predate_history(keyspace: &Keyspace, now_ms: u64) -> bool {
    let set_ms = keyspace.consumer_retention_set_ms;
    keyspace.has_never_had_retention() || (set_ms != 0 && now_ms.abs_diff(set_ms) < NEW_HISTORY_MS)
}

/// One client's attempt to create one group.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// A hash of the keyspace, the group and the client.
    creator: u64,
    /// The same in each retry of a batch. `None` without a session.
    sequence: Option<u64>,
}

impl Attempt {
    fn of(batch: &BatchWriteRequest, condition: u32, sender: &Sender) -> Self {
        let session = header_of(&batch.header).session.as_ref();
        let group = batch.conditions.get(condition as usize).map(|condition| &condition.key);
        let client = session.map(|session| &session.client_id).ok_or(sender.address);
        let creator = BuildHasherDefault::<DefaultHasher>::new().hash_one((sender.keyspace, group, client));
        Self { creator, sequence: session.map(|session| session.sequence) }
    }
}

/// The attempts that this node has recently told to take new positions: the sequence and the time, by creator.
#[derive(Default)]
pub(super) struct RefusedCreations(Mutex<BTreeMap<u64, (Option<u64>, u64)>>);

impl RefusedCreations {
    /// Returns whether the attempt follows a refusal, and is no retry of the refused batch.
    fn has_new_positions(&self, attempt: Attempt) -> bool {
        self.0.lock().get(&attempt.creator).is_some_and(|(refused, _)| refused.is_none() || attempt.sequence > *refused)
    }

    /// Records a refusal. Returns false if there is no room, since the client's next attempt would be refused too.
    fn try_refuse(&self, attempt: Attempt, now_ms: u64) -> bool {
        let mut refused = self.0.lock();
        refused.retain(|_, (_, at_ms)| now_ms.abs_diff(*at_ms) < NEW_HISTORY_MS);
        let has_room = refused.len() < REFUSALS_MAX;
        if has_room {
            refused.entry(attempt.creator).or_insert((attempt.sequence, now_ms));
        }
        has_room
    }
}

impl Server {
    /// Returns a future that serves a batch which creates a group. `condition` is its [`creation_condition`].
    #[cold]
    pub(super) fn create_group(
        &self,
        requester: &Requester,
        call: AdmittedRequest,
        condition: u32,
    ) -> RequestFuture<'_> {
        let Request::BatchWrite(batch) = &*call.request else { return self.dispatch(call, Vec::new()) };
        let attempt = Attempt::of(batch, condition, &call.admission.sender);
        let view = self.shared.view.load();
        let space = &call.admission.space;
        let may_write = call.admission.sender.origin == Origin::Client
            && self.shared.host.context().level() >= LEASES
            && view.links().refusal(space.id.0, 0).is_none();
        let keyspace = view.keyspace_by_id(space.id).filter(|keyspace| {
            let has_new_positions =
                !keyspace.has_never_had_retention() && self.refused_creations.has_new_positions(attempt);
            may_write
                && keyspace.lasting_identity() == space.identity()
                && may_predate_history(keyspace, now_ms())
                && !has_new_positions
        });
        let Some(keyspace) = keyspace.cloned() else { return self.dispatch(call, Vec::new()) };
        let actor = Actor::of(&requester.caller, requester.address, &view);
        Box::pin(async move {
            let node = Arc::clone(&self.shared);
            let deadline = call.admission.deadline;
            if let Err(error) = self.shared.administration.retain_for_consumers(node, &keyspace, actor, deadline).await
            {
                return self.failed(&call, error);
            }
            if !self.refused_creations.try_refuse(attempt, now_ms()) {
                return self.dispatch(call, Vec::new()).await;
            }
            let header = Some(ResponseHeader { node_id: self.shared.node().0, ..ResponseHeader::default() });
            let outdated = BatchWriteResponse { header, failed_condition: condition, ..Default::default() };
            let memory = self.response_memory(&call.admission.sender);
            self.served(call, Response::BatchWrite(outdated), memory)
        })
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::{Condition, PutOperation, RequestHeader, WriteOperation};

    use super::*;

    const GROUP: [&str; 2] = ["consumer:{a}", "consumer:{a}:part:0"];

    fn batch(absent: &[&'static str], puts: &[&'static str]) -> BatchWriteRequest {
        let absent_key = |key: &&'static str| Condition { key: (*key).into(), expected: Some(Expected::Exists(false)) };
        let put = |key: &&'static str| {
            let put = PutOperation { key: (*key).into(), ..PutOperation::default() };
            WriteOperation { operation: Some(Operation::Put(put)) }
        };
        let conditions = absent.iter().map(absent_key).collect();
        BatchWriteRequest { header: None, conditions, operations: puts.iter().map(put).collect() }
    }

    #[test]
    fn a_group_is_created_by_a_batch_with_its_absent_definition_and_its_first_position() {
        assert_eq!(creation_condition(&batch(&["consumer:{a}"], &GROUP)), Some(0));
        assert_eq!(creation_condition(&batch(&["other", "consumer:{a}"], &GROUP)), Some(1));
        let reset = batch(&[], &GROUP);
        let users_key = batch(&["consumer:{42}"], &["consumer:{42}", "consumer:{42}:email"]);
        let without_definition = batch(&["consumer:{a}"], &["consumer:{a}:part:0"]);
        for other in [reset, users_key, without_definition, batch(&["consumer:{b}"], &GROUP)] {
            assert_eq!(creation_condition(&other), None, "{other:?}");
        }
    }

    #[test]
    fn an_imported_or_replicated_group_is_not_a_creation() {
        let plain = RequestHeader::default;
        for header in [RequestHeader { maintenance: true, ..plain() }, RequestHeader { link: 1, ..plain() }] {
            let copy = BatchWriteRequest { header: Some(header), ..batch(&["consumer:{a}"], &GROUP) };
            assert_eq!(creation_condition(&copy), None);
        }
    }

    #[test]
    fn positions_are_doubted_only_until_shortly_after_a_group_has_set_the_retention() {
        let retained = Keyspace { retention_seconds: 3600, first_retention_seconds: Some(0), ..Keyspace::default() };
        let by_group = Keyspace { consumer_retention_set_ms: 1000, ..retained.clone() };
        assert!(may_predate_history(&Keyspace::default(), 1000) && !may_predate_history(&retained, 1000));
        assert_eq!([1000, 1000 + NEW_HISTORY_MS].map(|now_ms| may_predate_history(&by_group, now_ms)), [true, false]);
    }

    #[test]
    fn only_a_later_batch_of_a_refused_creator_has_new_positions() {
        let refused = RefusedCreations::default();
        let attempt = |creator, sequence| Attempt { creator, sequence };
        assert!(refused.try_refuse(attempt(1, Some(5)), 0) && refused.try_refuse(attempt(2, None), 0));
        let attempts = [attempt(1, Some(5)), attempt(1, Some(6)), attempt(2, None), attempt(3, Some(6))];
        assert_eq!(attempts.map(|attempt| refused.has_new_positions(attempt)), [false, true, true, false]);

        let recorded = (3..).take_while(|creator| refused.try_refuse(attempt(*creator, None), 0)).count();
        assert_eq!(recorded, REFUSALS_MAX - 2);
        assert!(refused.try_refuse(attempt(0, None), NEW_HISTORY_MS), "old refusals make room");
    }
}
