//! A split loses and moves no data, and the two shards do not affect each other.

use bytes::Bytes;
use openraft::storage::RaftStateMachine as _;

use super::super::SnapshotData;
use super::crash::copy_data_directory;
use super::snapshots::{current, receive, rows_under};
use super::*;
use crate::admin_command::{AdminCommand, Split};
use crate::command::{Expiry, Reply};
use crate::data_engine::{DataError, PointRead, ScanSpec, Table, multi_get};
use crate::types::BIRTH;

pub(super) const CHILD: ShardId = ShardId(8);
pub(super) const KEY: &[u8] = b"k5";

pub(super) fn order(index: u64, order: &AdminCommand) -> Entry {
    let batch = CommandBatch::admin(Timestamp::from_millis(2_000_000), order);
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(batch) }
}

pub(super) fn split(index: u64, key: &[u8], range_epoch: u64) -> Entry {
    order(index, &AdminCommand::Split(Split { key: key.to_vec(), child: CHILD.0, range_epoch, leader: 1 }))
}

pub(super) fn keys_of(engine: &DataEngine, shard: ShardId) -> Vec<(Bytes, Bytes)> {
    let (range, reverse) = (KeyRange::all(), false);
    let spec = ScanSpec { range, limit_entries: 10_000, limit_bytes: 1 << 30, keys_only: false, at: None, reverse };
    let page = engine.view(shard).unwrap().scan(&spec).unwrap();
    page.entries.into_iter().map(|entry| (entry.key, entry.versioned.value)).collect()
}

/// Entries of which one has three voters, and the one after them that cuts the shard.
pub(super) fn cut(seed: u64, count: u64) -> Vec<Entry> {
    let mut entries = vec![membership(1, &[1, 2, 3])];
    entries.extend(recorded(seed, count).into_iter().skip(1));
    entries.push(split(count + 1, KEY, 0));
    entries
}

#[tokio::test]
async fn the_halves_of_a_split_keep_all_keys_and_sessions() {
    for retention in [Duration::ZERO, HOUR] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut whole) = replica(dir.path(), retention);
        let entries = cut(41, 100);
        apply(&mut whole, &entries[..100]).await;
        let tag = SessionTag { client: ClientId(9), sequence: Sequence(1), lowest_unfinished: Sequence(1) };
        let tagged = |key| Command { session: Some(tag), ..put(key, b"once") };
        let stamp = Timestamp::from_millis(2_000_000);
        let first = reply_to(&whole, &batch(101, stamp, &[tagged(b"k7")]));
        let before = keys_of(&engine, SHARD);
        let mut ranges = engine.watch_ranges();
        apply(&mut whole, &[split(102, KEY, 0)]).await;
        assert!(ranges.has_changed().unwrap(), "somebody starts the new half");
        ranges.mark_unchanged();

        let (left, right) = (keys_of(&engine, SHARD), keys_of(&engine, CHILD));
        assert!(left.iter().all(|(key, _)| &key[..] < KEY) && right.iter().all(|(key, _)| &key[..] >= KEY));
        assert!(!left.is_empty() && !right.is_empty());
        assert_eq!([left, right].concat(), before);

        let mut half = machine(&engine, CHILD);
        assert_eq!(half.applied_state().await.unwrap().0, Some(BIRTH));
        let members = [&half, &whole].map(|machine| machine.core.lock().replica_state().progress().membership.clone());
        assert_eq!(members[0].membership(), members[1].membership());
        let reply = |machine: &StateMachine, index, command: Command<'_>| {
            reply_to(machine, &batch(index, stamp, &[command])).0.pop().unwrap()
        };
        assert_eq!(reply(&half, 1, tagged(b"k7")), first.0[0], "a write that was sent again is applied once");
        assert_eq!(reply(&whole, 103, put(b"k7", b"lost")), Reply::Moved, "a write that was queued before the cut");
        let both = Command {
            operations: vec![Operation::Delete { key: b"k" }, Operation::Delete { key: b"k7" }],
            ..put(b"", b"")
        };
        assert_eq!(reply(&whole, 104, both.clone()), Reply::Moved);
        assert_eq!(reply(&half, 2, both), Reply::Moved);
        assert_eq!(engine.view(CHILD).unwrap().get(b"k7").unwrap().unwrap().value, "once");
        assert!(matches!(engine.view(SHARD).unwrap().get(b"k7"), Err(DataError::OutsideRange { .. })));
    }
}

