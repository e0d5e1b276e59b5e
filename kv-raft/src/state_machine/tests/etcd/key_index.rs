//! The key index of an etcd keyspace: counts and pages equal a scan, and read only the values that they return.

use kv_memory::Class;
use rocksdb::perf::{PerfContext, PerfMetric};

use super::*;
use crate::data_engine::{EtcdShard, Revisions, ScanSpec};

/// The last level at which a restart or a snapshot loses the index.
const EARLIER_LEVEL: u32 = kv_proto::levels::ETCD_KEY_INDEX - 1;

impl Shard {
    /// Opens the directory again. After a crash, it applies the entries that were lost with the write buffer.
    pub(super) async fn restart(self, is_crash: bool) -> Self {
        let Self { engine, machine, entries, now_ms, commits, directory } = self;
        if is_crash {
            // A background drain keeps the engine open.
            while engine.hold_write_out().is_none() {
                std::thread::yield_now();
            }
        } else {
            engine.close().await;
        }
        let level = engine.level();
        drop((machine, engine));
        let engine = open(directory.path());
        engine.set_level(level);
        let mut machine = super::super::machine(&engine, SHARD);
        let applied = engine.view(SHARD).unwrap().applied().map_or(0, |applied| applied.index);
        apply(&mut machine, &entries[applied as usize..]).await;
        Self { engine, machine, entries, now_ms, commits, directory }
    }

    pub(super) fn lacks_index(&self) -> bool {
        self.engine.view(SHARD).unwrap().lacks_key_index()
    }

    pub(super) fn extend_index(&self) {
        self.engine.view(SHARD).unwrap().extend_key_index().unwrap();
    }

    pub(super) fn revisions(&self) -> Revisions {
        self.engine.view(SHARD).unwrap().progress().revisions.unwrap()
    }

    /// Returns the visible keys at a revision, by a native scan, which does not use the index.
    fn scan(&self, revision: i64) -> Vec<KeyValue> {
        let view = self.engine.view(SHARD).unwrap();
        let spec = ScanSpec {
            range: KeyRange::all(),
            limit_entries: usize::MAX,
            limit_bytes: usize::MAX,
            keys_only: false,
            at: self.commits.range(revision + 1..).next().map(|(_, next)| Timestamp(next.0 - 1)),
            reverse: false,
        };
        let shard = EtcdShard::of(view.progress()).unwrap();
        let visible = view.scan(&spec).unwrap().entries.into_iter().filter(|entry| shard.is_visible(&entry.key));
        visible.map(|entry| shard.key_value(entry.key, entry.versioned)).collect()
    }

    /// Compares the count of all keys, and the pages of a random range, with a scan at every readable revision.
    pub(super) fn compare_with_scans(&self, dice: &mut Dice, context: &str) {
        let revisions = self.revisions();
        for revision in revisions.released.max(1)..=revisions.current {
            let context = format!("{context}, revision {revision}");
            let mut scanned = self.scan(revision);
            let all = PageRequest { revision, is_continuation: true, ..all_keys() };
            assert_eq!(self.pages(all.clone()), Ok((Vec::new(), scanned.len() as i64)), "{context}");

            let start = dice.roll(KEY_NUMBERS);
            let end = start + 1 + dice.roll(KEY_NUMBERS);
            scanned.retain(|kv| (key(start)..key(end)).contains(&kv.key));
            let count = scanned.len() as i64;
            let limit = [0, 3, KEY_NUMBERS][dice.roll(3) as usize];
            scanned.truncate(limit as usize);
            let keys_only = dice.roll(2) == 0;
            scanned.iter_mut().filter(|_| keys_only).for_each(|kv| kv.value = Bytes::new());
            let request = PageRequest { key: key(start), range_end: key(end), limit, keys_only, ..all };
            assert_eq!(self.pages(request), Ok((scanned, count)), "{context}, keys {start}..{end}");
        }
    }

