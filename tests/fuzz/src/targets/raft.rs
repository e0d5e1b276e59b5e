//! Raft frames, plain and compressed, and the entries and commands in them. All survive a round trip.

use bytes::{Bytes, BytesMut};
use kv_proto::pb::raft::v1::{CompressedFrames, ExchangeRequest, Frame};
use kv_proto::timestamp::Timestamp;
use kv_raft::admin_command::{AdminCommand, MergePiece, PieceJournal, Split};
use kv_raft::codec;
use kv_raft::command::{CommandBatch, EncodedCommand};
use kv_raft::transport::{compression, messages};
use kv_raft::types::{Entry, Vote};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use prost::Message as _;

use crate::entries::{log, log_id, repair_checksum};
use crate::support::Seeds;
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "raft",
    parsers: &[
        Parser { check: exchange, seeds: exchange_seeds },
        Parser { check: message, seeds: message_seeds },
        Parser { check: entry, seeds: entry_seeds },
    ],
    words: "",
};

fn exchange(input: &[u8]) -> Option<()> {
    let frames = compression::unpack(ExchangeRequest::decode(input).ok()?).ok()?;
    frames.iter().try_for_each(|frame| message(&frame.body))
}

fn exchange_seeds() -> Seeds {
    let frames = message_seeds().into_iter().map(|body| Frame { body: body.into(), ..Frame::default() }).collect();
    let plain = ExchangeRequest { frames, ..Default::default() }.encode_to_vec();
    let compressed =
        CompressedFrames { zstd: zstd::encode_all(&plain[..], 1).unwrap().into(), bytes: plain.len() as u64 };
    vec![plain, ExchangeRequest { compressed: Some(compressed), ..Default::default() }.encode_to_vec()]
}

fn round_trip<T, E>(input: &[u8], decode: fn(&[u8]) -> Result<T, E>, encode: fn(&T) -> Bytes) -> bool {
    let Ok(message) = decode(input) else { return false };
    let encoded = encode(&message);
    assert_eq!(decode(&encoded).ok().as_ref().map(encode), Some(encoded));
    true
}

/// Tries the body of a frame as every kind of message, and as the membership in a snapshot's header.
fn message(input: &[u8]) -> Option<()> {
    let accepted = [
        round_trip(input, |body| messages::decode_append(Bytes::copy_from_slice(body)), messages::encode_append),
        round_trip(
            input,
            |body| messages::decode_appended(body, Some(log_id(1)), Some(log_id(2))),
            messages::encode_appended,
        ),
        round_trip(input, messages::decode_vote_request, messages::encode_vote_request),
        round_trip(input, messages::decode_vote_response, messages::encode_vote_response),
        round_trip(input, messages::decode_transfer, messages::encode_transfer),
        round_trip(input, messages::decode_transferred, messages::encode_transferred),
        round_trip(input, messages::decode_hibernate, messages::encode_hibernate),
        round_trip(input, messages::decode_vote_alone, messages::encode_vote_alone),
        round_trip(input, messages::decode_checked, |report| messages::encode_checked(*report)),
        round_trip(input, messages::decode_disk_request, |request| messages::encode_disk_request(*request)),
        round_trip(input, messages::decode_shortage, |shortage| messages::encode_shortage(*shortage)),
        round_trip(input, messages::decode_index, |index| messages::encode_index(*index)),
        round_trip(input, messages::decode_agreement, |agrees| messages::encode_agreement(*agrees)),
        round_trip(
            input,
            |body| codec::decode_stored_membership(&mut Bytes::copy_from_slice(body)),
            |membership| {
                let mut encoded = BytesMut::new();
                codec::encode_stored_membership(membership, &mut encoded);
                encoded.freeze()
            },
        ),
    ];
    accepted.contains(&true).then_some(())
}

fn message_seeds() -> Seeds {
    let vote = Vote::new_committed(1, 1);
    let last = Some(log_id(1));
    let bodies = [
        messages::encode_append(&AppendEntriesRequest { vote, prev_log_id: last, entries: log(), leader_commit: last }),
        messages::encode_appended(&Err(AppendError::HigherVote(vote))),
        messages::encode_vote_request(&VoteRequest::new(vote, last)),
        messages::encode_transfer(&TransferLeaderRequest::new(vote, 2, last)),
    ];
    bodies.map(Vec::from).into()
}

fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut encoded = BytesMut::new();
    codec::encode_entry(entry, &mut encoded);
    assert_eq!(encoded.len(), codec::entry_bytes(entry));
    encoded.into()
}

fn entry(input: &[u8]) -> Option<()> {
    let mut input = input.to_vec();
    repair_checksum(&mut input);
    let entry = codec::decode_entry(input.into()).ok()?;
    assert_eq!(codec::decode_entry(encode_entry(&entry).into()).as_ref(), Ok(&entry));
    let EntryPayload::Normal(batch) = entry.payload else { return Some(()) };
    if batch.is_admin() {
        let (stamp, command) = batch.decode_admin().ok()?;
        assert_eq!(CommandBatch::admin(stamp, &command).decode_admin(), Ok((stamp, command)));
    } else {
        let (stamp, commands) = batch.decode().ok()?;
        let encoded: Vec<_> = commands.iter().map(EncodedCommand::new).collect();
        assert_eq!(CommandBatch::new(stamp, &encoded).decode(), Ok((stamp, commands)));
    }
    Some(())
}

fn entry_seeds() -> Seeds {
    let piece = MergePiece { latest: vec![(vec![1], vec![2])], sessions: vec![(1, vec![3])], ..MergePiece::default() };
    let commands = [
        AdminCommand::Split(Split { key: vec![1], child: 8, range_epoch: 1, leader: 1 }),
        AdminCommand::AbsorbWithJournal(piece, PieceJournal { complete_after: 1, entries: vec![(2, vec![1])] }),
    ];
    let payloads = commands.map(|command| EntryPayload::Normal(CommandBatch::admin(Timestamp(1), &command)));
    log().iter().chain(&payloads.map(|payload| Entry { log_id: log_id(1), payload })).map(encode_entry).collect()
}
