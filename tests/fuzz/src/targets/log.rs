//! Segments of the Raft log, plain and encrypted, as a starting node replays them.
//!
//! Each field of an input is a segment's header or the payload of a record. The target adds the records' framing and
//! corrects all checksums. A field that begins with [`RAW`] is written unchanged, like a torn or damaged record.

use std::fs;
use std::path::Path;

use bytes::{Buf as _, Bytes};
use kv_proto::ids::{ReplicaId, ShardId};
use kv_raft::log_store::record::{self, BLOCK_BYTES, Operation, RECORD_HEADER_BYTES};
use kv_raft::log_store::{LogEngine, LogMetrics, LogOptions};
use kv_raft::storage::Storage;
use kv_raft::types::{Entry, Vote};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftLogStorageExt as _};

use crate::entries::{SHARD, log, log_id, repair_checksum};
use crate::support::{Seeds, block_on, join, split, storage_keys, temporary_file};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target { name: "log", parsers: &[Parser { check, seeds }], words: "raw:" };

const RAW: &[u8] = b"raw:";
const MAGIC: &[u8] = b"kv-log";
/// The segment's number, first sequence and salt within its header.
const HEADER_NUMBERS: std::ops::Range<usize> = 16..36;
const ENCRYPTED_HEADER_BYTES: usize = 72;

fn open(directory: &Path, encrypts: bool) -> Option<LogEngine> {
    let options = LogOptions { memory_bytes: 0, metrics: LogMetrics::unregistered() };
    LogEngine::open_on(&Storage::Disk(storage_keys(encrypts)), directory, options).ok()
}

/// A log that opens has consecutive entries, and recovery leaves it so that it opens again with the same entries.
fn check(input: &[u8]) -> Option<()> {
    let mut nothing_acknowledged = [0; 20];
    repair_checksum(&mut nothing_acknowledged);
    let (directory, _) = temporary_file("ACKNOWLEDGED", &nothing_acknowledged);
    let is_header = |field: &[u8]| field.get(4..).is_some_and(|rest| rest.starts_with(MAGIC));
    for fields in split(input).chunk_by(|_, next| !is_header(next)) {
        write_segment(directory.path(), fields[0], &fields[1..])?;
    }
    let entries = block_on(read(directory.path()))?;
    assert_eq!(block_on(read(directory.path())).as_ref(), Some(&entries));
    (!entries.is_empty()).then_some(())
}

async fn read(directory: &Path) -> Option<Vec<Entry>> {
    let engine = open(directory, false)?;
    let mut all = Vec::new();
    for (shard, replica) in engine.shards() {
        let mut reader = engine.store(shard, replica).unwrap().get_log_reader().await;
        let entries = reader.try_get_log_entries(..).await.unwrap_or_default();
        assert!(entries.is_sorted_by(|entry, next| entry.log_id.index + 1 == next.log_id.index));
        all.extend(entries);
    }
    engine.close().await;
    Some(all)
}

fn write_segment(directory: &Path, header: &[u8], payloads: &[&[u8]]) -> Option<()> {
    let mut numbers = header.get(HEADER_NUMBERS)?;
    let number = numbers.get_u64();
    let first = numbers.get_u64();
    let salt = numbers.get_u32();
    let mut file = header.to_vec();
    repair_checksum(&mut file);
    for (position, payload) in (0..).zip(payloads) {
        pad(&mut file);
        file.extend(
            payload.strip_prefix(RAW).map_or_else(|| frame(payload, first.wrapping_add(position), salt), Vec::from),
        );
    }
    pad(&mut file);
    fs::write(directory.join(format!("segment-{number:016}.log")), file).unwrap();
    Some(())
}

fn pad(file: &mut Vec<u8>) {
    file.extend_from_slice(&[0; BLOCK_BYTES][..file.len().next_multiple_of(BLOCK_BYTES) - file.len()]);
}

fn frame(payload: &[u8], sequence: u64, salt: u32) -> Vec<u8> {
    let mut framed = [&[0; RECORD_HEADER_BYTES], payload].concat();
    let mut operations = Bytes::copy_from_slice(payload);
    let start = operations.as_ptr().addr();
    while let Ok(Some((_, operation))) = record::next_operation(&mut operations) {
        let (Operation::Append(entries) | Operation::Move(entries)) = operation else { continue };
        for entry in entries.map_while(Result::ok).filter(|entry| !entry.is_empty()) {
            let offset = RECORD_HEADER_BYTES + entry.as_ptr().addr() - start;
            repair_checksum(&mut framed[offset..offset + entry.len()]);
        }
    }
    record::seal(&mut framed, sequence, salt);
    framed
}

/// Logs of a real engine. A change of the key begins a segment, whose first record is a checkpoint.
fn seeds() -> Seeds {
    let seed = |encrypted_runs: [bool; 2]| {
        let directory = tempfile::tempdir().unwrap();
        for (shard, encrypts) in (SHARD.0..).zip(encrypted_runs) {
            block_on(write_history(open(directory.path(), encrypts).unwrap(), ShardId(shard)));
        }
        let mut paths: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().path()).collect();
        paths.retain(|path| path.extension().is_some());
        paths.sort();
        let segments: Seeds = paths.iter().map(|path| fields_of(&fs::read(path).unwrap())).collect();
        segments.join(crate::support::SEPARATOR)
    };
    [[false, false], [false, true], [true, false]].map(seed).into()
}

async fn write_history(engine: LogEngine, shard: ShardId) {
    let mut store = engine.store(shard, ReplicaId(1)).unwrap();
    store.save_vote(&Vote::new(1, 1)).await.unwrap();
    store.blocking_append(log().into_iter().take(3)).await.unwrap();
    store.save_committed(Some(log_id(1))).await.unwrap();
    store.purge(log_id(0)).await.unwrap();
    store.truncate_after(Some(log_id(1))).await.unwrap();
    engine.log_wait(shard).unwrap().wait_written().await.unwrap();
    engine.close().await;
}

/// Removes the framing of a segment whose records each fit a block.
fn fields_of(segment: &[u8]) -> Vec<u8> {
    let is_encrypted = segment[HEADER_NUMBERS.end..ENCRYPTED_HEADER_BYTES].iter().any(|byte| *byte != 0);
    let mut fields = vec![&segment[..if is_encrypted { ENCRYPTED_HEADER_BYTES } else { HEADER_NUMBERS.end }]];
    for block in segment.chunks(BLOCK_BYTES).skip(1) {
        let Some((length, 1..)) = record::claimed(block) else { break };
        fields.push(&block[RECORD_HEADER_BYTES..][..length]);
    }
    join(&fields)
}