#[tokio::test]
async fn a_view_from_before_a_split_reads_no_mixed_state_and_keeps_the_cache_valid() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), Duration::ZERO);
    let stamp = Timestamp::from_millis(1_000);
    apply(&mut whole, &[membership(1, &[1]), batch(2, stamp, &[put(b"a", b"1"), put(b"k7", b"1")])]).await;
    let before = engine.view(SHARD).unwrap();
    apply(&mut whole, &[split(3, KEY, 0)]).await;
    // The row of the other half is read through the old view, and must not be remembered.
    assert_eq!(before.get(b"k7").unwrap().unwrap().value, "1");
    let mut half = machine(&engine, CHILD);
    apply(&mut half, &[batch(1, stamp, &[put(b"k7", b"2")])]).await;
    assert_eq!(engine.view(CHILD).unwrap().get(b"k7").unwrap().unwrap().value, "2");
    engine.replica_state(CHILD).unwrap().write_out(engine.store()).unwrap();
    assert_eq!(engine.view(CHILD).unwrap().get(b"k7").unwrap().unwrap().value, "2");
    let keys: [&[u8]; 2] = [b"a", b"k7"];
    assert_eq!(before.get_many(&keys, None, 1 << 20), Err(DataError::RangeChanged));
    // A batch serves both halves, and a key in the wrong half fails alone.
    let read = |shard, key: &'static str| PointRead { view: engine.view(shard).unwrap(), key: key.into() };
    let found = multi_get(&[read(SHARD, "k7"), read(CHILD, "k7"), read(SHARD, "a")]);
    let values: Vec<_> = found.into_iter().map(|row| row.map(|row| row.unwrap().value)).collect();
    assert_eq!(values, [Err(DataError::OutsideRange { key: "k7".to_owned() }), Ok("2".into()), Ok("1".into())]);
    assert_eq!(before.get_at(b"k7", before.last_commit()), Err(DataError::RangeChanged));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_is_atomic_across_a_crash_and_later_entries_are_replayed() {
    let entries = [cut(42, 60), vec![split(62, b"never", 0)]].concat();
    let later: Vec<Entry> =
        (1..20_u64).map(|at| batch(at, Timestamp::from_millis(3_000_000 + at), &[put(b"k9", &[1])])).collect();
    let (dir, mut sums) = (tempfile::tempdir().unwrap(), Vec::new());
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &entries).await;
    let mut half = machine(&engine, CHILD);
    apply(&mut half, &later).await;
    sums.extend([SHARD, CHILD].map(|shard| engine.checksum(shard).unwrap()));
    for flushes in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut whole) = replica(dir.path(), HOUR);
        apply(&mut whole, &entries[..30]).await;
        if flushes == 1 {
            engine.flush().await.unwrap();
        }
        apply(&mut whole, &entries[30..]).await;
        if flushes == 2 {
            engine.flush().await.unwrap();
        }
        apply(&mut machine(&engine, CHILD), &later[..5]).await;
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&engine, crashed.path());
        let engine = open(crashed.path());
        assert_eq!(engine.replica_state(CHILD).is_ok(), flushes == 2, "{flushes}");
        let mut whole = machine(&engine, SHARD);
        let applied = whole.applied_state().await.unwrap().0.map_or(0, |applied| applied.index);
        apply(&mut whole, &entries[usize::try_from(applied).unwrap()..]).await;
        let mut half = machine(&engine, CHILD);
        let applied = half.applied_state().await.unwrap().0.unwrap().index;
        apply(&mut half, &later[usize::try_from(applied).unwrap()..]).await;
        assert_eq!([SHARD, CHILD].map(|shard| engine.checksum(shard).unwrap()), sums[..]);
    }
}

