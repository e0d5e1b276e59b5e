//! A sorted bulk load is ingested as files, and has the effect of ordinary puts.

use super::crash::{checksums, copy_data_directory, recover};
use super::storage::{encrypted_with, reveals};
use super::*;
use crate::direct::tests::disk_dir;

const KEYS_PER_ENTRY: u64 = 20;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    let mut dice = Dice(number);
    (0..if number % 50 == 7 { 9000 } else { 1000 }).map(|_| dice.roll(256) as u8).collect()
}

/// A marked entry with the keys of one part of the load. Some expire, and some are large.
fn load(index: u64, part: u64) -> Entry {
    let rows: Vec<_> = (part * KEYS_PER_ENTRY..).take(KEYS_PER_ENTRY as usize).map(|n| (key(n), value(n))).collect();
    let puts = rows.iter().enumerate().map(|(position, (key, value))| match position {
        3 => Operation::PutUntil { key, value, expiry: Expiry::After(60_000) },
        _ => Operation::Put { key, value },
    });
    let session = SessionTag { client: ClientId(1), sequence: Sequence(index), lowest_unfinished: Sequence(index) };
    let operations = [Operation::Ingest].into_iter().chain(puts).collect();
    batch(
        index,
        Timestamp::from_millis(index),
        &[Command { session: Some(session), conditions: Vec::new(), operations }],
    )
}

/// Applies an entry, and drains the write buffer as if it were full.
async fn apply_and_spill(engine: &DataEngine, machine: &mut StateMachine, entry: &Entry) {
    apply(machine, std::slice::from_ref(entry)).await;
    engine.replica_state(SHARD).unwrap().make_room(engine.store()).unwrap();
}

#[tokio::test]
async fn a_sorted_load_becomes_one_encrypted_file_in_the_bottom_level() {
    let (dir, storage) = (disk_dir(), encrypted_with(1));
    let engine = DataEngine::open_on(&storage, dir.path(), &options()).unwrap();
    raise_level(&engine, kv_proto::levels::INGESTION);
    engine.create(new_replica(SHARD, 1, HOUR)).unwrap();
    let mut machine = machine(&engine, SHARD);
    let entries: Vec<_> = (1..=10).map(|index| load(index, index)).collect();
    for entry in &entries {
        apply_and_spill(&engine, &mut machine, entry).await;
    }
    assert_eq!(engine.ingestion_stats().files, 0);
    assert!(!reveals(dir.path(), &value(20)[..32]));
    assert_eq!(engine.flush().await.unwrap()[&SHARD], log_id(10));
    assert!(!reveals(dir.path(), &value(20)[..32]) && !reveals(dir.path(), &key(20)));
    assert_eq!(latest_files(&engine), [(6, 200)]);
    assert_eq!(engine.ingestion_stats().files, 1);
    assert_eq!(engine.checksum(SHARD).unwrap().1, checksums(&entries, HOUR).await[10]);
}

/// Returns the level and the number of rows of each file of the `latest` table, from the top down and in key order.
fn latest_files(engine: &DataEngine) -> Vec<(i32, u64)> {
    let mut files = engine.store().raw_db().live_files().unwrap();
    files.retain(|file| file.column_family_name == "latest");
    files.sort_by_key(|file| (file.level, file.start_key.clone()));
    files.iter().map(|file| (file.level, file.num_entries)).collect()
}

fn wait_for_compactions(engine: &DataEngine) {
    engine.store().raw_db().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
}

#[tokio::test]
async fn batches_that_overtake_each_other_still_become_one_file() {
    // With a retention, each put first looks its key up.
    for retention in [Duration::ZERO, HOUR] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = newest_replica(dir.path(), retention);
        // The load is several times as large as the reorder buffer.
        let entries: Vec<_> = (0..48).map(|at| load(at + 1, at / 3 * 3 + 2 - at % 3)).collect();
        for entry in &entries {
            apply_and_spill(&engine, &mut machine, entry).await;
        }
        engine.flush().await.unwrap();
        assert_eq!(latest_files(&engine), [(6, 48 * KEYS_PER_ENTRY)]);
        assert_eq!(engine.checksum(SHARD).unwrap().1, checksums(&entries, retention).await[48]);
    }
}

