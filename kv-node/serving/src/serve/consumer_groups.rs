//! Makes a keyspace keep history before its first consumer group is stored (ADR 0142).
//!
//! Clients create a group with an ordinary batch, which holds the group's start positions. Those are useless if a shard
//! has changed between them and the start of its history. If the node had to turn history on or wait for it, it therefore
//! reports the batch's condition as failed. Clients of every release then take new positions and try again.
//!
//! Invariants: only a batch that has passed authorization, the rate limits and the quotas changes the keyspace.
//!
//! Not here: changing the catalog and asking the shards (kv-node-admin, `consumer_retention`).

use std::sync::Arc;

use kv_node_state::security::audit::actor::Actor;
use kv_proto::levels::LEASES;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, BatchWriteResponse, ResponseHeader};
use kv_proto::reserved_keys::first_position_key;

use super::{AdmittedRequest, RequestFuture, Requester, Server};
use crate::requests::Origin;
use crate::requests::validate::header_of;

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

impl Server {
    /// Returns a future that serves a batch which creates a group. `condition` is its [`creation_condition`].
    #[cold]
    pub(super) fn create_group(
        &self,
        requester: &Requester,
        call: AdmittedRequest,
        condition: u32,
    ) -> RequestFuture<'_> {
        let view = self.shared.view.load();
        let space = &call.admission.space;
        let may_write = call.admission.sender.origin == Origin::Client
            && self.shared.host.context().level() >= LEASES
            && view.links().refusal(space.id.0, 0).is_none();
        let keyspace = view.keyspace_by_id(space.id).filter(|keyspace| {
            let may_lack_history = keyspace.has_never_had_retention() || keyspace.is_retention_for_consumers;
            may_write && may_lack_history && keyspace.lasting_identity() == space.identity()
        });
        let Some(keyspace) = keyspace.cloned() else { return self.dispatch(call, Vec::new()) };
        let actor = Actor::of(&requester.caller, requester.address, &view);
        Box::pin(async move {
            let node = Arc::clone(&self.shared);
            match self.shared.administration.retain_for_consumers(node, &keyspace, actor, call.admission.deadline).await
            {
                Ok(false) => self.dispatch(call, Vec::new()).await,
                Ok(true) => {
                    let header = Some(ResponseHeader { node_id: self.shared.node().0, ..ResponseHeader::default() });
                    let outdated = BatchWriteResponse { header, failed_condition: condition, ..Default::default() };
                    let memory = self.response_memory(&call.admission.sender);
                    self.served(call, Response::BatchWrite(outdated), memory)
                }
                Err(error) => self.failed(&call, error),
            }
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
}