#[tokio::test]
async fn destroying_one_half_deletes_only_its_own_rows() {
    for (goes, stays) in [(SHARD, CHILD), (CHILD, SHARD)] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut whole) = replica(dir.path(), HOUR);
        apply(&mut whole, &cut(43, 100)).await;
        let (kept, extent) = (engine.checksum(stays).unwrap(), engine.replicas()[0].extent);
        let rows = rows_under(&engine, extent);
        drop(whole);
        engine.destroy(goes).unwrap();
        engine.flush().await.unwrap();
        engine.flush().await.unwrap();
        assert_eq!(engine.checksum(stays).unwrap(), kept);
        let left = rows_under(&engine, extent);
        assert!(left > 0 && left < rows, "{left} of {rows} rows are left");
        engine.close().await;
        drop(engine);
        let engine = open(dir.path());
        assert_eq!(engine.checksum(stays).unwrap(), kept);
        assert_eq!(rows_under(&engine, extent), left);
    }
}

#[tokio::test]
async fn a_follower_that_missed_the_split_gets_each_half_by_its_own_snapshot() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, mut leading) = replica(from.path(), HOUR);
    leader.note_level(kv_proto::levels::SPLITS).unwrap();
    leader.set_level(kv_proto::levels::SPLITS);
    let entries = cut(44, 100);
    apply(&mut leading, &entries).await;
    let (follower, mut following) = replica(to.path(), HOUR);
    apply(&mut following, &entries[..50]).await;
    let (meta, view) = current(&mut leading).await;
    let received = receive(&follower, &meta, view).await;
    following.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
    assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap());
    assert!(follower.replica_state(CHILD).is_err(), "it comes by its own way");

    let (meta, view) = current(&mut machine(&leader, CHILD)).await;
    assert_eq!(meta.last_log_id, Some(BIRTH));
    let range = KeyRange::new(KEY, "").unwrap();
    follower.create(NewReplica { range, range_epoch: 1, ..new_replica(CHILD, 2, HOUR) }).unwrap();
    let mut half = machine(&follower, CHILD);
    let sink = follower.receive_snapshot(CHILD, meta.clone()).unwrap();
    let received = super::super::sink::copy(view, sink).await.unwrap();
    half.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
    assert_eq!(follower.checksum(CHILD).unwrap(), leader.checksum(CHILD).unwrap());

    // One from before the cut does not bring the old range back.
    let old = tempfile::tempdir().unwrap();
    let (_old, mut behind) = replica(old.path(), HOUR);
    apply(&mut behind, &entries[..90]).await;
    let (meta, view) = current(&mut behind).await;
    let received = receive(&follower, &meta, view).await;
    let refused = following.install_snapshot(&meta, SnapshotData::Received(received)).await;
    assert!(refused.unwrap_err().to_string().contains("key range differs"));
}

#[tokio::test]
async fn a_split_with_a_stale_epoch_or_during_a_membership_change_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    let nodes: std::collections::BTreeMap<_, _> = (1..=4).map(|id| (id, Member { node: id })).collect();
    let joint = Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes).unwrap();
    let joint = Entry { log_id: log_id(1), payload: EntryPayload::Membership(joint) };
    apply(
        &mut whole,
        &[joint, split(2, KEY, 0), membership(3, &[1]), order(4, &AdminCommand::Fence { range_epoch: 0 })],
    )
    .await;
    assert_eq!(engine.replicas()[0].range_epoch, 1);
    apply(&mut whole, &[split(5, KEY, 0), split(6, b"", 1), order(7, &AdminCommand::Fence { range_epoch: 0 })]).await;
    assert_eq!((engine.replicas().len(), engine.replicas()[0].range_epoch), (1, 1));
    apply(&mut whole, &[split(8, KEY, 1), split(9, b"a", 1)]).await;
    assert_eq!((engine.replicas().len(), engine.replicas()[0].range_epoch), (2, 2));
}

