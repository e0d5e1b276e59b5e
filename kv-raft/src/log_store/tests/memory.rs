//! The log with its segments in memory.

use super::*;

#[tokio::test]
async fn a_log_in_memory_stays_small_under_overwrites_loses_nothing_and_creates_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LogEngine::open_sized(&Storage::Memory, &dir.path().join("log"), options(), SMALL).unwrap();
    let first_segment = std::sync::Arc::downgrade(&engine.shared().files.reader(1).unwrap().unwrap().segment);
    let mut idle = store(&engine, 1);
    let mut busy = store(&engine, 2);
    append(&mut idle, entries(1, 0..10)).await;
    for index in 0..600 {
        let written = vec![entry(1, index, if index % 3 == 0 { 9_000 } else { 20 })];
        append(&mut busy, written.clone()).await;
        assert_eq!(read(&busy).await, written);
        busy.purge(log_id(1, index)).await.unwrap();
        let bytes = engine.bytes_by_key().unwrap()[&None];
        assert!(bytes <= 5 * SMALL.segment, "{bytes} bytes after {index} writes");
    }
    assert_eq!(read(&idle).await, entries(1, 0..10));
    assert_eq!(first_segment.strong_count(), 0);
    assert!(!engine.reencrypt_step().unwrap());
    engine.close().await;
    assert!(files(dir.path()).is_empty());
}

#[tokio::test]
async fn a_purge_frees_the_segments_that_an_idle_shard_pins_without_a_later_write() {
    let engine = LogEngine::open_sized(&Storage::Memory, Path::new("log"), options(), SMALL).unwrap();
    let mut idle = store(&engine, 1);
    let mut busy = store(&engine, 2);
    for index in 0..100 {
        append(&mut idle, entries(1, index..index + 1)).await;
        append(&mut busy, vec![entry(1, index, 20_000)]).await;
    }
    busy.purge(log_id(1, 99)).await.unwrap();
    let freed = async {
        while engine.bytes_by_key().unwrap()[&None] > 5 * SMALL.segment {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(kv_tier::HANG_TIMEOUT, freed).await.unwrap();
    assert_eq!(read(&idle).await, entries(1, 0..100));
}

/// A memory node counts this size against its space, although padding takes no memory.
#[tokio::test]
async fn tiny_writes_that_are_not_purged_do_not_count_as_a_block_each() {
    let sizes = Sizes { segment: 256 << 10, ..SMALL };
    let engine = LogEngine::open_sized(&Storage::Memory, Path::new("log"), options(), sizes).unwrap();
    for index in 0..500 {
        for shard in 1..5 {
            append(&mut store(&engine, shard), entries(1, index..index + 1)).await;
        }
        let bytes = engine.bytes_by_key().unwrap()[&None];
        assert!(bytes <= 6 * sizes.segment, "{bytes} bytes after {index} writes to each shard");
    }
    for shard in 1..5 {
        assert_eq!(read(&store(&engine, shard)).await, entries(1, 0..500));
    }
}