#[tokio::test]
async fn a_key_that_a_load_repeats_gets_its_last_value() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    for index in 1..=2 {
        let value = value(index);
        let operations = vec![Operation::Ingest, Operation::Put { key: b"key", value: &value }];
        let command = Command { session: None, conditions: Vec::new(), operations };
        apply_and_spill(&engine, &mut machine, &batch(index, Timestamp::from_millis(index), &[command])).await;
    }
    assert_eq!(engine.view(SHARD).unwrap().get(b"key").unwrap().unwrap().value, value(2));
    assert_eq!(latest_files(&engine), [(6, 1)]);
}

#[tokio::test]
async fn a_batch_that_is_later_than_the_reorder_buffer_allows_is_written_like_any_other() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    let entries: Vec<_> = (1..=30).chain([0, 31]).zip(1..).map(|(part, index)| load(index, part)).collect();
    for entry in &entries {
        apply_and_spill(&engine, &mut machine, entry).await;
    }
    engine.flush().await.unwrap();
    assert_eq!(latest_files(&engine), [(0, KEYS_PER_ENTRY), (6, 30 * KEYS_PER_ENTRY), (6, KEYS_PER_ENTRY)]);
    assert_eq!(engine.checksum(SHARD).unwrap().1, checksums(&entries, Duration::ZERO).await[entries.len()]);
}

#[tokio::test]
async fn a_compaction_leaves_room_in_the_bottom_level_for_the_rest_of_a_load() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    apply_and_spill(&engine, &mut machine, &load(1, 1)).await;
    // Eight flushes with a row on each side of the load start a compaction into the bottom level.
    let filler = value(0);
    let rows = [put(b"before", &filler), put(b"marker", &filler)];
    for index in 2..10 {
        apply(&mut machine, &[batch(index, Timestamp::from_millis(index), &rows)]).await;
        engine.flush().await.unwrap();
    }
    wait_for_compactions(&engine);
    apply_and_spill(&engine, &mut machine, &load(10, 2)).await;
    engine.flush().await.unwrap();
    assert_eq!(latest_files(&engine), [(6, 1 + KEYS_PER_ENTRY), (6, KEYS_PER_ENTRY), (6, 1)]);
}

#[tokio::test]
async fn rows_on_both_sides_of_a_load_do_not_cause_a_rewrite_of_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    for index in 1..=450 {
        apply_and_spill(&engine, &mut machine, &load(index, index)).await;
    }
    engine.flush().await.unwrap();
    let names = || engine.store().raw_db().live_files().unwrap().into_iter().filter(|file| file.level == 6);
    let names = || names().filter(|file| file.column_family_name == "latest").map(|file| file.name);
    let ingested: Vec<_> = names().collect();
    let levels = || latest_files(&engine).into_iter().map(|(level, _)| level).collect::<Vec<_>>();

    // RocksDB would merge a much smaller level 0 within itself.
    let others: Vec<_> = (0..100).map(|n| ([b"before".as_slice(), &key(n)].concat(), value(n * 50))).collect();
    let rows: Vec<_> = others.iter().map(|(key, value)| put(key, value)).chain([put(b"marker", b"")]).collect();
    for index in (451..).step_by(2).take(8) {
        apply_and_spill(&engine, &mut machine, &load(index, index)).await;
        apply(&mut machine, &[batch(index + 1, Timestamp::from_millis(index + 1), &rows)]).await;
        engine.flush().await.unwrap();
    }
    wait_for_compactions(&engine);
    assert_eq!(levels()[..3], [5, 5, 6], "level 0 is compacted into one file on each side");

    for _ in 0..3 {
        engine.flush().await.unwrap();
    }
    wait_for_compactions(&engine);
    assert_eq!(levels()[0], 6, "the additional level is not kept after the load");
    assert!(!ingested.is_empty() && ingested.iter().all(|file| names().any(|name| name == *file)));
}