    /// Returns the number of index rows with a tag.
    fn index_rows(&self, tag: u8) -> usize {
        let (start, _) = RowKind::KeyIndex.bounds(self.engine.view(SHARD).unwrap().progress()).remove(0);
        let bound = |tag| [&start[..], &[tag]].concat();
        let mut rows = self.engine.store().scan(Table::History, &bound(tag), &bound(tag + 1));
        std::iter::from_fn(|| rows.row().unwrap().is_some().then(|| rows.advance())).count()
    }

    /// Gives up the history before a timestamp, and collects its rows.
    pub(super) fn release(&mut self, until: Timestamp) {
        if let Some(EtcdOperation::Release { revision, commit }) =
            self.engine.view(SHARD).unwrap().revision_to_release(until).unwrap()
        {
            self.apply(EtcdOperation::Trim { revision, commit }.command());
            self.engine.compact(SHARD).unwrap();
        }
    }
}

pub(super) const KEY_NUMBERS: u64 = 300;

/// Keys ascend with their numbers. Some have zero bytes, and some are prefixes of others.
pub(super) fn key(number: u64) -> Bytes {
    [format!("{:05}", number / 3).as_bytes(), &[0, 0][..(number % 3) as usize]].concat().into()
}

pub(super) fn write_randomly(shard: &mut Shard, dice: &mut Dice) {
    let first = dice.roll(KEY_NUMBERS);
    let many = first..first + 1 + dice.roll(80);
    let lease = dice.roll(3) as i64;
    match dice.roll(16) {
        0 | 1 => _ = shard.write(grant(lease + 1)),
        2 => _ = shard.write(Kind::Revoke(lease)),
        3 => _ = shard.write(txn([delete_keys(key(many.start), key(many.end))])),
        4 => shard.native(vec![Operation::DeleteRange { start: &key(many.start), end: &key(many.end) }]),
        5..8 => _ = shard.write(txn(many.map(|number| put_key(key(number), lease)))),
        8 => _ = shard.write(txn([delete_keys(key(first), ""), put_key(key(many.end), 0)])),
        9 | 10 => {
            let keys = [key(first), key(first + 1)];
            let operation = |_| {
                let key = &keys[dice.roll(2) as usize][..];
                match dice.roll(3) {
                    0 => Operation::Put { key, value: b"native" },
                    1 => Operation::Delete { key },
                    _ => Operation::Expire { key, expiry: Some(Expiry::Lease(9000)) },
                }
            };
            shard.native((0..5).map(operation).collect());
        }
        // A few keys get more versions than a cursor steps through.
        11..14 => shard.native(vec![Operation::Put { key: &key(first % 2 * 150), value: &key(first) }]),
        14 => _ = shard.write_large(txn([delete_keys(key(many.start), key(many.end))])),
        _ => _ = shard.write(txn([put_key(key(first), 0)])),
    }
}

#[tokio::test]
async fn counts_equal_a_scan_at_every_readable_revision_through_compactions_snapshots_and_restarts() {
    for seed in 0..6 {
        let dice = &mut Dice(seed);
        let mut shard = Shard::at_level(if seed % 2 == 0 { kv_proto::levels::NEWEST } else { EARLIER_LEVEL });
        shard.count();
        let mut indexed_comparisons = 0;
        for step in 1..=300 {
            write_randomly(&mut shard, dice);
            match dice.roll(100) {
                0..2 => shard = shard.restart(false).await,
                2..4 => shard = shard.restart(true).await,
                4..6 => shard = shard.copy_by_snapshot().await,
                6..9 => shard.release(Timestamp::from_millis(shard.now_ms - dice.roll(60))),
                9..12 => _ = shard.write(Kind::Compact(shard.revisions().current - dice.roll(20) as i64)),
                12 if seed >= 4 => _ = shard.apply(EtcdOperation::Recovered.command()),
                13..35 => shard.engine.write_out(SHARD).unwrap(),
                35..80 => (0..3).for_each(|_| shard.extend_index()),
                _ => {}
            }
            assert!(seed % 2 == 1 || !shard.lacks_index(), "seed {seed}, step {step}");
            if step % 25 == 0 {
                shard.compare_with_scans(dice, &format!("seed {seed}, step {step}"));
                indexed_comparisons += usize::from(!shard.lacks_index());
            }
        }
        assert!(indexed_comparisons >= 3, "seed {seed}");
    }
}

