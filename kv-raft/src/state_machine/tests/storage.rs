//! The data engine behaves alike on a plaintext disk, on an encrypted disk and in memory.

use super::super::SnapshotData;
use super::crash::copy_data_directory;
use super::rewrites::{BUSY, step};
use super::snapshots::{current, receive};
use super::*;
use crate::data_engine::OpenError;
use crate::direct::tests::disk_dir;
use crate::encryption::{KeyId, StorageKeys};
use crate::storage::Storage;

/// Neither repeats itself, so compression leaves them intact. The key is the last of its file, which the manifest names.
const KEY: &[u8] = b"zQ7pLw2Xr9VbN4tM";
const VALUE: &[u8] = b"Hs8dKe3JfY6gUc1A";

pub(super) fn set_keys(keys: &StorageKeys, held: &[KeyId], active: Option<KeyId>) {
    keys.set(held.iter().map(|id| (*id, [u8::try_from(*id).unwrap(); 32])).collect(), active);
}

pub(super) fn encrypted_with(id: KeyId) -> Storage {
    let keys = StorageKeys::default();
    set_keys(&keys, &[id], Some(id));
    Storage::Disk(keys)
}

fn replica_on(storage: &Storage, dir: &Path) -> (DataEngine, StateMachine) {
    let engine = DataEngine::open_on(storage, dir, &options()).unwrap();
    engine.create(new_replica(SHARD, 1, HOUR)).unwrap();
    let machine = machine(&engine, SHARD);
    (engine, machine)
}

/// Leaves files on the first and the last level of every table.
async fn fill(engine: &DataEngine, machine: &mut StateMachine) {
    for (number, entries) in recorded(5, 150).chunks(50).enumerate() {
        apply(machine, entries).await;
        engine.flush().await.unwrap();
        if number == 0 {
            engine.compact(SHARD).unwrap();
        }
    }
    apply(machine, &[batch(151, Timestamp::from_millis(1_010_000), &[put(KEY, VALUE)])]).await;
    engine.flush().await.unwrap();
}

pub(super) fn reveals(path: &Path, secret: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| reveals(&entry.unwrap().path(), secret)),
        Err(_) => std::fs::read(path).unwrap_or_default().windows(secret.len()).any(|window| window == secret),
    }
}

fn keys_in_use(engine: &DataEngine) -> Vec<Option<KeyId>> {
    engine.bytes_by_key().unwrap().into_keys().collect()
}

fn reencrypt_step(engine: &DataEngine, room: u64) -> std::io::Result<bool> {
    Ok(engine.reencrypt_manifest()? || step(engine, BUSY, room)?)
}

pub(super) async fn reencrypt(engine: &DataEngine, active: Option<KeyId>) {
    let finished = tokio::time::timeout(Duration::from_secs(120), async {
        while reencrypt_step(engine, u64::MAX).unwrap() || keys_in_use(engine) != [active] {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(finished.await.is_ok(), "{:?}", engine.bytes_by_key());
}

#[tokio::test]
async fn existing_files_are_encrypted_rotated_and_decrypted() {
    let (dir, keys) = (disk_dir(), StorageKeys::default());
    let storage = Storage::Disk(keys.clone());
    let (engine, mut machine) = replica_on(&storage, dir.path());
    fill(&engine, &mut machine).await;
    let expected = engine.checksum(SHARD).unwrap();
    assert!(reveals(dir.path(), KEY) && reveals(dir.path(), VALUE));
    for active in [Some(1), Some(2), None] {
        set_keys(&keys, &[1, 2], active);
        reencrypt(&engine, active).await;
        set_keys(&keys, active.as_slice(), active);
        assert_eq!(reveals(dir.path(), KEY), active.is_none());
        assert!(active.is_none() || !reveals(dir.path(), VALUE));
        let crashed = disk_dir();
        copy_data_directory(&engine, crashed.path());
        let reopened = DataEngine::open_on(&storage, crashed.path(), &options()).unwrap();
        assert_eq!((reopened.checksum(SHARD).unwrap(), engine.checksum(SHARD).unwrap()), (expected, expected));
    }
}

#[tokio::test]
async fn reencryption_leaves_the_disk_reserve_alone() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), StorageKeys::default());
    let (engine, mut machine) = replica_on(&Storage::Disk(keys.clone()), dir.path());
    fill(&engine, &mut machine).await;
    set_keys(&keys, &[1], Some(1));
    assert!(reencrypt_step(&engine, 0).unwrap(), "the manifest is small, and is rewritten regardless");
    // A step does nothing while an automatic compaction is due.
    let next_step = tokio::time::timeout(Duration::from_secs(120), async {
        loop {
            match reencrypt_step(&engine, 0) {
                Ok(false) => tokio::time::sleep(Duration::from_millis(1)).await,
                result => return result.map_err(|error| error.kind()),
            }
        }
    });
    assert_eq!(next_step.await, Ok(Err(std::io::ErrorKind::StorageFull)));
    reencrypt(&engine, Some(1)).await;
}

