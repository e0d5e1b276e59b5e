//! Rewrites return the space of garbage in real files, and change nothing that a reader can see.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::blobs::{at, blob_files, key};
use super::crash::copy_data_directory;
use super::split::{CHILD, split};
use super::storage::set_keys;
use super::*;
use crate::data_engine::{Conditions, DbSnapshot, Demand, Plan, Planner, Table};
use crate::direct::tests::disk_dir;
use crate::encryption::StorageKeys;
use crate::storage::Storage;

pub(super) const BUSY: Demand = Demand::Busy { written_bytes: 0 };
pub(super) const ALL: Demand = Demand::All { written_bytes: 0 };

const MIB: u64 = 1 << 20;
const SMALL_BYTES: usize = 4000;
const LARGE_BYTES: usize = 40_000;

fn next_plan(engine: &DataEngine, planner: &mut Planner, demand: Demand, room: u64) -> Plan {
    engine.outdate_survey();
    let survey = std::iter::repeat_with(|| engine.survey(true).unwrap()).find(|survey| survey.is_complete).unwrap();
    let is_disk_full = room < u64::MAX;
    planner.plan(&survey, Conditions { demand, room, headroom: u64::MAX, is_disk_full, replicas: None, aborted: &[] })
}

/// Runs the next step, and returns false if there is none now.
pub(super) fn step(engine: &DataEngine, demand: Demand, room: u64) -> io::Result<bool> {
    match next_plan(engine, &mut Planner::default(), demand, room) {
        Plan::Run(step) => Ok(engine.rewrite(&step, None)?.is_some()),
        Plan::NoSpace(_) => Err(io::ErrorKind::StorageFull.into()),
        Plan::Wait | Plan::Done => Ok(false),
    }
}

fn within(mut room: u64) -> impl FnMut(u64) -> bool {
    move |bytes| room.checked_sub(bytes).map(|left| room = left).is_some()
}

/// A replica whose files change only through the test.
struct Site {
    machine: StateMachine,
    engine: DataEngine,
    index: u64,
    dir: tempfile::TempDir,
}

impl Site {
    fn new(retention: Duration) -> Self {
        Self::on(&Storage::default(), tempfile::tempdir().unwrap(), retention)
    }

    fn on(storage: &Storage, dir: tempfile::TempDir, retention: Duration) -> Self {
        let engine = DataEngine::open_on(storage, dir.path(), &DataOptions::default()).unwrap();
        engine.create(new_replica(SHARD, 1, retention)).unwrap();
        raise_level(&engine, kv_proto::levels::NEWEST);
        engine.pause_automatic_compactions(true);
        Self { machine: machine(&engine, SHARD), engine, index: 0, dir }
    }

    fn apply(&mut self, operations: Vec<Operation<'_>>) {
        self.index += 1;
        reply_to(&self.machine, &batch(self.index, at(self.index), &[Command { operations, ..put(b"", b"") }]));
    }

    /// Writes incompressible values, and flushes.
    fn put(&mut self, numbers: impl Iterator<Item = u64>, bytes: usize) {
        let mut value = vec![0; bytes];
        for number in numbers {
            SmallRng::seed_from_u64(self.index).fill(&mut value[..]);
            self.apply(vec![Operation::Put { key: &key(number), value: &value }]);
        }
        self.flush();
    }

    fn delete(&mut self, numbers: impl Iterator<Item = u64>) {
        let keys: Vec<_> = numbers.map(key).collect();
        keys.chunks(100).for_each(|keys| self.apply(keys.iter().map(|key| Operation::Delete { key }).collect()));
    }

    fn delete_range(&mut self, numbers: Range<u64>) {
        self.apply(vec![Operation::DeleteRange { start: &key(numbers.start), end: &key(numbers.end) }]);
    }

    fn flush(&self) {
        self.engine.flush_now().unwrap();
        self.await_compactions();
    }

    /// RocksDB still compacts the meta table, after a flush and after the end of a snapshot.
    fn await_compactions(&self) {
        self.engine.store().raw_db().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    }

