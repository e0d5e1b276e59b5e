//! Large values in blob files: reading without them, measuring, collecting and encrypting them.

use kv_proto::ids::ExtentId;
use kv_proto::levels::BLOB_FILES;

use super::super::{SnapshotData, SnapshotSource};
use super::crash::copy_data_directory;
use super::reads::spec;
use super::rewrites::{ALL, BUSY, step};
use super::snapshots::{current, eventually};
use super::storage::{reencrypt, reveals, set_keys};
use super::*;
use crate::command::Reply;
use crate::data_engine::{OpenError, PointRead, ScanSpec, Table, multi_get};
use crate::direct::tests::disk_dir;
use crate::encryption::StorageKeys;
use crate::storage::Storage;

const LARGE_BYTES: usize = 16 << 10;

pub(super) fn key(number: u64) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

fn random_bytes(seed: u64, bytes: usize) -> Vec<u8> {
    let mut dice = Dice(seed);
    (0..bytes).map(|_| dice.roll(256) as u8).collect()
}

pub(super) fn at(index: u64) -> Timestamp {
    Timestamp::from_millis(1_000_000 + index)
}

/// Writes one incompressible value per entry, from the log index `first` on, and flushes. Returns the next index.
async fn write(
    (engine, machine): (&DataEngine, &mut StateMachine),
    first: u64,
    numbers: impl Iterator<Item = u64>,
    bytes: usize,
) -> u64 {
    let mut index = first;
    for number in numbers {
        apply(machine, &[batch(index, at(index), &[put(&key(number), &random_bytes(index, bytes))])]).await;
        index += 1;
    }
    engine.flush().await.unwrap();
    index
}

pub(super) fn blob_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "blob")).collect()
}

fn header_count(engine: &DataEngine) -> usize {
    let store = engine.store();
    store.raw_db().iterator_cf(store.raw_table(Table::Headers), rocksdb::IteratorMode::Start).count()
}

#[tokio::test]
async fn values_are_separated_only_from_their_feature_level_on() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    raise_level(&engine, BLOB_FILES - 1);
    let next = write((&engine, &mut machine), 1, 0..4, LARGE_BYTES).await;
    assert_eq!((blob_files(dir.path()).len(), header_count(&engine)), (0, 0));
    raise_level(&engine, BLOB_FILES);
    write((&engine, &mut machine), next, 2..6, LARGE_BYTES).await;
    assert_eq!((blob_files(dir.path()).len(), header_count(&engine)), (1, 4));
    // The compaction separates two older values, which have no copy of their header.
    engine.compact(SHARD).unwrap();
    assert!(engine.estimated_bytes(SHARD) > 6 * LARGE_BYTES as u64);
    let page = engine.view(SHARD).unwrap().scan(&ScanSpec { keys_only: true, ..spec(None, false) }).unwrap();
    let commits: Vec<_> = page.entries.iter().map(|entry| entry.versioned.commit).collect();
    assert_eq!(commits, [1, 2, 5, 6, 7, 8].map(at));
}

#[tokio::test]
async fn a_replica_with_blobs_equals_one_without_and_passes_its_headers_on() {
    let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let (plain, plain_machine) = replica(dirs[0].path(), Duration::from_secs(1));
    let (engine, mut machine) = newest_replica(dirs[1].path(), Duration::from_secs(1));
    let mut dice = Dice(3);
    for index in 1..=200 {
        let keys: Vec<_> = (0..6).map(|_| random_key(&mut dice)).collect();
        let value = vec![index as u8; if dice.roll(3) == 0 { 10 } else { LARGE_BYTES }];
        let stamp = Timestamp::from_millis(1_000_000 + index * 50);
        let entry = batch(index, stamp, &[random_command(&mut dice, index, &keys, &value)]);
        assert_eq!(reply_to(&machine, &entry), reply_to(&plain_machine, &entry));
        if dice.roll(10) == 0 {
            engine.flush().await.unwrap();
        }
        for (keys_only, at, reverse) in [(true, None, false), (true, Some(stamp), true), (false, None, true)] {
            let scan = |engine: &DataEngine| {
                engine.view(SHARD).unwrap().scan(&ScanSpec { keys_only, ..spec(at, reverse) }).unwrap()
            };
            assert_eq!(scan(&engine), scan(&plain), "after entry {index}");
        }
    }
    let expected = plain.checksum(SHARD).unwrap();
    assert_eq!(engine.checksum(SHARD).unwrap(), expected);
    let store = engine.store();
    let rows = store.raw_db().iterator_cf(store.raw_table(Table::Latest), rocksdb::IteratorMode::Start);
    let large = rows.filter(|row| row.as_ref().unwrap().1.len() > LARGE_BYTES).count();
    assert!(large > 0 && engine.blob_stats().files > 0);
    assert_eq!(header_count(&engine), large);

    // A receiver that does not separate yet would let the headers become stale.
    for (dir, level, headers) in [(&dirs[2], BLOB_FILES, large), (&dirs[3], BLOB_FILES - 1, 0)] {
        let (receiver, mut receiving) = replica(dir.path(), Duration::from_secs(1));
        raise_level(&receiver, level);
        let (meta, view) = current(&mut machine).await;
        receiving.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
        assert_eq!((receiver.checksum(SHARD).unwrap(), header_count(&receiver)), (expected, headers));
    }
}

