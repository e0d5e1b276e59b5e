//! The wire encoding of Raft messages between replicas.
//!
//! Invariants: the format is that of every release, whatever openraft's types look like; encoding round-trips, except
//! for a commit index from a later term than the sender's ([`commit_within_term`]) and for conflict hints; invalid input
//! is a typed error; entries use the log's encoding, including the checksum.
//!
//! Not here: the encoding of entries (`codec`); sending messages (`link`).

use bincode::{Decode, Encode};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::codec::{decode_entry, encode_entry};
use crate::disk_space::account::Shortage;
use crate::types::{LeaderId, LogId, ShardRaft, Vote};

/// An error from decoding a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {message}: {reason}")]
pub struct MessageError {
    message: &'static str,
    reason: String,
}

/// A generous size limit for the parts of a message other than entries.
const PART_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Encode, Decode)]
struct WireVote {
    term: u64,
    replica: u64,
    committed: bool,
}

#[derive(Clone, Copy, Encode, Decode)]
struct WireLogId {
    term: u64,
    replica: u64,
    index: u64,
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        Self { term: vote.leader_id.term, replica: vote.leader_id.node_id, committed: vote.committed }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        if vote.committed { Self::new_committed(vote.term, vote.replica) } else { Self::new(vote.term, vote.replica) }
    }
}

impl From<&LogId> for WireLogId {
    fn from(id: &LogId) -> Self {
        Self { term: id.leader_id.term, replica: id.leader_id.node_id, index: id.index }
    }
}

