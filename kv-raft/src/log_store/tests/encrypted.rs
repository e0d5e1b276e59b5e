//! Encrypted segments, key changes and re-encryption. The crash, damage and model tests run here a second time, with
//! this module's functions for opening a log.

#![allow(clippy::duplicate_mod, reason = "the same tests run with and without encryption")]

#[path = "crash.rs"]
mod crash;
#[path = "damage.rs"]
mod damage;
#[path = "random.rs"]
mod random;

use super::*;
use crate::encryption::{KeyId, StorageKeys};
use crate::log_store::record::{self, RECORD_HEADER_BYTES};

thread_local! {
    /// The keys of the test that runs on this thread.
    static KEYS: StorageKeys = {
        let keys = StorageKeys::default();
        set_active(&keys, Some(1));
        keys
    };
}

fn set_active(keys: &StorageKeys, active: Option<KeyId>) {
    keys.set([(1, [1; 32]), (2, [2; 32])].into(), active);
}

fn activate(key: Option<KeyId>) {
    KEYS.with(|keys| set_active(keys, key));
}

/// Cycles through two keys and plaintext.
fn rotate_key() {
    activate(match KEYS.with(StorageKeys::active) {
        None => Some(1),
        Some(1) => Some(2),
        Some(_) => None,
    });
}

fn storage() -> Storage {
    Storage::Disk(KEYS.with(StorageKeys::clone))
}

fn try_open(dir: &Path) -> Result<LogEngine, OpenError> {
    LogEngine::open_on(&storage(), dir, options())
}

fn open(dir: &Path) -> LogEngine {
    try_open(dir).unwrap()
}

fn open_small(dir: &Path) -> LogEngine {
    LogEngine::open_sized(&storage(), dir, options(), SMALL).unwrap()
}

async fn reopened(dir: &Path, shard: u64) -> Vec<Entry> {
    read(&store(&open(dir), shard)).await
}

fn keys_in_use(engine: &LogEngine) -> Vec<Option<KeyId>> {
    engine.bytes_by_key().unwrap().into_keys().collect()
}

fn large(range: std::ops::Range<u64>) -> Vec<Entry> {
    range.map(|index| entry(1, index, 9_000)).collect()
}

/// Returns whether any file holds a readable value of [`large`]: a long run of one byte.
fn has_plaintext(dir: &Path) -> bool {
    let is_value = |run: &[u8]| run[0] != 0 && run.len() >= 64;
    contents(dir).iter().any(|(_, bytes)| bytes.chunk_by(|a, b| a == b).any(is_value))
}

/// Returns the blocks of all segments and spares, except blocks of zeros.
fn blocks(dir: &Path) -> std::collections::BTreeSet<Vec<u8>> {
    let all = contents(dir);
    let logs = all.iter().filter(|(path, _)| name(path).ends_with(".log"));
    let blocks = logs.flat_map(|(_, bytes)| bytes.chunks(BLOCK_BYTES));
    blocks.filter(|block| block.iter().any(|byte| *byte != 0)).map(<[u8]>::to_vec).collect()
}

/// Leaves spares, and entries 30 to 99 of shard 1 in more segments than one step of re-encryption frees.
async fn fill(engine: &LogEngine) {
    let mut log = store(engine, 1);
    for index in 0..100 {
        append(&mut log, large(index..index + 1)).await;
    }
    log.purge(log_id(1, 29)).await.unwrap();
    engine.log_wait(ShardId(1)).unwrap().wait_written().await.unwrap();
    assert!(spares(engine.dir()) > 0);
}

#[tokio::test]
async fn reencryption_of_an_idle_log_leaves_no_block_of_the_old_key() {
    for (old, new) in [(None, Some(1)), (Some(1), Some(2)), (Some(2), None)] {
        let dir = disk_dir();
        activate(old);
        let engine = open_small(dir.path());
        fill(&engine).await;
        assert!(!engine.reencrypt_step().unwrap());
        assert_eq!(has_plaintext(dir.path()), old.is_none());
        let old_blocks = blocks(dir.path());
        activate(new);
        assert_eq!(keys_in_use(&engine), [old]);
        for steps_left in [true, false] {
            assert!(engine.reencrypt_step().unwrap());
            assert_eq!(keys_in_use(&engine).contains(&old), steps_left);
            assert_eq!(reopened(crash_image(dir.path()).path(), 1).await, large(30..100));
        }
        assert!(!engine.reencrypt_step().unwrap());
        assert!(blocks(dir.path()).is_disjoint(&old_blocks), "from {old:?} to {new:?}");
        assert_eq!(has_plaintext(dir.path()), new.is_none());
        assert_eq!(read(&store(&engine, 1)).await, large(30..100));
        engine.close().await;
        assert!(engine.reencrypt_step().is_err());
    }
}