#[tokio::test]
async fn overwriting_a_large_value_from_a_snapshot_removes_its_header() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (sender, mut sending) = newest_replica(dirs[0].path(), Duration::ZERO);
    let overwrite = write((&sender, &mut sending), 1, 0..2, LARGE_BYTES).await;
    let (engine, mut machine) = newest_replica(dirs[1].path(), Duration::ZERO);
    let (meta, view) = current(&mut sending).await;
    machine.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
    assert_eq!(header_count(&engine), 2);

    write((&engine, &mut machine), overwrite, 0..1, 10).await;
    assert_eq!(header_count(&engine), 1, "conditions would see the timestamp of the old value");
}

#[tokio::test]
async fn listing_checking_and_deleting_keys_reads_no_blob() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut writer) = newest_replica(dir.path(), Duration::ZERO);
    let next = write((&engine, &mut writer), 1, 0..20, LARGE_BYTES).await;
    engine.close().await;
    drop((writer, engine));
    for path in blob_files(dir.path()) {
        std::fs::write(&path, vec![0; std::fs::read(&path).unwrap().len()]).unwrap();
    }
    let error = DataEngine::open(dir.path(), &options()).err();
    assert!(matches!(error, Some(OpenError::Damaged { .. })), "a small directory is verified: {error:?}");

    let engine = DataEngine::open(dir.path(), &DataOptions { verify_bytes: 64 << 10, ..options() }).unwrap();
    let machine = machine(&engine, SHARD);
    let listed = || engine.view(SHARD).unwrap().scan(&ScanSpec { keys_only: true, ..spec(None, false) }).unwrap();
    assert_eq!(listed().entries.len(), 20);
    let (first, start, end) = (key(0), key(5), key(15));
    let delete = Command {
        conditions: vec![Condition { key: &first, expected: Expected::WrittenAt(at(1)) }],
        ..command(Operation::Delete { key: &first })
    };
    let entry = batch(next, at(next), &[delete, command(Operation::DeleteRange { start: &start, end: &end })]);
    let replies = reply_to(&machine, &entry).0;
    assert!(matches!(replies[..], [Reply::Written { deleted: 1, .. }, Reply::Written { deleted: 10, .. }]));
    assert_eq!((listed().entries.len(), header_count(&engine)), (9, 9));
    assert!(engine.view(SHARD).unwrap().get(&key(1)).is_err(), "the values are unreadable");
}

/// Opens a copy of the engine, without verification, in which one bit of the oldest blob is flipped.
fn damaged_copy(engine: &DataEngine) -> (tempfile::TempDir, DataEngine) {
    let dir = tempfile::tempdir().unwrap();
    copy_data_directory(engine, dir.path());
    let path = blob_files(dir.path()).into_iter().min().unwrap();
    let mut content = std::fs::read(&path).unwrap();
    // The value is incompressible, so it still decompresses and only its checksum reveals the damage.
    content[LARGE_BYTES / 2] ^= 0x10;
    std::fs::write(&path, content).unwrap();
    let damaged = DataEngine::open(dir.path(), &DataOptions { verify_bytes: 0, ..options() }).unwrap();
    (dir, damaged)
}

#[track_caller]
fn assert_checksum_mismatch<T>(result: Result<T, impl std::fmt::Display>) {
    let error = result.err().map(|error| error.to_string());
    assert!(error.as_ref().is_some_and(|error| error.contains("Blob CRC mismatch")), "{error:?}");
}