impl From<WireLogId> for LogId {
    fn from(id: WireLogId) -> Self {
        Self::new(LeaderId { term: id.term, node_id: id.replica }, id.index)
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<PART_BYTES_MAX>()
}

fn encode_part(part: &impl Encode) -> Bytes {
    Bytes::from(bincode::encode_to_vec(part, config()).expect("a vector takes parts of a fixed size"))
}

fn decode_part<T: Decode<()>>(message: &'static str, bytes: &[u8]) -> Result<(T, usize), MessageError> {
    bincode::decode_from_slice(bytes, config()).map_err(|e| MessageError { message, reason: e.to_string() })
}

fn decode_whole<T: Decode<()>>(message: &'static str, bytes: &[u8]) -> Result<T, MessageError> {
    let (part, read) = decode_part(message, bytes)?;
    if read != bytes.len() {
        return Err(MessageError { message, reason: format!("{} bytes left over", bytes.len() - read) });
    }
    Ok(part)
}

/// Drops a commit index that a later leader than the sender of this vote established.
///
/// The releases 583d185 and 10bc577 can send one: in their version of openraft, a stalled replication task reads the
/// commit index of a later term and sends it with its old vote (upstream issue 2245). A follower that still accepts the
/// old vote would then commit its whole log, including entries that the later leader replaced. A leader commits only
/// entries of its own term, so the log id reveals the mismatch.
fn commit_within_term(vote: &Vote, commit: Option<LogId>) -> Option<LogId> {
    commit.filter(|commit| commit.leader_id <= vote.leader_id)
}

/// Encodes the vote, previous log id, commit and entry count, followed by the length-prefixed entries.
pub fn encode_append(request: &AppendEntriesRequest<ShardRaft>) -> Bytes {
    let head = (
        WireVote::from(&request.vote),
        request.prev_log_id.as_ref().map(WireLogId::from),
        request.leader_commit.as_ref().map(WireLogId::from),
        u32::try_from(request.entries.len()).expect("a request is bounded far below u32"),
    );
    let head = encode_part(&head);
    if request.entries.is_empty() {
        return head;
    }
    let mut body = BytesMut::from(head);
    for entry in &request.entries {
        let at = body.len();
        body.put_u32_le(0);
        encode_entry(entry, &mut body);
        let bytes = u32::try_from(body.len() - at - 4).expect("an entry is bounded far below u32");
        if let Some(length) = body.get_mut(at..at + 4) {
            length.copy_from_slice(&bytes.to_le_bytes());
        }
    }
    body.freeze()
}

/// Bodies up to this size are copied out of their message. Otherwise their entries in the log cache would keep the
/// whole message alive, including other shards' frames.
const COPIED_BYTES_MAX: usize = 128 << 10;

/// Undoes [`encode_append`]; entries share the body's memory.
pub fn decode_append(mut body: Bytes) -> Result<AppendEntriesRequest<ShardRaft>, MessageError> {
    const MESSAGE: &str = "append request";
    let error = |reason: String| MessageError { message: MESSAGE, reason };
    type Head = (WireVote, Option<WireLogId>, Option<WireLogId>, u32);
    let ((vote, prev, commit, count), read) = decode_part::<Head>(MESSAGE, &body)?;
    body.advance(read);
    if count > 0 && body.len() <= COPIED_BYTES_MAX {
        body = Bytes::copy_from_slice(&body);
    }
    let mut entries = Vec::with_capacity(usize::try_from(count).unwrap_or(0).min(body.len()));
    for _ in 0..count {
        let bytes = body.try_get_u32_le().map_err(|e| error(e.to_string()))?;
        let bytes = usize::try_from(bytes).map_err(|e| error(e.to_string()))?;
        if bytes > body.len() {
            return Err(error(format!("an entry has {bytes} bytes, but only {} remain", body.len())));
        }
        entries.push(decode_entry(body.split_to(bytes)).map_err(|e| error(e.to_string()))?);
    }
    if !body.is_empty() {
        return Err(error(format!("{} bytes left over", body.len())));
    }
    let vote = Vote::from(vote);
    let leader_commit = commit_within_term(&vote, commit.map(LogId::from));
    Ok(AppendEntriesRequest { vote, prev_log_id: prev.map(LogId::from), entries, leader_commit })
}

#[derive(Encode, Decode)]
enum WireAppended {
    Success,
    PartialSuccess(Option<WireLogId>),
    Conflict,
    HigherVote(WireVote),
}

/// Encodes the response to an append, without the log ids that the leader knows from its request.
pub fn encode_appended(response: &AppendResult<ShardRaft>) -> Bytes {
    encode_part(&match response {
        Ok(_) => WireAppended::Success,
        Err(AppendError::Conflict { log_id: _, hint: _ }) => WireAppended::Conflict,
        Err(AppendError::HigherVote(vote)) => WireAppended::HigherVote(vote.into()),
    })
}

/// Decodes the response to the append of the entries after `prev`, up to and including `last`.
pub fn decode_appended(
    body: &[u8],
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<ShardRaft>, MessageError> {
    const MESSAGE: &str = "append response";
    Ok(match decode_whole(MESSAGE, body)? {
        WireAppended::Success => Ok(last),
        WireAppended::PartialSuccess(id) => Ok(id.map(LogId::from)),
        WireAppended::Conflict => {
            let invalid = || MessageError { message: MESSAGE, reason: "a conflict at the start of the log".to_owned() };
            Err(AppendError::Conflict { log_id: prev.ok_or_else(invalid)?, hint: None })
        }
        WireAppended::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
    })
}

/// Encodes a vote request. A flag stands for the leader that authorized a leader transfer.
pub fn encode_vote_request(request: &VoteRequest<ShardRaft>) -> Bytes {
    let last = request.last_log_id.as_ref().map(WireLogId::from);
    encode_part(&(WireVote::from(&request.vote), last, request.leadership_transfer_from.is_some()))
}

/// Decodes a vote request. The leader that authorized a transfer is the one that wrote the candidate's last entry: a
/// leader's log ends in its own term, and a successor campaigns only once it has all of that log.
pub fn decode_vote_request(body: &[u8]) -> Result<VoteRequest<ShardRaft>, MessageError> {
    let (vote, last, is_transfer): (WireVote, Option<WireLogId>, bool) = decode_whole("vote request", body)?;
    let from = last.filter(|_| is_transfer).map(|last| Vote::new_committed(last.term, last.replica));
    Ok(VoteRequest { vote: vote.into(), last_log_id: last.map(LogId::from), leadership_transfer_from: from })
}

pub fn encode_vote_response(response: &VoteResponse<ShardRaft>) -> Bytes {
    let last = response.last_log_id.as_ref().map(WireLogId::from);
    encode_part(&(WireVote::from(&response.vote), response.vote_granted, last))
}

pub fn decode_vote_response(body: &[u8]) -> Result<VoteResponse<ShardRaft>, MessageError> {
    let (vote, granted, last): (WireVote, bool, Option<WireLogId>) = decode_whole("vote response", body)?;
    Ok(VoteResponse { vote: vote.into(), vote_granted: granted, last_log_id: last.map(LogId::from) })
}

pub fn encode_transfer(request: &TransferLeaderRequest<ShardRaft>) -> Bytes {
    let last = request.last_log_id().map(WireLogId::from);
    encode_part(&(WireVote::from(request.from_leader()), *request.to_node_id(), last))
}

pub fn decode_transfer(body: &[u8]) -> Result<TransferLeaderRequest<ShardRaft>, MessageError> {
    let (from, to, last): (WireVote, u64, Option<WireLogId>) = decode_whole("leader transfer", body)?;
    Ok(TransferLeaderRequest::new(from.into(), to, last.map(LogId::from)))
}

#[derive(Encode, Decode)]
enum WireTransferred {
    Accepted,
    VoteChanged { expected: WireVote, actual: WireVote },
    LogNotFlushed { expected: Option<WireLogId>, actual: Option<WireLogId> },
}

pub fn encode_transferred(response: &TransferLeaderResponse<ShardRaft>) -> Bytes {
    encode_part(&match response {
        Ok(()) => WireTransferred::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            WireTransferred::VoteChanged { expected: expected.into(), actual: actual.into() }
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => WireTransferred::LogNotFlushed {
            expected: expected.as_ref().map(WireLogId::from),
            actual: actual.as_ref().map(WireLogId::from),
        },
    })
}

pub fn decode_transferred(body: &[u8]) -> Result<TransferLeaderResponse<ShardRaft>, MessageError> {
    Ok(match decode_whole("leader transfer response", body)? {
        WireTransferred::Accepted => Ok(()),
        WireTransferred::VoteChanged { expected, actual } => {
            Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
        }
        WireTransferred::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
            expected: expected.map(LogId::from),
            actual: actual.map(LogId::from),
        }),
    })
}