#[tokio::test]
async fn a_crash_after_any_step_of_reencryption_loses_nothing() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), StorageKeys::default());
    let storage = Storage::Disk(keys.clone());
    let (engine, mut machine) = replica_on(&storage, dir.path());
    fill(&engine, &mut machine).await;
    let expected = engine.checksum(SHARD).unwrap();
    set_keys(&keys, &[1], Some(1));
    let mut steps = 0;
    while reencrypt_step(&engine, u64::MAX).unwrap() {
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, crashed.path());
        // A file whose header was cut off by the crash.
        std::fs::write(crashed.path().join("009999.sst"), b"\xff\xff\xff\xff\xff\xff\xff\xffkv-data\n").unwrap();
        let reopened = DataEngine::open_on(&storage, crashed.path(), &options()).unwrap();
        reencrypt(&reopened, Some(1)).await;
        assert_eq!(reopened.checksum(SHARD).unwrap(), expected);
        steps += 1;
    }
    assert!(steps > 4, "{steps}");
}

#[tokio::test]
async fn a_missing_or_wrong_key_is_named_and_harms_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica_on(&encrypted_with(1), dir.path());
    fill(&engine, &mut machine).await;
    let expected = engine.checksum(SHARD).unwrap();
    engine.close().await;
    drop((machine, engine));
    let wrong = StorageKeys::default();
    wrong.set([(1, [0; 32])].into(), Some(1));
    for (keys, cause) in [(StorageKeys::default(), "does not have"), (wrong, "of another data directory")] {
        let error = format!("{:?}", DataEngine::open_on(&Storage::Disk(keys), dir.path(), &options()).err());
        assert!(error.contains("MANIFEST") && error.contains(cause), "{error}");
    }
    let reopened = DataEngine::open_on(&encrypted_with(1), dir.path(), &options()).unwrap();
    assert_eq!(reopened.checksum(SHARD).unwrap(), expected);
}

#[tokio::test]
async fn a_damaged_encryption_header_is_reported_as_damage() {
    const SALT_OFFSET: usize = 24;

    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica_on(&encrypted_with(1), dir.path());
    fill(&engine, &mut machine).await;
    for kind in ["MANIFEST-", ".sst"] {
        let damaged = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, damaged.path());
        let entries = std::fs::read_dir(damaged.path()).unwrap().map(Result::unwrap);
        for entry in entries.filter(|entry| entry.file_name().to_string_lossy().contains(kind)) {
            let mut bytes = std::fs::read(entry.path()).unwrap();
            // The output of a running compaction may still be empty.
            if let Some(byte) = bytes.get_mut(SALT_OFFSET) {
                *byte ^= 1;
            }
            std::fs::write(entry.path(), bytes).unwrap();
        }
        let error = DataEngine::open_on(&encrypted_with(1), damaged.path(), &options()).err();
        assert!(matches!(&error, Some(OpenError::Damaged { what, .. }) if what.contains(kind)), "{error:?}");
    }
}

