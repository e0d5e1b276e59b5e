//! A large deletion leaves the same keys, history, events, leases and sizes as an ordinary one.

use rocksdb::perf::{PerfContext, PerfMetric};

use super::key_index::{KEY_NUMBERS, key, write_randomly};
use super::*;
use crate::data_engine::keys;

impl Shard {
    /// Returns the keys of the expiry index and of the leases' attachments.
    fn lease_rows(&self) -> Vec<Vec<u8>> {
        self.engine.write_out(SHARD).unwrap();
        let mut rows = self.engine.store().scan(Table::Meta, &[keys::META_ATTACHMENT], &[keys::META_EXPIRY + 1]);
        let mut found = Vec::new();
        while let Some((key, _)) = rows.row().unwrap() {
            found.push(key.to_vec());
            rows.advance();
        }
        found
    }

    fn sorted_events(&self) -> Vec<Event> {
        let mut events = self.events(1, false).unwrap();
        events.sort_by_key(|event| event.kv.as_ref().map(|kv| (kv.mod_revision, kv.key.clone())));
        events
    }

    fn fill(&mut self, numbers: std::ops::Range<u64>, value_bytes: usize) {
        let value = Bytes::from(vec![7; value_bytes]);
        let put = |number| PutRequest { key: key(number), value: value.clone(), ..Default::default() };
        self.write(txn(numbers.map(put).map(Request::RequestPut)));
    }
}

/// Returns deletions of ranges that may overlap and may span the leases, between single deletions and a put.
fn random_deletion(dice: &mut Dice) -> Kind {
    let mut operations = Vec::new();
    for _ in 0..=dice.roll(4) {
        let first = dice.roll(KEY_NUMBERS);
        operations.push(match dice.roll(8) {
            0 => delete_keys(UNBOUNDED, key(first)),
            1 | 2 => delete_keys(key(first), ""),
            _ => delete_keys(key(first), key(first + dice.roll(120))),
        });
    }
    operations.push(if dice.roll(4) == 0 { delete_keys(UNBOUNDED, UNBOUNDED) } else { put_key("put", 0) });
    txn(operations)
}

#[tokio::test]
async fn a_large_deletion_has_the_effect_of_an_ordinary_one() {
    for seed in 0..3 {
        let mut shards = [Shard::new(), Shard::new()];
        let mut dice = [Dice(seed), Dice(seed)];
        shards.iter_mut().for_each(Shard::count);
        let mut deleted = 0;
        for step in 0..12 {
            let context = format!("seed {seed}, step {step}");
            let [_, deletion] = [0, 1].map(|index| {
                (0..15).for_each(|_| write_randomly(&mut shards[index], &mut dice[index]));
                random_deletion(&mut dice[index])
            });
            let [ordinary, large] = &mut shards;
            let reply = ordinary.write(deletion.clone());
            assert_eq!(large.write_large(deletion), reply, "{context}");
            deleted += reply.results.iter().map(|result| result.changed).sum::<i64>();
            assert_eq!(large.range(0, KEY_NUMBERS * 2), ordinary.range(0, KEY_NUMBERS * 2), "{context}");
            assert_eq!(large.lease_rows(), ordinary.lease_rows(), "{context}");
            assert_eq!(large.size(), ordinary.size(), "{context}");
        }
        let [ordinary, large] = &mut shards;
        assert!(deleted > 200, "seed {seed}");
        assert_eq!(large.sorted_events(), ordinary.sorted_events(), "seed {seed}");
        for revision in 1..=large.revisions().current {
            assert_eq!(large.range(revision, 20), ordinary.range(revision, 20), "seed {seed}, revision {revision}");
            let sizes = [&mut *large, &mut *ordinary].map(|shard| {
                shard.write(Kind::Compact(revision));
                shard.size()
            });
            assert_eq!(sizes[0], sizes[1], "seed {seed}, revision {revision}");
        }
    }
}

#[tokio::test]
async fn replicas_agree_on_large_deletions_for_all_chunk_sizes_and_after_a_snapshot_or_a_crash() {
    let dice = &mut Dice(7);
    let mut leader = Shard::new();
    leader.count();
    for _ in 0..6 {
        (0..10).for_each(|_| write_randomly(&mut leader, dice));
        leader.write_large(random_deletion(dice));
    }
    let (checksum, events) = (leader.engine.checksum(SHARD).unwrap(), leader.events(1, false).unwrap());
    for chunk_entries in [7, 400] {
        let mut follower = Shard::new();
        for chunk in leader.entries.chunks(chunk_entries) {
            apply(&mut follower.machine, chunk).await;
        }
        assert_eq!(follower.engine.checksum(SHARD).unwrap(), checksum);
    }
    for shard in [leader.copy_by_snapshot().await, leader.restart(true).await] {
        assert_eq!(shard.engine.checksum(SHARD).unwrap(), checksum);
        assert_eq!(shard.events(1, false).unwrap(), events);
        shard.compare_with_scans(dice, "after large deletions");
    }
}