#[tokio::test]
async fn reencryption_finishes_under_load_and_files_are_recycled_again() {
    let dir = tempfile::tempdir().unwrap();
    activate(None);
    let engine = open_small(dir.path());
    fill(&engine).await;
    activate(Some(1));
    let background = engine.clone();
    let steps = std::thread::spawn(move || while background.reencrypt_step().unwrap() {});
    let mut busy = store(&engine, 2);
    let started = Instant::now();
    let mut next = 0;
    while !steps.is_finished() {
        assert!(started.elapsed() < HANG_TIMEOUT, "re-encryption does not finish");
        append(&mut busy, large(next..next + 1)).await;
        next += 1;
    }
    steps.join().unwrap();
    assert_eq!(keys_in_use(&engine), [Some(1)]);
    assert!(!has_plaintext(dir.path()));
    engine.close().await;
    let engine = open_small(dir.path());
    for (shard, range) in [(1, 30..100), (2, 0..next)] {
        assert_eq!(read(&store(&engine, shard)).await, large(range));
        engine.destroy(ShardId(shard)).await.unwrap();
    }
    let before = spares(dir.path());
    append(&mut store(&engine, 3), large(0..5)).await;
    engine.close().await;
    assert!(before > 0 && !has_plaintext(dir.path()));
    assert_eq!(reopened(dir.path(), 3).await, large(0..5));
}

#[tokio::test]
async fn the_first_write_after_a_key_change_uses_the_new_key() {
    let dir = tempfile::tempdir().unwrap();
    activate(None);
    let engine = open(dir.path());
    activate(Some(2));
    append(&mut store(&engine, 1), large(0..3)).await;
    assert_eq!(keys_in_use(&engine), [Some(2)]);
    assert!(!has_plaintext(dir.path()));
}

#[tokio::test]
async fn a_spare_of_another_key_is_deleted_at_startup() {
    let plain = tempfile::tempdir().unwrap();
    super::open_small(plain.path()).close().await;
    let dir = tempfile::tempdir().unwrap();
    open_small(dir.path()).close().await;
    for (source, kept) in [(plain.path(), 0), (dir.path(), 1)] {
        std::fs::copy(first_segment(source), crate::log_store::segment::spare_path(dir.path(), 0)).unwrap();
        open_small(dir.path()).close().await;
        assert_eq!(spares(dir.path()), kept);
    }
}

fn first_segment(dir: &Path) -> PathBuf {
    crate::log_store::segment::path(dir, 1)
}

/// Appends entries and closes the log with its earlier `ACKNOWLEDGED`, so that a torn record would be dropped silently.
async fn append_unacknowledged(dir: &Path, entries: Vec<Entry>) {
    let engine = open(dir);
    let note = std::fs::read(dir.join("ACKNOWLEDGED")).unwrap();
    append(&mut store(&engine, 1), entries).await;
    engine.close().await;
    std::fs::write(dir.join("ACKNOWLEDGED"), note).unwrap();
}

#[tokio::test]
async fn a_missing_or_wrong_key_is_named_and_not_mistaken_for_a_torn_write() {
    let dir = tempfile::tempdir().unwrap();
    append_unacknowledged(dir.path(), large(0..1)).await;
    activate(Some(2));
    append_unacknowledged(dir.path(), large(1..2)).await;
    let before = contents(dir.path());
    KEYS.with(|keys| keys.set([(1, [1; 32])].into(), Some(1)));
    let refused = try_open(dir.path()).unwrap_err();
    assert!(matches!(refused, OpenError::MissingKey { key: 2, .. }), "{refused}");
    KEYS.with(|keys| keys.set([(1, [1; 32]), (2, [9; 32])].into(), Some(1)));
    let refused = try_open(dir.path()).unwrap_err();
    assert!(matches!(refused, OpenError::WrongKey { key: 2, .. }), "{refused}");
    assert!(contents(dir.path()) == before, "a refused directory was changed");
    activate(Some(1));
    assert_eq!(reopened(dir.path(), 1).await, large(0..2));
}

#[tokio::test]
async fn the_record_that_replaces_a_torn_one_has_another_keystream() {
    let dir = tempfile::tempdir().unwrap();
    append_unacknowledged(dir.path(), large(0..1)).await;
    let path = first_segment(dir.path());
    let mut attempts = Vec::new();
    for _ in 0..2 {
        append_unacknowledged(dir.path(), large(1..2)).await;
        let bytes = std::fs::read(&path).unwrap();
        let start = last_record(&bytes).start;
        attempts.push((start, bytes[start + 1_000..start + 1_032].to_vec()));
        std::fs::write(&path, &bytes[..start + BLOCK_BYTES]).unwrap();
    }
    assert_eq!(attempts[0].0, attempts[1].0);
    assert_ne!(attempts[0].1, attempts[1].1);
}

#[tokio::test]
async fn an_altered_record_with_a_valid_checksum_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    append_unacknowledged(dir.path(), large(0..1)).await;
    let path = first_segment(dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let FirstBlock::Header(header) = FirstBlock::of(&bytes.clone().into()) else { panic!("no header") };
    let start = last_record(&bytes).start;
    let (length, sequence) = record::claimed(&bytes[start..]).unwrap();
    bytes[start + 1_000] ^= 1;
    record::seal(&mut bytes[start..start + RECORD_HEADER_BYTES + length], sequence, header.salt);
    std::fs::write(&path, bytes).unwrap();
    let refused = try_open(dir.path()).unwrap_err().to_string();
    assert!(refused.contains("fails authentication") && refused.contains(name(&path)), "{refused}");
}