/// A leader's request to hibernate, with its vote and its last log id, which is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hibernate {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
}

pub fn encode_hibernate(proposal: &Hibernate) -> Bytes {
    encode_part(&(WireVote::from(&proposal.vote), proposal.last.as_ref().map(WireLogId::from)))
}

pub fn decode_hibernate(body: &[u8]) -> Result<Hibernate, MessageError> {
    let (vote, last): (WireVote, Option<WireLogId>) = decode_whole("hibernation", body)?;
    Ok(Hibernate { vote: vote.into(), last: last.map(LogId::from) })
}

/// A replica's checksum as of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumReport {
    pub(crate) index: u64,
    pub(crate) digest: u64,
}

pub fn encode_checked(checked: ChecksumReport) -> Bytes {
    encode_part(&checked)
}

pub fn decode_checked(body: &[u8]) -> Result<ChecksumReport, MessageError> {
    decode_whole("checksum report", body)
}

/// Encodes a read index for a follower.
pub fn encode_index(index: u64) -> Bytes {
    encode_part(&index)
}

pub fn decode_index(body: &[u8]) -> Result<u64, MessageError> {
    decode_whole("read index", body)
}

/// A leader's request about the disk space for a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DiskRequest {
    /// Reserves space under a random id.
    Reserve { id: u64, bytes: u64 },
    /// Releases that space once the replica has applied an entry.
    Release { id: u64, last_index: u64 },
}

pub fn encode_disk_request(request: DiskRequest) -> Bytes {
    encode_part(&request)
}

pub fn decode_disk_request(body: &[u8]) -> Result<DiskRequest, MessageError> {
    decode_whole("request for disk space", body)
}

/// Encodes the response to a [`DiskRequest`], which is `None` unless it is refused.
pub fn encode_shortage(shortage: Option<Shortage>) -> Bytes {
    encode_part(&shortage)
}

pub fn decode_shortage(body: &[u8]) -> Result<Option<Shortage>, MessageError> {
    decode_whole("shortage of disk space", body)
}

/// Encodes the response to a hibernation request or a leadership confirmation.
pub fn encode_agreement(agreed: bool) -> Bytes {
    encode_part(&agreed)
}

pub fn decode_agreement(body: &[u8]) -> Result<bool, MessageError> {
    decode_whole("yes or no", body)
}

/// Encodes a vote, for a snapshot header or a leadership confirmation.
pub fn encode_vote_alone(vote: &Vote) -> Bytes {
    encode_part(&WireVote::from(vote))
}

