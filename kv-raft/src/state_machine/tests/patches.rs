//! A patch has the effect of the put that it replaces, or no effect at all.

use super::crash::copy_data_directory;
use super::*;
use crate::command::Reply;
use crate::delta;
use crate::state_machine::{Chunk, INLINE_BYTES};

const KEY: &[u8] = b"page";
const VALUE_BYTES: u16 = 1000;

/// Returns the value of [`KEY`] after the entry with this index.
fn value(index: u64) -> Vec<u8> {
    (0..u64::from(VALUE_BYTES)).map(|at| u8::from(at < index * 50)).collect()
}

fn delta_to(index: u64) -> Vec<u8> {
    let mut delta = Vec::new();
    delta::encode(&value(index - 1), &value(index), &mut delta).unwrap();
    delta
}

fn patch(base: u64, delta: &[u8]) -> Operation<'_> {
    Operation::Patch { key: KEY, base: Timestamp(base), value_bytes: VALUE_BYTES, delta }
}

/// Returns a log in which each entry commits at its index, and patches the value of the entry before it.
fn chain(length: u64) -> Vec<Entry> {
    let patches =
        (2..=length).map(|index| batch(index, Timestamp(index), &[command(patch(index - 1, &delta_to(index)))]));
    [batch(1, Timestamp(1), &[put(KEY, &value(1))])].into_iter().chain(patches).collect()
}

#[tokio::test]
async fn a_patch_finds_its_base_in_the_chunk_the_buffer_and_the_files_and_is_replayed_after_a_crash() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, mut state_machine) = newest_replica(dir.path(), HOUR);
    let log = chain(6);
    apply(&mut state_machine, &log[..2]).await;
    apply(&mut state_machine, &log[2..3]).await;
    engine.flush().await.unwrap();
    apply(&mut state_machine, &log[3..]).await;
    copy_data_directory(&engine, crashed.path());
    let restarted = open(crashed.path());
    apply(&mut machine(&restarted, SHARD), &log[3..]).await;
    for view in [engine.view(SHARD).unwrap(), restarted.view(SHARD).unwrap()] {
        for index in 1..=6 {
            assert_eq!(view.get_at(KEY, Timestamp(index)).unwrap().unwrap().value, value(index));
        }
    }
}

#[tokio::test]
async fn a_patch_that_does_not_fit_changes_nothing_and_its_retry_is_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    apply(&mut machine, &chain(2)).await;
    let session = Some(SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) });
    let delta = delta_to(3);
    let reply = |index, patch| {
        let operations = vec![Operation::Put { key: b"head", value: b"1" }, patch];
        let command = Command { session, conditions: Vec::new(), operations };
        reply_to(&machine, &batch(index, Timestamp(index), &[command])).0.remove(0)
    };
    let stored = |key: &[u8]| engine.view(SHARD).unwrap().get(key).unwrap().map(|row| row.value.to_vec());
    let of_missing_key = Operation::Patch { key: b"x", base: Timestamp(2), value_bytes: VALUE_BYTES, delta: &delta };
    for (index, unfit) in (3..).zip([patch(1, &delta), patch(2, &delta[1..]), of_missing_key]) {
        assert_eq!(reply(index, unfit), Reply::PatchOutdated);
        assert_eq!([stored(b"head"), stored(KEY)], [None, Some(value(2))]);
    }
    for index in [6, 7] {
        assert_eq!(reply(index, patch(2, &delta)), Reply::Written { commit: Timestamp(6), deleted: 0 });
        assert_eq!(stored(KEY), Some(value(3)));
    }
}

#[tokio::test]
async fn patches_count_with_the_size_of_their_values() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    let log = chain(100);
    let is_slow =
        |log: &[Entry]| machine.core.lock().may_be_slow(&Chunk::decode(SHARD, log.iter()).unwrap(), INLINE_BYTES);
    assert_eq!([is_slow(&log[..10]), is_slow(&log)], [false, true]);
    apply(&mut machine, &log).await;
    assert_eq!(engine.copied_bytes(), 99 * u64::from(VALUE_BYTES));
    assert_eq!(engine.bytes_per_copy(SHARD), 0);
}

#[tokio::test]
async fn the_patches_of_refused_commands_end_a_bounded_batch() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    apply(&mut machine, &chain(1)).await;
    let delta = delta_to(2);
    let conditions = vec![Condition { key: b"missing", expected: Expected::Exists(true) }];
    let refused = EncodedCommand::new(&Command { session: None, conditions, operations: vec![patch(1, &delta); 1000] });
    let payload = EntryPayload::Normal(CommandBatch::with_limit(Timestamp(2), &vec![refused; 20], Some(64)));
    assert_eq!(reply_to(&machine, &Entry { log_id: log_id(2), payload }).0.len(), 9, "9 MB exceed 8 MiB");
}

#[tokio::test]
async fn a_cached_version_is_offered_as_a_base_for_two_drains() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    let _no_background_drains = engine.hold_write_out().unwrap();
    apply(&mut machine, &chain(1)).await;
    let view = engine.view(SHARD).unwrap();
    for drains in 0..4 {
        let cached = view.get(KEY).unwrap().unwrap();
        assert_eq!(view.get_recent(KEY), (drains <= 2).then_some(cached), "after {drains} drains");
        apply(&mut machine, &[batch(drains + 2, Timestamp(drains + 2), &[put(b"other", b"")])]).await;
        machine.core.lock().make_room().unwrap();
    }
}

/// The base of a command is in the chunk, the write buffer, the row cache or RocksDB, depending on the random drains.
#[tokio::test]
async fn random_patches_and_deletions_match_a_model_wherever_their_bases_are() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), HOUR);
    let mut dice = Dice(1);
    let mut versions: Vec<Option<Vec<u8>>> = vec![None];
    let mut chunk = Vec::new();
    for index in 1..=500 {
        let before = versions.last().unwrap();
        let mut value = before.clone().unwrap_or_else(|| value(0));
        value[usize::try_from(dice.roll(VALUE_BYTES.into())).unwrap()] += 1;
        let mut delta = Vec::new();
        let is_deleted = dice.roll(8) == 0;
        let operation = match before {
            _ if is_deleted => Operation::Delete { key: KEY },
            Some(base) => {
                delta::encode(base, &value, &mut delta).unwrap();
                patch(index - 1, &delta)
            }
            None => Operation::Put { key: KEY, value: &value },
        };
        let conditions = vec![Condition { key: KEY, expected: Expected::Exists(before.is_some()) }];
        chunk.push(batch(index, Timestamp(index), &[Command { conditions, ..command(operation) }]));
        versions.push((!is_deleted).then_some(value));
        if dice.roll(3) > 0 {
            apply(&mut machine, &std::mem::take(&mut chunk)).await;
        }
        if dice.roll(2) == 0 {
            engine.write_out(SHARD).unwrap();
        }
    }
    apply(&mut machine, &chunk).await;
    let view = engine.view(SHARD).unwrap();
    for (index, expected) in (0..).zip(versions) {
        assert_eq!(view.get_at(KEY, Timestamp(index)).unwrap().map(|row| row.value.to_vec()), expected, "at {index}");
    }
}