#[tokio::test]
async fn every_kind_of_read_sees_the_rows_of_an_unfinished_file() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    let view = || engine.view(SHARD).unwrap();
    let ingested = || engine.ingestion_stats().files;

    apply_and_spill(&engine, &mut machine, &load(1, 1)).await;
    assert_eq!((view().get(&key(0)).unwrap(), view().get_cached(&key(20)).unwrap(), ingested()), (None, None, 0));
    assert_eq!((view().get(&key(20)).unwrap().unwrap().value, ingested()), (value(20).into(), 1));

    apply_and_spill(&engine, &mut machine, &load(2, 2)).await;
    let found = view().heeding_locks().get_many(&[&key(20), &key(59)], None, usize::MAX).unwrap();
    assert_eq!((found.iter().flatten().count(), ingested()), (2, 2));

    apply_and_spill(&engine, &mut machine, &load(3, 3)).await;
    assert_eq!((view().scan(&super::reads::spec(None, false)).unwrap().entries.len(), ingested()), (60, 3));

    apply_and_spill(&engine, &mut machine, &load(4, 4)).await;
    let replies =
        reply_to(&machine, &batch(5, Timestamp::from_millis(5), &[command(Operation::Delete { key: &key(90) })]));
    assert!(matches!(replies.0[..], [crate::command::Reply::Written { deleted: 1, .. }]), "{replies:?}");
    assert_eq!((view().get(&key(90)).unwrap(), ingested()), (None, 4));
}

#[tokio::test]
async fn a_load_over_existing_keys_leaves_no_stale_row_in_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    for index in 1..=2 {
        apply_and_spill(&engine, &mut machine, &load(index, 1)).await;
        let row = engine.view(SHARD).unwrap().get(&key(25)).unwrap().unwrap();
        assert_eq!(row.commit, Timestamp::from_millis(index));
    }
    assert_eq!(engine.ingestion_stats().files, 1, "only the first load finds an empty range");
}

#[tokio::test]
async fn the_file_of_an_unfinished_run_is_deleted_after_a_crash() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    apply_and_spill(&engine, &mut machine, &load(1, 1)).await;
    copy_data_directory(&engine, crashed.path());
    assert_eq!(std::fs::read_dir(crashed.path().join("scratch")).unwrap().count(), 1);

    let restarted = open(crashed.path());
    assert_eq!(std::fs::read_dir(restarted.store().scratch()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_leaves_all_or_none_of_a_run_even_amid_disorder_and_other_writes() {
    let mut dice = Dice(5);
    let entries: Vec<_> = (1..=40)
        .map(|index| match dice.roll(8) {
            0 => load(index, dice.roll(index)),
            1 => batch(index, Timestamp::from_millis(index), &[put(&key(dice.roll(50 * KEYS_PER_ENTRY)), b"ordinary")]),
            2 => Entry { log_id: log_id(index), payload: EntryPayload::Blank },
            _ => load(index, index),
        })
        .collect();
    let expected = checksums(&entries, HOUR).await;
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), HOUR);
    let mut flushed = 0;
    for (entry, applied) in entries.iter().zip(1..) {
        apply_and_spill(&engine, &mut machine, entry).await;
        if dice.roll(10) == 0 {
            engine.flush().await.unwrap();
            flushed = applied;
        }
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, crashed.path());
        recover(crashed.path(), &entries, flushed..=applied, &expected).await;
    }
    assert_eq!(engine.checksum(SHARD).unwrap().1, expected[40]);
    assert!(engine.ingestion_stats().files >= 3, "{:?}", engine.ingestion_stats());
}