#[tokio::test]
async fn a_flipped_bit_in_a_blob_fails_every_kind_of_read_and_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut writer) = newest_replica(dir.path(), Duration::ZERO);
    write((&engine, &mut writer), 1, 0..3, LARGE_BYTES).await;
    let reads: [fn(&DataEngine); 6] = [
        |engine| assert_checksum_mismatch(engine.view(SHARD).unwrap().get(&key(0))),
        |engine| assert_checksum_mismatch(engine.view(SHARD).unwrap().get_many(&[key(0).as_slice()], None, usize::MAX)),
        |engine| {
            let read = |number| PointRead { view: engine.view(SHARD).unwrap(), key: key(number).into() };
            assert_checksum_mismatch(multi_get(&[read(0), read(1)]).remove(0));
        },
        |engine| assert_checksum_mismatch(engine.view(SHARD).unwrap().scan(&spec(None, false))),
        |engine| assert_checksum_mismatch(engine.view(SHARD).unwrap().scan(&spec(None, true))),
        |engine| assert_checksum_mismatch(engine.checksum(SHARD)),
    ];
    for read in reads {
        let (_dir, damaged) = damaged_copy(&engine);
        read(&damaged);
        assert_checksum_mismatch(damaged.store().check_healthy());
    }
}

/// A copy would get a new checksum, which would hide the damage.
#[tokio::test]
async fn a_flipped_bit_in_a_blob_is_not_copied_by_a_snapshot_or_a_collection() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut writer) = newest_replica(dir.path(), Duration::ZERO);
    let next = write((&engine, &mut writer), 1, 0..160, LARGE_BYTES).await;
    // A flush may divide the values among files at any key. The damaged first file must have the most garbage.
    write((&engine, &mut writer), next, 1..=80, LARGE_BYTES).await;
    engine.compact(SHARD).unwrap();

    let (_sender_dir, sender) = damaged_copy(&engine);
    let (_, view) = current(&mut machine(&sender, SHARD)).await;
    let mut source = SnapshotSource::new(view, ExtentId(99)).unwrap();
    let mut file = source.next_file().await;
    while matches!(file, Ok(Some(_))) {
        file = source.next_file().await;
    }
    assert_checksum_mismatch(file);

    let (_collector_dir, collector) = damaged_copy(&engine);
    assert_checksum_mismatch(step(&collector, BUSY, u64::MAX));
}

#[tokio::test]
async fn a_missing_blob_file_is_named_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    write((&engine, &mut machine), 1, 0..2, LARGE_BYTES).await;
    engine.close().await;
    drop((machine, engine));
    std::fs::remove_file(&blob_files(dir.path())[0]).unwrap();
    let error = DataEngine::open(dir.path(), &DataOptions { verify_bytes: 0, ..options() }).err();
    assert!(matches!(&error, Some(OpenError::Damaged { what, .. }) if what.contains(".blob")), "{error:?}");
}

#[tokio::test]
async fn blobs_count_for_their_own_replica_and_its_split_key_until_it_is_destroyed() {
    const OTHER: ShardId = ShardId(8);
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut large) = newest_replica(dir.path(), Duration::ZERO);
    // A background drain could still refer to the destroyed replica, and leave its rows to the next flush.
    let _no_background_drains = engine.hold_write_out().unwrap();
    engine.create(new_replica(OTHER, 1, Duration::ZERO)).unwrap();
    write((&engine, &mut machine(&engine, OTHER)), 1, 0..1000, 100).await;
    // Most keys are small, and most bytes lie in the last keys.
    let next = write((&engine, &mut large), 1, 0..400, 10).await;
    write((&engine, &mut large), next, 400..600, LARGE_BYTES).await;
    let blob_bytes = 200 * LARGE_BYTES as u64;
    assert!((blob_bytes..blob_bytes * 11 / 10).contains(&engine.estimated_bytes(SHARD)));
    assert!(engine.estimated_bytes(OTHER) < 200_000);
    let last_quarter = engine.estimated_bytes_in(SHARD, &KeyRange::new(key(550), Vec::new()).unwrap());
    assert!(last_quarter.abs_diff(blob_bytes / 4) < blob_bytes / 20, "{last_quarter}");
    let middle = engine.view(SHARD).unwrap().middle().unwrap().unwrap();
    assert!((key(485)..key(515)).contains(&middle.to_vec()), "{middle:?}");

    drop(large);
    engine.destroy(SHARD).unwrap();
    engine.flush().await.unwrap();
    eventually("the blob files are deleted", || blob_files(dir.path()).is_empty()).await;
    assert_eq!(header_count(&engine), 0);
}