    /// Writes eight files of 1 MB into the last level.
    fn load(&mut self, value_bytes: usize) -> u64 {
        let per_file = (1_000_000 / value_bytes) as u64;
        for file in 0..8 {
            self.put(file * per_file..(file + 1) * per_file, value_bytes);
            let store = self.engine.store();
            let mut options = rocksdb::CompactOptions::default();
            options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Skip);
            store.raw_db().compact_range_cf_opt(store.raw_table(Table::Latest), None::<&[u8]>, None::<&[u8]>, &options);
        }
        8 * per_file
    }

    fn file_sizes(&self) -> Vec<u64> {
        let paths = std::fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let is_data = |path: &std::path::PathBuf| path.extension().is_some_and(|end| end == "sst" || end == "blob");
        paths.filter(is_data).filter_map(|path| Some(path.metadata().ok()?.len())).collect()
    }

    fn bytes(&self) -> u64 {
        self.file_sizes().iter().sum()
    }

    /// Runs all steps that are due, on a disk with this much free space, and returns the bytes that they wrote.
    fn reclaim(&self, demand: Demand, free: u64) -> u64 {
        let (mut planner, mut written, before) = (Planner::default(), 0, self.bytes());
        for _ in 0..10_000 {
            let room = if free == u64::MAX { free } else { free + before - self.bytes() };
            match next_plan(&self.engine, &mut planner, demand, room) {
                Plan::Run(step) => written += self.engine.rewrite_while(&step, within(room)).unwrap().unwrap_or(0),
                Plan::Wait => std::thread::sleep(Duration::from_millis(5)),
                Plan::NoSpace(_) | Plan::Done => return written,
            }
        }
        panic!("the rewrites do not end");
    }

    fn checksum(&self) -> u64 {
        let (_, checksum) = self.engine.checksum(SHARD).unwrap();
        self.await_compactions();
        checksum
    }
}

#[tokio::test]
async fn overwritten_and_deleted_values_are_found_below_the_newer_rows_and_freed() {
    for value_bytes in [SMALL_BYTES, LARGE_BYTES] {
        let mut site = Site::new(Duration::ZERO);
        let count = site.load(value_bytes);
        assert!(site.engine.usage().unwrap().bytes.garbage < MIB / 8);
        site.delete((0..count).filter(|number| number % 4 < 2));
        site.put((2..count).step_by(4), value_bytes);
        let (usage, expected) = (site.engine.usage().unwrap(), site.checksum());
        assert!(usage.bytes.garbage.abs_diff(6_000_000) < MIB, "{usage:?}");
        assert!(usage.replicas[&SHARD].live.abs_diff(4_000_000) < MIB, "{usage:?}");
        site.reclaim(ALL, u64::MAX);
        assert!(site.bytes() < 4_400_000, "{} bytes for values of {value_bytes}", site.bytes());
        assert_eq!((site.checksum(), site.reclaim(ALL, u64::MAX)), (expected, 0));
    }
}

#[tokio::test]
async fn deleting_most_data_frees_it_with_less_space_than_one_file_takes() {
    for (value_bytes, is_range) in
        [(SMALL_BYTES, false), (SMALL_BYTES, true), (LARGE_BYTES, false), (LARGE_BYTES, true)]
    {
        let mut site = Site::new(Duration::ZERO);
        let count = site.load(value_bytes);
        if is_range {
            site.delete_range(count / 10..count * 9 / 10);
        } else {
            site.delete((0..count).filter(|number| number % 5 > 0));
        }
        site.flush();
        let expected = site.checksum();
        site.reclaim(ALL, 400_000);
        assert!(site.bytes() < 2_000_000, "{} bytes for values of {value_bytes}", site.bytes());
        assert_eq!(site.checksum(), expected);
    }
}

#[tokio::test]
async fn a_purge_keeps_the_rows_that_a_snapshot_or_a_restart_needs() {
    for is_snapshot in [false, true] {
        let mut site = Site::new(Duration::ZERO);
        let count = site.load(SMALL_BYTES);
        site.delete((0..count).filter(|number| number % 5 > 0));
        site.flush();
        let expected = site.checksum();
        let snapshot = is_snapshot.then(|| DbSnapshot::take(site.engine.store()));
        site.delete((0..count).step_by(5));
        site.engine.write_out(SHARD).unwrap();
        if is_snapshot {
            site.flush();
        }
        site.reclaim(ALL, 400_000);
        assert!(site.bytes() < 2_200_000, "{} bytes", site.bytes());
        if let Some(snapshot) = snapshot {
            let table = site.engine.store().raw_table(Table::Latest);
            let rows = snapshot.borrow_dependent().iterator_cf(table, rocksdb::IteratorMode::Start).count();
            assert_eq!(rows as u64, count / 5);
        } else {
            let crashed = tempfile::tempdir().unwrap();
            copy_data_directory(&site.engine, crashed.path());
            assert_eq!(open(crashed.path()).checksum(SHARD).unwrap().1, expected);
        }
    }
}

