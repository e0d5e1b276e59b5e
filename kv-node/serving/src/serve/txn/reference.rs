//! Names a transaction and its participants, and builds the requests for its two-phase commit steps.

use kv_proto::ids::{ClientId, ShardId};
use kv_proto::pb::v1::{ParticipateRequest, RequestHeader, Session, TransactionStep};
use kv_raft::transaction::{Attempt, PRIMARY_PART, TransactionId, UnresolvedTransaction, encode_participants};

use crate::requests::validate;

/// Identifies one attempt of a transaction, and its participants, in protocol steps.
#[derive(Clone, Debug)]
pub struct TransactionRef {
    pub(super) session: Session,
    /// `None` until the cluster has reached [`kv_proto::levels::NAMED_ATTEMPTS`].
    pub(super) attempt: Option<Attempt>,
    /// The shard of each part, with the primary shard first. The parts of one shard are adjacent.
    pub(super) participants: Vec<ShardId>,
    /// The id under which the transaction reserved its keys after a conflict, or 0.
    pub(super) reserve: u64,
    is_staged: bool,
}

impl TransactionRef {
    /// Names a transaction that has one part in each of these shards.
    #[must_use]
    pub fn new(session: Session, attempt: Option<Attempt>, participants: Vec<ShardId>) -> Self {
        Self { session, attempt, participants, reserve: 0, is_staged: false }
    }

    /// Names the staged transaction that uses this client id.
    pub(super) fn staged(client: ClientId, attempt: Option<Attempt>, participants: Vec<ShardId>) -> Self {
        let session = session_of(TransactionId { client, sequence: PRIMARY_PART });
        Self { session, attempt, participants, reserve: 0, is_staged: true }
    }

    /// Builds the request for one step of each part.
    pub fn steps(&self, step: TransactionStep) -> impl Iterator<Item = ParticipateRequest> {
        self.participants.iter().zip(0..).map(move |(shard, part)| {
            let sequence = self.session.sequence + if self.is_staged { part } else { 0 };
            self.request(Session { sequence, ..self.session.clone() }, *shard, step)
        })
    }

    pub(super) fn id(&self) -> Option<TransactionId> {
        let header = RequestHeader { session: Some(self.session.clone()), ..Default::default() };
        validate::session_tag(&header).map(|tag| tag.transaction())
    }

    /// Builds the request for one step at one participant. For a staged transaction, it names the first part.
    #[must_use]
    pub fn step(&self, shard: ShardId, step: TransactionStep) -> ParticipateRequest {
        self.request(self.session.clone(), shard, step)
    }

    /// Names the attempt that has prepared a part. With `may_name`, steps name it even if its prepare did not.
    #[must_use]
    pub fn of_part(part: &UnresolvedTransaction, may_name: bool) -> Self {
        let attempt = (part.is_named || may_name).then_some(part.attempt);
        let participants = part.participants.clone();
        if part.is_staged {
            return Self::staged(part.id.client, attempt, participants);
        }
        Self::new(session_of(part.id), attempt, participants)
    }

    fn request(&self, session: Session, shard: ShardId, step: TransactionStep) -> ParticipateRequest {
        let header = RequestHeader { shard_id: shard.0, session: Some(session), ..Default::default() };
        let mut request = ParticipateRequest { header: Some(header), step: step.into(), ..Default::default() };
        if let Some(Attempt { division, expires }) = self.attempt {
            (request.attempt_division, request.attempt_expires) = (division, expires.0);
        } else if step == TransactionStep::Inquire && !self.is_staged {
            request.participants = encode_participants(&self.participants);
        }
        request
    }
}

/// Returns the shard that a step is addressed to.
pub(super) fn shard_of(step: &ParticipateRequest) -> ShardId {
    ShardId(step.header.as_ref().map_or(0, |header| header.shard_id))
}

fn session_of(TransactionId { client, sequence }: TransactionId) -> Session {
    // The state of the client's other writes is unknown here.
    Session { client_id: client.to_bytes().to_vec().into(), sequence: sequence.0, lowest_unfinished: 0 }
}