#[tokio::test]
async fn pages_of_events_end_anywhere_in_a_large_deletion_and_no_timestamp_shows_a_part_of_it() {
    let mut shard = Shard::new();
    // The values are blobs, and three of them fill a page.
    (0..30).for_each(|number| shard.fill(number..number + 1, 400 << 10));
    let view = shard.engine.view(SHARD).unwrap();
    let before = view.last_commit();
    let reply = shard.write_large(txn([delete_keys(key(1), UNBOUNDED)]));
    assert_eq!(reply.results[0].changed, 29);
    shard.fill(5..6, 1);

    let events = shard.events(reply.revision, false).unwrap();
    let deleted = events.iter().filter_map(|event| event.prev_kv.as_ref()).map(|kv| (kv.key.clone(), kv.value.len()));
    assert_eq!(deleted.collect::<Vec<_>>(), (1..30).map(|number| (key(number), 400 << 10)).collect::<Vec<_>>());
    assert_eq!(events.len(), 30);
    assert_eq!(shard.engine.store().header(&keys::latest(view.areas().of(&key(9)), &key(9))).unwrap(), None);

    let view = shard.engine.view(SHARD).unwrap();
    let (mut position, mut pages) = (before, Vec::new());
    while position < view.last_commit() {
        let page = view.changes_after(position, &KeyRange::all(), 1).unwrap();
        position = page.reached;
        pages.push(page.changes);
    }
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [1, 8, 8, 8, 4, 1]);
    let commit = pages[0][0].commit;
    assert!(pages[..5].iter().flatten().all(|change| change.version.is_none() && change.commit == commit));
    let exists_at = |at| view.get_at(&key(29), at).unwrap().is_some();
    assert_eq!([exists_at(Timestamp(commit.0 - 1)), exists_at(commit)], [true, false]);
}

#[tokio::test]
async fn a_deleted_range_is_replayed_without_a_seek_for_each_key() {
    let mut shard = Shard::new();
    shard.fill(0..400, 10);
    let before = shard.engine.view(SHARD).unwrap().last_commit();
    // The put between the ranges is overwritten below, so that it is in the history like the deleted keys.
    let ranges = [delete_keys(key(0), key(200)), put_key(key(200), 0), delete_keys(key(201), key(400))];
    let revision = shard.write(txn(ranges)).revision;
    // RocksDB counts seeks only if it merges several sources.
    shard.engine.write_out(SHARD).unwrap();
    shard.engine.flush().await.unwrap();
    let later = [5, 7, 7, 200, 200];
    later.into_iter().for_each(|number| shard.fill(number..number + 1, 1));

    let seeks = || PerfContext::default().metric(PerfMetric::SeekChildSeekCount);
    let (view, earlier_seeks) = (shard.engine.view(SHARD).unwrap(), seeks());
    let changes = view.changes_after(before, &KeyRange::all(), usize::MAX).unwrap().changes;
    let replaced = view.replaced(&changes[..400], usize::MAX).unwrap();
    let events = shard.events(revision, false).unwrap();
    let replay_seeks = seeks() - earlier_seeks;
    assert!(replay_seeks < 400, "{replay_seeks} seeks");
    assert_eq!([changes.len(), events.len()], [400 + later.len(); 2]);
    for (number, replaced) in replaced.into_iter().enumerate() {
        let (change, event, is_put) = (&changes[number], &events[number], number == 200);
        assert_eq!((change.version.is_some(), change.commit), (is_put, shard.commits[&revision]), "key {number}");
        assert_eq!(event.kv.as_ref().unwrap().version > 0, is_put, "key {number}");
        assert_eq!([replaced.unwrap().value.len(), event.prev_kv.as_ref().unwrap().value.len()], [10; 2]);
    }
}

