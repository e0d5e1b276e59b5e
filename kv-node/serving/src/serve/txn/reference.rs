//! Names a transaction and its participants, and builds the requests for its two-phase commit steps.

use kv_proto::ids::{ClientId, ShardId};
use kv_proto::pb::v1::{ParticipateRequest, RequestHeader, Session, TransactionStep};
use kv_raft::transaction::{PRIMARY_PART, TransactionId, UnresolvedTransaction};

use crate::requests::validate;

/// Identifies a transaction and its participants in protocol steps.
#[derive(Clone)]
pub(super) struct TransactionRef {
    pub(super) session: Session,
    /// The shard of each part, with the primary shard first. The parts of one shard are adjacent.
    pub(super) participants: Vec<ShardId>,
    /// The id under which the transaction reserved its keys after a conflict, or 0.
    pub(super) reserve: u64,
    is_staged: bool,
}

impl TransactionRef {
    /// Names a transaction that has one part in each of these shards.
    pub(super) fn new(session: Session, participants: Vec<ShardId>) -> Self {
        Self { session, participants, reserve: 0, is_staged: false }
    }

    /// Names the staged transaction that uses this client id.
    pub(super) fn staged(client: ClientId, participants: Vec<ShardId>) -> Self {
        let session = session_of(TransactionId { client, sequence: PRIMARY_PART });
        Self { session, participants, reserve: 0, is_staged: true }
    }

    /// Builds the request for one step of each part.
    pub(super) fn steps(&self, step: TransactionStep) -> impl Iterator<Item = ParticipateRequest> {
        self.participants.iter().zip(0..).map(move |(shard, part)| {
            let sequence = self.session.sequence + if self.is_staged { part } else { 0 };
            step_request(Session { sequence, ..self.session.clone() }, *shard, step)
        })
    }

    pub(super) fn id(&self) -> Option<TransactionId> {
        let header = RequestHeader { session: Some(self.session.clone()), ..Default::default() };
        validate::session_tag(&header).map(|tag| tag.transaction())
    }

    /// Builds the request for one step at one participant. For a staged transaction, it names the first part.
    pub(super) fn step(&self, shard: ShardId, step: TransactionStep) -> ParticipateRequest {
        step_request(self.session.clone(), shard, step)
    }
}

impl From<&UnresolvedTransaction> for TransactionRef {
    fn from(unfinished: &UnresolvedTransaction) -> Self {
        let participants = unfinished.participants.clone();
        if unfinished.is_staged {
            return Self::staged(unfinished.id.client, participants);
        }
        Self::new(session_of(unfinished.id), participants)
    }
}

/// Returns the shard that a step is addressed to.
pub(super) fn shard_of(step: &ParticipateRequest) -> ShardId {
    ShardId(step.header.as_ref().map_or(0, |header| header.shard_id))
}

fn step_request(session: Session, shard: ShardId, step: TransactionStep) -> ParticipateRequest {
    let header = RequestHeader { shard_id: shard.0, session: Some(session), ..Default::default() };
    ParticipateRequest { header: Some(header), step: step.into(), ..Default::default() }
}

fn session_of(TransactionId { client, sequence }: TransactionId) -> Session {
    // The state of the client's other writes is unknown here.
    Session { client_id: client.to_bytes().to_vec().into(), sequence: sequence.0, lowest_unfinished: 0 }
}