#[tokio::test]
async fn an_index_is_built_amid_writes_and_resumes_after_restarts() {
    let dice = &mut Dice(1);
    let mut earlier = Shard::at_level(EARLIER_LEVEL);
    (0..60).for_each(|_| write_randomly(&mut earlier, dice));
    let mut shard = earlier.restart(false).await;
    assert!(shard.lacks_index(), "an older build may have changed the keys");
    assert_eq!(shard.index_rows(b'K'), 0);
    raise_level(&shard.engine, kv_proto::levels::NEWEST);
    let mut slices = 0;
    while shard.lacks_index() {
        slices += 1;
        assert!(slices < 1000, "the build starts again");
        shard.extend_index();
        write_randomly(&mut shard, dice);
        match slices % 10 {
            0 => shard = shard.copy_by_snapshot().await,
            5 => shard = shard.restart(true).await,
            _ => {}
        }
    }
    assert!(slices > 20);
    (0..20).for_each(|_| write_randomly(&mut shard, dice));
    shard.compare_with_scans(dice, "after the build");
}

#[tokio::test]
async fn counts_are_exact_while_another_thread_writes() {
    let mut shard = Shard::new();
    let engine = shard.engine.clone();
    let writer = std::thread::spawn(move || {
        let dice = &mut Dice(2);
        for _ in 0..400 {
            write_randomly(&mut shard, dice);
            shard.engine.write_out(SHARD).unwrap();
        }
        shard
    });
    let read = |request| engine.view(SHARD).unwrap().etcd_read(&Kind::Page(request).into(), Timestamp(0)).unwrap();
    let mut seen = BTreeMap::new();
    while !writer.is_finished() {
        let reply = read(all_keys());
        let count = reply.page.unwrap().count;
        assert_eq!(*seen.entry(reply.revision).or_insert(count), count);
        assert_eq!(read(PageRequest { revision: reply.revision, ..all_keys() }).page.unwrap().count, count);
    }
    let shard = writer.join().unwrap();
    for (revision, count) in seen {
        assert_eq!(shard.scan(revision).len() as i64, count, "revision {revision}");
    }
}

#[tokio::test]
async fn the_first_list_after_a_restart_or_a_snapshot_reads_no_other_values() {
    const OBJECTS: u64 = 1200;
    let dice = &mut Dice(3);
    let value: Vec<u8> = (0..4096).map(|_| dice.roll(256) as u8).collect();
    let mut shard = Shard::new();
    let mut revisions = Vec::new();
    for _ in 0..2 {
        for first in (0..OBJECTS).step_by(100) {
            let put = |number| PutRequest { key: key(number), value: value.clone().into(), ..Default::default() };
            shard.write(txn((first..first + 100).map(put).map(Request::RequestPut)));
        }
        revisions.push(shard.revisions().current);
    }
    shard.write(txn([delete_keys(key(0), key(400))]));
    let deleted = shard.revisions().current;
    shard.write(txn([put_key(key(OBJECTS), 0)]));
    let mut restarted = shard.restart(false).await;
    let blocks = || {
        let context = PerfContext::default();
        context.metric(PerfMetric::BlockCacheHitCount) + context.metric(PerfMetric::BlockReadCount)
    };
    for shard in [restarted.copy_by_snapshot().await, restarted] {
        for (revision, count) in
            [(0, OBJECTS - 399), (deleted, OBJECTS - 400), (revisions[0], OBJECTS), (revisions[1], OBJECTS)]
        {
            for (limit, keys_only) in [(10, false), (0, true), (OBJECTS, true)] {
                let before = blocks();
                let (kvs, counted) = shard.pages(PageRequest { revision, limit, keys_only, ..all_keys() }).unwrap();
                assert_eq!((kvs.len() as u64, counted as u64), (limit.min(count), count));
                // The current values fill 600 blocks, and so do the old ones.
                let read = blocks() - before;
                assert!((1..150).contains(&read), "{read} blocks for {limit} keys at revision {revision}");
            }
        }
    }
}