#[tokio::test]
async fn releasing_the_revision_of_a_large_deletion_frees_all_its_values_and_keeps_its_events() {
    let mut shard = Shard::new();
    shard.count();
    shard.fill(0..100, 1000);
    let cached = shard.engine.view(SHARD).unwrap();
    shard.engine.write_out(SHARD).unwrap();
    assert!(cached.get(&key(50)).unwrap().is_some());
    let revision = shard.write_large(txn([delete_keys(UNBOUNDED, UNBOUNDED)])).revision;
    assert_eq!(shard.engine.view(SHARD).unwrap().get(&key(50)).unwrap(), None);
    shard.release(Timestamp::MAX);
    assert_eq!(shard.size(), StoreSize::default());
    assert_eq!(shard.engine.store().scan(Table::History, &[0], &RowKind::KeyIndex.start(0)).row().unwrap(), None);
    assert_eq!(shard.events(revision, false).unwrap().len(), 100);
    assert_eq!(std::fs::read_dir(shard.engine.store().scratch()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_large_deletion_counts_its_keys_while_the_index_is_being_built() {
    for slices in [0, 3, 8] {
        let mut earlier = Shard::at_level(kv_proto::levels::ETCD_KEY_INDEX - 1);
        earlier.fill(0..KEY_NUMBERS, 10);
        let mut shard = earlier.restart(false).await;
        raise_level(&shard.engine, kv_proto::levels::NEWEST);
        (0..slices).for_each(|_| shard.extend_index());
        assert_eq!(shard.write_large(txn([delete_keys(key(20), key(200))])).results[0].changed, 180);
        while shard.lacks_index() {
            shard.extend_index();
        }
        shard.fill(30..40, 10);
        shard.compare_with_scans(&mut Dice(slices), "after the build");
    }
}

#[tokio::test]
async fn a_change_never_gets_the_end_of_an_earlier_version_whose_successor_was_collected() {
    let mut shard = Shard::new();
    shard.count();
    (0..2).for_each(|_| shard.fill(0..20, 10));
    let revision = shard.write_large(txn([delete_keys(UNBOUNDED, UNBOUNDED)])).revision;
    let commit = shard.commits[&revision];
    shard.apply(EtcdOperation::Trim { revision, commit }.command());
    // RocksDB compacts its files in any order.
    let view = shard.engine.view(SHARD).unwrap();
    let mut batch = crate::data_engine::Batch::default();
    shard.engine.store().delete(&mut batch, Table::History, keys::history(view.areas().of(&key(19)), &key(19), commit));
    shard.engine.store().write(batch).unwrap();
    let changes = view.changes_after(commit, &KeyRange::all(), usize::MAX).unwrap().changes;
    assert_eq!(changes.len(), 19);
    assert!(changes.iter().all(|change| change.commit > commit), "a reader at that position would skip them");
}

#[tokio::test]
async fn the_estimate_of_a_deletion_includes_keys_that_compress_well() {
    let mut shard = Shard::new();
    shard.count();
    shard.write(txn((0..2000).map(|number| put_key(format!("{number:0>500}"), 0))));
    shard.engine.flush().await.unwrap();
    let Kind::Txn(all) = txn([delete_keys(UNBOUNDED, UNBOUNDED), delete_keys("0", "1")]) else { unreachable!() };
    assert!((1_000_000..1_500_000).contains(&shard.engine.deletion_disk_bytes(SHARD, &all)));
}

#[test]
fn a_refused_large_deletion_deletes_nothing() {
    let mut shard = Shard::new();
    shard.fill(0..10, 1);
    let before = shard.range(0, KEY_NUMBERS);
    let progress = shard.engine.view(SHARD).unwrap().progress().clone();
    let locked = crate::data_engine::EtcdShard::of(&progress).unwrap().encode(&key(0));
    let participants = crate::transaction::encode_participants(&[SHARD, ShardId(9)]);
    let began = Timestamp::from_millis(shard.now_ms);
    let step = crate::transaction::Step::Prepare { participants: &participants, began, latest: Timestamp(u64::MAX) };
    shard.apply(EncodedCommand::new(&Command {
        session: Some(SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) }),
        conditions: Vec::new(),
        operations: vec![Operation::Step(step), Operation::Put { key: &locked, value: b"v" }],
    }));

    let encoded = &prost::Message::encode_to_vec(&Call::from(txn([delete_keys(UNBOUNDED, UNBOUNDED)])));
    let deletion = EtcdOperation::LargeDeletion { encoded, generation: 0, disk_bytes: 0 }.command();
    assert_eq!(shard.apply(deletion), Reply::Locked);
    assert_eq!(shard.range(0, KEY_NUMBERS), before);
}