fn manifest_in(dir: &Path) -> std::path::PathBuf {
    dir.join(std::fs::read_to_string(dir.join("CURRENT")).unwrap().trim_end())
}

fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

/// More than one of the manifest's blocks.
static ZERO_TAIL: [u8; 33 << 10] = [0; 33 << 10];

#[tokio::test]
async fn a_manifest_that_ends_in_zeros_opens_and_is_never_appended_to() {
    for storage in [encrypted_with(1), Storage::default()] {
        let (dir, synced) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (engine, mut original) = replica_on(&storage, dir.path());
        fill(&engine, &mut original).await;
        let before = engine.checksum(SHARD).unwrap();
        copy_data_directory(&engine, synced.path());
        let synced_bytes = std::fs::read(manifest_in(synced.path())).unwrap().len();
        let next = [batch(152, Timestamp::from_millis(1_010_001), &[put(VALUE, KEY)])];
        apply(&mut original, &next).await;
        engine.flush().await.unwrap();
        let appended = std::fs::read(manifest_in(dir.path())).unwrap();

        // The zeros start before the next record, in its header, and in its payload.
        for written in [0, 5, 20] {
            let crashed = copy_of(synced.path());
            let torn = [&appended[..synced_bytes + written], &ZERO_TAIL[..]].concat();
            std::fs::write(manifest_in(crashed.path()), &torn).unwrap();
            // New files whose headers did not reach the disk, or only in part.
            for (number, content) in [&ZERO_TAIL[..], &appended[..30], &appended[..5]].into_iter().enumerate() {
                std::fs::write(crashed.path().join(format!("MANIFEST-00900{number}")), content).unwrap();
                std::fs::write(crashed.path().join(format!("00901{number}.sst")), content).unwrap();
            }
            let recovered = DataEngine::open_on(&storage, crashed.path(), &options()).unwrap();
            assert_eq!(recovered.checksum(SHARD).unwrap(), before, "{written} bytes were written");
            apply(&mut machine(&recovered, SHARD), &next).await;
            recovered.flush().await.unwrap();
            assert_eq!(keys_in_use(&recovered), keys_in_use(&engine));
            // A new file has a new salt, and so a new keystream.
            assert_ne!(manifest_in(crashed.path()).file_name(), manifest_in(synced.path()).file_name());
            let again = tempfile::tempdir().unwrap();
            copy_data_directory(&recovered, again.path());
            let reopened = DataEngine::open_on(&storage, again.path(), &options()).unwrap();
            assert_eq!(reopened.checksum(SHARD).unwrap(), engine.checksum(SHARD).unwrap());
        }
    }
}

#[tokio::test]
async fn zeros_elsewhere_in_an_encrypted_manifest_are_reported_as_damage() {
    const HEADER_BYTES: usize = 4096;

    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica_on(&encrypted_with(1), dir.path());
    fill(&engine, &mut machine).await;
    for (from, to) in [(HEADER_BYTES + 10, HEADER_BYTES + 20), (0, usize::MAX), (30, usize::MAX)] {
        let damaged = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, damaged.path());
        let manifest = manifest_in(damaged.path());
        let mut bytes = [&std::fs::read(&manifest).unwrap()[..], &ZERO_TAIL[..]].concat();
        bytes.iter_mut().take(to).skip(from).for_each(|byte| *byte = 0);
        std::fs::write(&manifest, &bytes).unwrap();
        let error = DataEngine::open_on(&encrypted_with(1), damaged.path(), &options()).err();
        assert!(matches!(&error, Some(OpenError::Damaged { what, .. }) if what.contains("MANIFEST")), "{error:?}");
        assert!(std::fs::read(&manifest).unwrap() == bytes, "a refused manifest was changed");
    }
}