/// Whole table files go with what nobody holds any more, also below the first level, but none that ends with the first key of the other half.
#[tokio::test]
async fn the_first_key_of_a_half_survives_destroying_the_half_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), Duration::ZERO);
    let stamp = Timestamp::from_millis(1_000);
    apply(&mut whole, &[membership(1, &[1]), batch(2, stamp, &[put(b"a", b"1"), put(KEY, b"1")])]).await;
    engine.flush().await.unwrap();
    let store = engine.store();
    store.raw_db().compact_range_cf(store.raw_table(Table::Latest), None::<&[u8]>, None::<&[u8]>);
    apply(&mut whole, &[batch(3, stamp, &[put(b"k7", b"1")]), split(4, KEY, 0)]).await;
    engine.flush().await.unwrap();
    drop(whole);
    engine.destroy(SHARD).unwrap();
    engine.flush().await.unwrap();
    assert_eq!(keys_of(&engine, CHILD).len(), 2);
}

/// Or it would be cut again and again for what it does not hold.
#[tokio::test]
async fn the_size_of_a_half_counts_its_own_keys_even_if_those_of_the_other_half_expire() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), Duration::ZERO);
    let (mut dice, stamp) = (Dice(7), Timestamp::from_millis(1_000));
    let keys: Vec<Vec<u8>> = (0..400)
        .map(|_| [b"a".to_vec(), (0..2000).map(|_| u8::try_from(dice.roll(256)).unwrap()).collect()].concat())
        .collect();
    let expiry = Expiry::After(3_600_000);
    let expiring = keys.iter().map(|key| Operation::PutUntil { key, value: b"v", expiry }).collect();
    let all = Command { operations: expiring, ..put(b"", b"") };
    apply(&mut whole, &[membership(1, &[1]), batch(2, stamp, &[all, put(b"k7", b"1")])]).await;
    apply(&mut whole, &[split(3, KEY, 0)]).await;
    engine.flush().await.unwrap();
    let [left, right] = [SHARD, CHILD].map(|shard| engine.estimated_bytes(shard));
    assert!(left > 400_000 && right < left / 10, "{left} and {right} bytes");
}

#[tokio::test]
async fn a_series_of_splits_waits_for_no_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut parent) = replica(dir.path(), Duration::ZERO);
    apply(&mut parent, &[membership(1, &[1, 2, 3]), batch(2, Timestamp::from_millis(1), &[put(b"a", b"v")])]).await;
    for range_epoch in 0..100 {
        let key = format!("k{}", 999 - range_epoch).into_bytes();
        let split = Split { key, child: 100 + range_epoch, range_epoch, leader: 1 };
        apply(&mut parent, &[order(3 + range_epoch, &AdminCommand::Split(split))]).await;
    }
    assert_eq!(engine.replicas().len(), 101);
    let files = engine.store().raw_db().live_files().unwrap();
    assert!(files.iter().all(|file| file.column_family_name != Table::Latest.name()), "the row was flushed");
}

#[tokio::test]
async fn a_replica_that_is_created_during_a_split_does_not_replace_the_child() {
    // The split must fall into the flush of the creation.
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut parent) = replica(dir.path(), Duration::ZERO);
        apply(&mut parent, &[membership(1, &[1, 2, 3])]).await;
        let creator = engine.clone();
        let creation = std::thread::spawn(move || creator.create(new_replica(CHILD, 1, Duration::ZERO)));
        while !engine.roster().is_locked() && !creation.is_finished() {
            std::thread::yield_now();
        }
        apply(&mut parent, &[split(2, KEY, 0)]).await;
        let after_split = engine.replica_state(CHILD).unwrap();
        creation.join().unwrap().unwrap();
        assert!(Arc::ptr_eq(&after_split, &engine.replica_state(CHILD).unwrap()));
    }
}
