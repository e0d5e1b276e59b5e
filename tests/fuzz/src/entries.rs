//! Valid Raft log entries, from which the seeds of frames, segments and snapshots are made.

use std::collections::BTreeMap;

use kv_proto::ids::{ClientId, LeaseId, Sequence, ShardId};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{
    Command, CommandBatch, Condition, EncodedCommand, EtcdOperation, Expected, Expiry, LeaseStatus, Operation,
    SessionTag,
};
use kv_raft::transaction::{Step, encode_participants};
use kv_raft::types::{Entry, LeaderId, LogId, Member, Membership};
use openraft::EntryPayload;

pub(crate) const SHARD: ShardId = ShardId(7);

pub(crate) fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 1, node_id: 1 }, index)
}

/// Returns a log that leaves a row of every kind when it is applied.
pub(crate) fn log() -> Vec<Entry> {
    let participants = encode_participants(&[SHARD, ShardId(8)]);
    let prepare = Step::Prepare { participants: &participants, began: Timestamp(1), latest: Timestamp::MAX };
    let writes = [
        vec![Operation::Put { key: b"a", value: b"1" }],
        vec![Operation::Patch {
            key: b"a",
            base: Timestamp::from_millis(1),
            value_bytes: 2,
            delta: b"\0\0\x01\0\x01\0x",
        }],
        vec![
            Operation::PutUntil { key: b"a", value: b"2", expiry: Expiry::After(9000) },
            Operation::Delete { key: b"b" },
        ],
        vec![Operation::PutUntil { key: b"c", value: b"3", expiry: Expiry::With(LeaseId(1)) }],
        vec![
            Operation::Expire { key: b"a", expiry: Some(Expiry::Renewal { ms: 9000, owner: 1 }) },
            Operation::PutUntil { key: b"c", value: b"4", expiry: Expiry::With(LeaseId(2)) },
            Operation::CheckLeases(LeaseStatus::UNREAD),
        ],
        vec![Operation::Ingest, Operation::Put { key: b"g", value: b"5" }],
        vec![Operation::DeleteRange { start: b"g", end: b"h" }],
        vec![
            Operation::Assume(Condition { key: b"n", expected: Expected::Exists(false) }),
            Operation::Add { key: b"n", sum: Some(b"1"), expiry: None, is_new: true, position: 0 },
        ],
        // A compaction to revision 0.
        vec![Operation::Etcd(EtcdOperation::Call { encoded: b"\x10\0", generation: 0, is_small: true })],
        vec![Operation::PinSnapshot { keep_ms: 9000 }],
        vec![Operation::Step(prepare), Operation::Put { key: b"d", value: b"4" }],
    ];
    let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, Member { node: 1 })])).unwrap();
    let mut payloads = vec![EntryPayload::Membership(membership), EntryPayload::Blank];
    for (number, operations) in (1..).zip(writes) {
        let session = SessionTag { client: ClientId(1), sequence: Sequence(number), lowest_unfinished: Sequence(1) };
        let conditions = vec![Condition { key: b"e", expected: Expected::Exists(false) }];
        let command = EncodedCommand::new(&Command { session: Some(session), conditions, operations });
        payloads.push(EntryPayload::Normal(CommandBatch::new(Timestamp::from_millis(number), &[command])));
    }
    (0..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }).collect()
}

/// Corrects the checksum that begins an entry or a segment header.
pub(crate) fn repair_checksum(bytes: &mut [u8]) {
    if let Some((checksum, body)) = bytes.split_first_chunk_mut() {
        *checksum = crc32c::crc32c(body).to_be_bytes();
    }
}