#[tokio::test]
async fn a_damaged_record_type_in_a_manifest_is_reported_and_does_not_hang_the_start() {
    const RECORD_HEADER_BYTES: usize = 7;

    let dir = tempfile::tempdir().unwrap();
    let (engine, _machine) = replica_on(&Storage::default(), dir.path());
    let damaged = tempfile::tempdir().unwrap();
    copy_data_directory(&engine, damaged.path());
    let manifest = manifest_in(damaged.path());
    let mut bytes = std::fs::read(&manifest).unwrap();
    let second_record = RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    // This bit turns a full record into the full record of a recycled log.
    bytes[second_record + RECORD_HEADER_BYTES - 1] ^= 4;
    std::fs::write(&manifest, bytes).unwrap();
    let error = DataEngine::open_on(&Storage::default(), damaged.path(), &options()).err();
    assert!(matches!(&error, Some(OpenError::Damaged { what, .. }) if what.contains("MANIFEST")), "{error:?}");
}

#[tokio::test]
async fn a_snapshot_passes_between_all_kinds_of_storage() {
    let root = disk_dir();
    let (first, mut sender) = replica_on(&Storage::default(), &root.path().join("first"));
    fill(&first, &mut sender).await;
    let receivers = [
        ("one", encrypted_with(1)),
        ("memory", Storage::Memory),
        ("two", encrypted_with(2)),
        ("plain", Storage::default()),
    ];
    for (name, storage) in receivers {
        let dir = root.path().join(name);
        let (engine, mut receiver) = replica_on(&storage, &dir);
        let (meta, view) = current(&mut sender).await;
        let received = receive(&engine, &meta, view).await;
        assert_eq!(reveals(&dir, VALUE), name == "plain", "{name}");
        receiver.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
        assert_eq!(engine.checksum(SHARD).unwrap(), first.checksum(SHARD).unwrap(), "{name}");
        assert_eq!(reveals(&dir, KEY), name == "plain", "{name}");
        assert_eq!(dir.exists(), name != "memory");
        assert!(
            engine.bytes_by_key().unwrap().values().sum::<u64>() > 0 && !reencrypt_step(&engine, u64::MAX).unwrap()
        );
        sender = receiver;
    }
}

#[tokio::test]
async fn a_snapshot_in_transit_keeps_its_key_in_use() {
    let (from, to, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), StorageKeys::default());
    let (leader, mut leading) = replica_on(&Storage::default(), from.path());
    fill(&leader, &mut leading).await;
    let (follower, mut following) = replica_on(&Storage::Disk(keys.clone()), to.path());
    let (meta, view) = current(&mut leading).await;
    let received = receive(&follower, &meta, view).await;
    set_keys(&keys, &[1], Some(1));
    while reencrypt_step(&follower, u64::MAX).unwrap() {}
    assert_eq!(keys_in_use(&follower), [None, Some(1)]);
    following.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
    reencrypt(&follower, Some(1)).await;
    assert!(!reveals(to.path(), KEY) && !reveals(to.path(), VALUE));
    assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap());
}

#[test]
fn a_scratch_file_is_encrypted_exclusive_and_bounded_by_the_free_space() {
    let dir = disk_dir();
    let (engine, _machine) = replica_on(&encrypted_with(1), dir.path());
    let mut file = engine.scratch_file().unwrap();
    assert!(engine.scratch_file().is_none());
    [KEY, VALUE].into_iter().for_each(|data| file.append(data).unwrap());
    assert!(!reveals(dir.path(), VALUE));
    engine.disk().set_free_min(u64::MAX / 4);
    assert_eq!(file.append(KEY).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(file.read_at(KEY.len() as u64, 100).unwrap(), VALUE);
    assert_eq!(std::fs::read_dir(engine.store().scratch()).unwrap().count(), 0);
    assert_eq!(file.read_at(0, KEY.len()).unwrap(), KEY);
    drop(file);
    assert!(engine.scratch_file().is_some());
}