#[tokio::test]
async fn a_step_that_is_aborted_at_any_write_leaves_no_file_and_a_healthy_engine() {
    for (value_bytes, key) in [(SMALL_BYTES, None), (LARGE_BYTES, None), (LARGE_BYTES, Some(1))] {
        let keys = StorageKeys::default();
        set_keys(&keys, key.as_slice(), key);
        let mut site = Site::on(
            &Storage::Disk(keys),
            if key.is_some() { disk_dir() } else { tempfile::tempdir().unwrap() },
            Duration::ZERO,
        );
        let count = (1_200_000 / value_bytes) as u64;
        site.put(0..count, value_bytes);
        site.delete((0..count).step_by(2));
        site.flush();
        let (expected, mut aborts) = (site.checksum(), 0);
        while let Plan::Run(step) = next_plan(&site.engine, &mut Planner::default(), ALL, u64::MAX) {
            for writes in 0.. {
                let mut has_writes_left = within(writes);
                let Err(error) = site.engine.rewrite_while(&step, move |_| has_writes_left(1)) else { break };
                assert_eq!(error.kind(), io::ErrorKind::StorageFull, "after {writes} writes: {error}");
                assert_eq!(site.engine.usage().unwrap().unreferenced_files, 0);
                aborts += 1;
            }
        }
        assert!(aborts > 2 && site.bytes() < 700_000, "{aborts} aborts, {} bytes", site.bytes());
        assert_eq!(site.checksum(), expected);
        site.put(0..1, value_bytes);
    }
}

/// In some rounds, a reader outlasts the compaction's own search for obsolete files.
#[tokio::test]
async fn a_survey_deletes_the_replaced_files_that_a_reader_released_last() {
    let mut site = Site::new(Duration::ZERO);
    for round in 0..60 {
        site.put(0..2, SMALL_BYTES);
        let (engine, is_compacted) = (&site.engine, AtomicBool::new(false));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !is_compacted.load(Ordering::Relaxed) {
                        std::hint::black_box(engine.estimated_bytes(SHARD));
                    }
                });
            }
            let store = engine.store();
            store.raw_db().compact_range_cf(store.raw_table(Table::Latest), None::<&[u8]>, None::<&[u8]>);
            is_compacted.store(true, Ordering::Relaxed);
        });
        site.await_compactions();
        engine.survey(false).unwrap();
        assert_eq!(engine.usage().unwrap().unreferenced_files, 0, "round {round}");
    }
}

#[tokio::test]
async fn an_idle_half_of_a_split_keeps_only_its_own_old_versions() {
    let mut site = Site::new(Duration::from_secs(3600));
    apply(&mut site.machine, &[membership(1, &[1])]).await;
    site.index = 1;
    site.put(std::iter::repeat_n(9, 50), LARGE_BYTES);
    site.index += 1;
    apply(&mut site.machine, &[split(site.index, &key(5), 0)]).await;
    site.put(std::iter::repeat_n(1, 200), LARGE_BYTES);
    let idle = site.engine.checksum(CHILD).unwrap();
    site.reclaim(ALL, u64::MAX);
    assert!(site.engine.usage().unwrap().bytes.retained > 9_000_000);

    reply_to(&site.machine, &batch(site.index + 1, Timestamp::from_millis(9_000_000), &[put(&key(2), b"later")]));
    site.flush();
    site.reclaim(Demand::Idle, u64::MAX);
    assert!((1_900_000..2_400_000).contains(&site.bytes()), "{} bytes", site.bytes());
    assert_eq!(site.engine.checksum(CHILD).unwrap(), idle);
}

#[tokio::test]
async fn small_files_are_merged_without_rewriting_large_ones() {
    let mut site = Site::new(Duration::ZERO);
    site.engine.pause_automatic_compactions(false);
    site.put(0..150, LARGE_BYTES);
    let large = blob_files(site.dir.path());
    for number in 1000..1250 {
        site.put(number..number + 1, 10_000);
    }
    let expected = site.checksum();
    site.reclaim(BUSY, u64::MAX);
    assert!(site.file_sizes().len() < 200 && large.iter().all(|file| file.exists()), "{:?}", site.file_sizes());
    assert_eq!(site.checksum(), expected);
}