pub fn decode_vote_alone(body: &[u8]) -> Result<Vote, MessageError> {
    Ok(Vote::from(decode_whole::<WireVote>("vote", body)?))
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use proptest::prelude::*;

    use super::*;
    use crate::command::CommandBatch;
    use crate::types::Entry;

    fn votes() -> impl Strategy<Value = Vote> {
        (any::<u64>(), any::<u64>(), any::<bool>())
            .prop_map(|(term, replica, committed)| Vote::from(WireVote { term, replica, committed }))
    }

    fn log_ids() -> impl Strategy<Value = LogId> {
        (any::<u64>(), any::<u64>(), any::<u64>())
            .prop_map(|(term, replica, index)| LogId::from(WireLogId { term, replica, index }))
    }

    fn entries() -> impl Strategy<Value = Entry> {
        (log_ids(), proptest::option::of(proptest::collection::vec(any::<u8>(), 0..64))).prop_map(|(log_id, bytes)| {
            let payload = match bytes {
                None => EntryPayload::Blank,
                Some(bytes) => EntryPayload::Normal(CommandBatch::from_trusted_bytes(bytes.into())),
            };
            Entry { log_id, payload }
        })
    }

    proptest! {
        #[test]
        fn an_append_request_survives_the_wire(
            vote in votes(),
            prev_log_id in proptest::option::of(log_ids()),
            leader_commit in proptest::option::of(log_ids()),
            entries in proptest::collection::vec(entries(), 0..5),
        ) {
            let leader_commit = commit_within_term(&vote, leader_commit);
            let sent = AppendEntriesRequest::<ShardRaft> { vote, prev_log_id, entries, leader_commit };
            let got = decode_append(encode_append(&sent)).unwrap();
            prop_assert_eq!(format!("{sent:?}"), format!("{got:?}"));
        }

        #[test]
        fn votes_and_transfers_survive_the_wire(
            vote in votes(),
            last in proptest::option::of(log_ids()),
            flag in any::<bool>(),
            to in any::<u64>(),
        ) {
            let mut request = VoteRequest::<ShardRaft>::new(vote, last);
            let last_leader = last.map(|last| Vote { leader_id: last.leader_id, committed: true });
            request.leadership_transfer_from = last_leader.filter(|_| flag);
            prop_assert_eq!(&decode_vote_request(&encode_vote_request(&request)).unwrap(), &request);
            let response = VoteResponse::<ShardRaft>::new(vote, last, flag);
            prop_assert_eq!(&decode_vote_response(&encode_vote_response(&response)).unwrap(), &response);
            let transfer = TransferLeaderRequest::<ShardRaft>::new(vote, to, last);
            prop_assert_eq!(&decode_transfer(&encode_transfer(&transfer)).unwrap(), &transfer);
            let sleep = Hibernate { vote, last };
            prop_assert_eq!(&decode_hibernate(&encode_hibernate(&sleep)).unwrap(), &sleep);
        }

        #[test]
        fn a_malformed_message_is_refused_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_append(Bytes::from(bytes.clone()));
            let _ = decode_appended(&bytes, None, None);
            let _ = decode_vote_request(&bytes);
            let _ = decode_vote_response(&bytes);
            let _ = decode_transfer(&bytes);
            let _ = decode_transferred(&bytes);
            let _ = decode_hibernate(&bytes);
            let _ = decode_vote_alone(&bytes);
        }
    }

    #[test]
    fn the_commit_index_of_a_later_leader_is_not_accepted_with_an_old_vote() {
        let vote = Vote::new_committed(5, 2);
        for (term, replica, is_kept) in [(4, 3, true), (5, 1, true), (5, 2, true), (5, 3, false), (6, 2, false)] {
            let commit = WireLogId { term, replica, index: 9 };
            let head = encode_part(&(WireVote::from(&vote), None::<WireLogId>, Some(commit), 0_u32));
            let received = decode_append(head).unwrap().leader_commit;
            assert_eq!(received, is_kept.then(|| commit.into()), "term {term}, replica {replica}");
        }
    }

    #[test]
    fn every_append_answer_survives_the_wire() {
        let id = LogId::from(WireLogId { term: 3, replica: 2, index: 9 });
        let last = Some(LogId::new(id.leader_id, 12));
        let conflict = Err(AppendError::Conflict { log_id: id, hint: None });
        let higher_vote = Err(AppendError::HigherVote(Vote::new(4, 1)));
        // These bytes are those of the releases.
        for (answer, bytes) in [(Ok(last), &[0][..]), (conflict.clone(), &[2]), (higher_vote, &[3, 4, 1, 0])] {
            assert_eq!(encode_appended(&answer), bytes);
            assert_eq!(decode_appended(bytes, Some(id), last), Ok(answer));
        }
        assert_eq!(decode_appended(&[1, 1, 3, 2, 9], None, last), Ok(Ok(Some(id))), "a partial success");
        assert!(decode_appended(&encode_appended(&conflict), None, last).is_err(), "a conflict without a log id");
        for answer in [
            Ok(()),
            Err(TransferLeaderError::VoteChanged { expected: Vote::new(1, 1), actual: Vote::new_committed(2, 2) }),
            Err(TransferLeaderError::LogNotFlushed { expected: Some(id), actual: None }),
        ] {
            assert_eq!(decode_transferred(&encode_transferred(&answer)).unwrap(), answer);
        }
    }
}