#[tokio::test]
async fn one_call_counts_any_number_of_keys_at_any_number_of_revisions() {
    let mut shard = Shard::new();
    shard.write(txn((0..20_000).map(|number| put_key(key(number), 0))));
    for deleted in 0..32 {
        shard.write(txn([delete_keys(key(deleted * 600), key(deleted * 600 + 10))]));
    }
    for deletions in 0..=32 {
        let page =
            shard.read(Kind::Page(PageRequest { revision: 2 + deletions, limit: 3, ..all_keys() })).page.unwrap();
        assert_eq!((page.count, page.next_key), (20_000 - 10 * deletions, Bytes::new()));
    }
}

#[tokio::test]
async fn ingested_files_and_large_chunks_are_indexed() {
    let mut shard = Shard::new();
    let value = vec![7; 4000];
    for first in (0..KEY_NUMBERS).step_by(30) {
        let keys: Vec<_> = (first..first + 30).map(key).collect();
        let puts = keys.iter().map(|key| Operation::Put { key, value: &value });
        shard.native([Operation::Ingest].into_iter().chain(puts).collect());
        shard.engine.replica_state(SHARD).unwrap().make_room(shard.engine.store()).unwrap();
    }
    shard.compare_with_scans(&mut Dice(4), "after a bulk load");
    assert!(shard.engine.ingestion_stats().files > 0);

    let value = vec![7; 1 << 20];
    let keys: Vec<_> = (290..308).map(key).collect();
    keys.iter().for_each(|key| shard.native(vec![Operation::Put { key, value: &value }]));
    let rewrites = keys.iter().map(|key| Operation::Expire { key, expiry: Some(Expiry::Lease(9000)) });
    shard.native(rewrites.chain([Operation::Delete { key: &key(5) }]).collect());
    assert_eq!(shard.range(0, 0), Ok((Vec::new(), 307)));
    shard.restart(true).await.compare_with_scans(&mut Dice(5), "after a large chunk");
}

#[tokio::test]
async fn the_memory_account_follows_the_segments_until_the_replica_is_closed_or_destroyed() {
    let charged = |engine: &DataEngine| engine.store().memory().used(Class::Indexes);
    let mut shard = Shard::new();
    let empty = charged(&shard.engine);
    assert!((1..1024).contains(&empty), "{empty}");
    shard.count();
    shard.write(txn((0..KEY_NUMBERS).map(|number| put_key(key(number), 0))));
    shard.engine.write_out(SHARD).unwrap();
    let full = charged(&shard.engine);
    assert!(full > 20 * empty, "{full}");

    let closed_account = shard.engine.store().memory().clone();
    let mut shard = shard.restart(false).await;
    assert_eq!([closed_account.used(Class::Indexes), charged(&shard.engine)], [0, full]);

    shard.write(txn([delete_keys(key(1), UNBOUNDED)]));
    shard.engine.write_out(SHARD).unwrap();
    shard.release(Timestamp::MAX);
    assert_eq!(charged(&shard.engine), empty);

    let _reader = shard.engine.view(SHARD).unwrap();
    shard.engine.destroy(SHARD).unwrap();
    assert_eq!(charged(&shard.engine), 0);
}

#[tokio::test]
async fn the_index_shrinks_with_the_history_and_ends_with_its_replica() {
    let mut shard = Shard::new();
    shard.count();
    shard.write(txn((0..KEY_NUMBERS).map(|number| put_key(key(number), 0))));
    shard.write(txn([delete_keys(key(1), UNBOUNDED)]));
    shard.engine.write_out(SHARD).unwrap();
    assert!(shard.index_rows(b's') > 50);
    shard.release(Timestamp::MAX);
    assert_eq!(b"KSLsl".map(|tag| shard.index_rows(tag)), [1, 0, 0, 1, 1]);

    let Shard { engine, machine, directory: _directory, .. } = shard;
    drop(machine);
    engine.destroy(SHARD).unwrap();
    assert_eq!(engine.store().scan(Table::History, &[0], &[0xff]).row().unwrap(), None);
}