#[tokio::test]
async fn an_idle_node_recompresses_text_once_and_leaves_incompressible_values_alone() {
    let mut site = Site::new(Duration::ZERO);
    site.put(0..3000, SMALL_BYTES);
    assert_eq!(site.reclaim(Demand::Idle, u64::MAX), 0);

    let (mut site, mut dice) = (Site::new(Duration::ZERO), Dice(1));
    let digits: Vec<u8> = (0..100 * SMALL_BYTES).map(|_| b'0' + dice.roll(10) as u8).collect();
    for (number, value) in (0..6000).zip(digits.chunks(SMALL_BYTES).cycle()) {
        site.apply(vec![Operation::Put { key: &key(number), value }]);
    }
    site.flush();
    assert_eq!(site.reclaim(BUSY, u64::MAX), 0);
    let written = site.reclaim(Demand::Idle, u64::MAX);
    assert!(site.bytes() < 14_000_000 && written < 25_000_000, "{} bytes after writing {written}", site.bytes());
}

/// Ingests a file of 2 MB as an older build wrote it, and returns its path.
fn ingest_without_samples(site: &Site, first: u64) -> std::path::PathBuf {
    let (options, path) = (rocksdb::Options::default(), site.dir.path().join("external"));
    let mut writer = rocksdb::SstFileWriter::create(&options);
    writer.open(&path).unwrap();
    let (mut random, mut value) = (SmallRng::seed_from_u64(1), [0; SMALL_BYTES]);
    for number in first..first + 500 {
        random.fill(&mut value[..]);
        writer.put(key(number), value).unwrap();
    }
    writer.finish().unwrap();
    site.engine.store().ingest(&[(Table::Latest, path)]).unwrap();
    let paths = std::fs::read_dir(site.dir.path()).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|end| end == "sst")).max().unwrap()
}

#[tokio::test]
async fn an_unreadable_file_is_reported_and_holds_up_no_other_file() {
    let site = Site::new(Duration::ZERO);
    ingest_without_samples(&site, 0);
    let damaged = ingest_without_samples(&site, 500);
    let file = std::fs::OpenOptions::new().write(true).open(&damaged).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0; 100], 1_000_000).unwrap();
    let store = site.engine.store();
    let mut deletions = rocksdb::WriteBatch::default();
    (0..400).for_each(|number| deletions.delete_cf(store.raw_table(Table::Latest), key(number)));
    store.write(deletions).unwrap();
    site.flush();
    site.reclaim(ALL, u64::MAX);
    assert!(site.bytes() < 2_600_000, "{} bytes", site.bytes());
    let error = site.engine.survey(false).unwrap().read_error.unwrap();
    assert!(error.contains(damaged.to_str().unwrap()), "{error}");
}

#[tokio::test]
async fn the_garbage_of_a_file_without_samples_is_found() {
    let site = Site::new(Duration::ZERO);
    ingest_without_samples(&site, 0);
    let store = site.engine.store();
    let mut deletions = rocksdb::WriteBatch::default();
    (0..400).for_each(|number| deletions.delete_cf(store.raw_table(Table::Latest), key(number)));
    store.write(deletions).unwrap();
    site.flush();
    assert!(site.engine.usage().unwrap().bytes.garbage.abs_diff(1_600_000) < 200_000);
    site.reclaim(ALL, u64::MAX);
    assert!(site.bytes() < 500_000, "{} bytes", site.bytes());
}

#[tokio::test]
async fn a_half_written_blob_file_is_deleted_at_startup() {
    let mut site = Site::new(Duration::ZERO);
    site.put(0..10, LARGE_BYTES);
    let crashed = tempfile::tempdir().unwrap();
    copy_data_directory(&site.engine, crashed.path());
    let whole = blob_files(crashed.path());
    std::fs::write(crashed.path().join("000999.blob"), &std::fs::read(&whole[0]).unwrap()[..100_000]).unwrap();
    assert_eq!(open(crashed.path()).checksum(SHARD).unwrap().1, site.checksum());
    assert_eq!(blob_files(crashed.path()), whole);
}