/// RocksDB deletes unreferenced blob files that are older than all referenced ones even without counting their garbage.
#[tokio::test]
async fn a_destroyed_replica_frees_its_blobs_although_older_blobs_are_live() {
    const OTHER: ShardId = ShardId(8);
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut destroyed) = newest_replica(dir.path(), Duration::ZERO);
    engine.create(new_replica(OTHER, 1, Duration::ZERO)).unwrap();
    write((&engine, &mut machine(&engine, OTHER)), 1, 0..4, LARGE_BYTES).await;
    engine.compact(OTHER).unwrap();
    let live = engine.blob_stats();
    write((&engine, &mut destroyed), 1, 0..20, LARGE_BYTES).await;
    // Only files below level 0 can be dropped whole.
    engine.compact(SHARD).unwrap();
    assert!(engine.blob_stats().files > live.files);

    drop(destroyed);
    engine.destroy(SHARD).unwrap();
    engine.flush().await.unwrap();
    let store = engine.store();
    store.raw_db().compact_range_cf(store.raw_table(Table::Latest), None::<&[u8]>, None::<&[u8]>);
    assert_eq!(engine.blob_stats(), live);
}

/// Values from before the separation have no headers, which would otherwise show that blobs exist.
#[tokio::test]
async fn blob_files_are_noticed_at_the_first_flush_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    write((&engine, &mut machine), 1, 0..8, LARGE_BYTES).await;
    raise_level(&engine, BLOB_FILES);
    engine.compact(SHARD).unwrap();
    engine.flush().await.unwrap();
    assert_eq!((blob_files(dir.path()).len(), header_count(&engine)), (1, 0));
    assert!(engine.estimated_bytes(SHARD) > 8 * LARGE_BYTES as u64);
    engine.close().await;
    drop((machine, engine));
    assert!(open(dir.path()).estimated_bytes(SHARD) > 8 * LARGE_BYTES as u64);
}

#[tokio::test]
async fn garbage_is_collected_and_a_crash_after_any_step_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = newest_replica(dir.path(), Duration::ZERO);
    let next = write((&engine, &mut machine), 1, 0..256, LARGE_BYTES).await;
    let next = write((&engine, &mut machine), next, (0..256).step_by(8), LARGE_BYTES).await;
    engine.compact(SHARD).unwrap();
    assert!(engine.blob_stats().garbage_bytes > 0);
    assert!(!step(&engine, BUSY, u64::MAX).unwrap(), "little garbage is tolerated");
    write((&engine, &mut machine), next, (1..256).step_by(2), LARGE_BYTES).await;
    engine.compact(SHARD).unwrap();
    assert_eq!(step(&engine, ALL, 0).unwrap_err().kind(), io::ErrorKind::StorageFull);

    let expected = engine.checksum(SHARD).unwrap();
    let mut crashed_after = 0;
    while step(&engine, if crashed_after == 0 { BUSY } else { ALL }, u64::MAX).unwrap() {
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, crashed.path());
        assert_eq!(open(crashed.path()).checksum(SHARD).unwrap(), expected);
        crashed_after += 1;
    }
    let stats = engine.blob_stats();
    assert!(crashed_after > 0 && stats.bytes < 260 * LARGE_BYTES as u64, "{crashed_after} steps left {stats:?}");
    assert_eq!(engine.checksum(SHARD).unwrap(), expected);
}

#[tokio::test]
async fn blob_files_are_encrypted_rotated_and_decrypted() {
    let (dir, keys) = (disk_dir(), StorageKeys::default());
    let storage = Storage::Disk(keys.clone());
    let engine = DataEngine::open_on(&storage, dir.path(), &options()).unwrap();
    raise_level(&engine, BLOB_FILES);
    engine.create(new_replica(SHARD, 1, Duration::ZERO)).unwrap();
    let mut machine = machine(&engine, SHARD);
    let mut next = write((&engine, &mut machine), 1, 0..3, LARGE_BYTES).await;
    for active in [Some(1), Some(2), None] {
        set_keys(&keys, &[1, 2], active);
        let (old, new) = (random_bytes(1, 64), random_bytes(next, 64));
        next = write((&engine, &mut machine), next, next..next + 1, LARGE_BYTES).await;
        assert_eq!(reveals(dir.path(), &new), active.is_none());
        let expected = engine.checksum(SHARD).unwrap();
        reencrypt(&engine, active).await;
        set_keys(&keys, active.as_slice(), active);
        assert_eq!(reveals(dir.path(), &old), active.is_none());
        assert!(!blob_files(dir.path()).is_empty());
        let crashed = disk_dir();
        copy_data_directory(&engine, crashed.path());
        let reopened = DataEngine::open_on(&storage, crashed.path(), &options()).unwrap();
        assert_eq!(reopened.checksum(SHARD).unwrap(), expected);
    }
}
