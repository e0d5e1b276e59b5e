//! Changes read from disk match those from the change buffer, also after a split, merge or snapshot.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::levels::LEASES;

use super::merge::{halves, join};
use super::snapshots::{current, receive};
use super::split::{CHILD, KEY, cut, order};
use super::*;
use crate::admin_command::{AdminCommand, Split};
use crate::command::Lifetime;
use crate::data_engine::{Changes, DataError};
use crate::state_machine::SnapshotData;

pub(super) type Versions = BTreeMap<(Timestamp, Bytes), Option<Bytes>>;

/// By place and key.
fn versions(changes: Changes, into: &mut Versions) -> Timestamp {
    let version = |change: crate::data_engine::Change| {
        ((change.position, change.key), change.version.map(|version| version.value))
    };
    into.extend(changes.changes.into_iter().map(version));
    changes.reached
}

/// All after a place, in small pages.
pub(super) fn noted(engine: &DataEngine, shard: ShardId, mut position: Timestamp) -> Versions {
    let (view, mut all) = (engine.view(shard).unwrap(), Versions::new());
    while position < view.last_commit() {
        let page = view.changes_after(position, &KeyRange::all(), 300).unwrap();
        assert!(page.reached > position, "a page moves on");
        position = versions(page, &mut all);
    }
    all
}

/// Entries that end by cutting the shard, whose new half goes on with its past.
pub(super) fn cut_with_past(seed: u64, count: u64) -> Vec<Entry> {
    let mut entries = cut(seed, count);
    let split = Split { key: KEY.to_vec(), child: CHILD.0, range_epoch: 0, leader: 1 };
    *entries.last_mut().unwrap() = order(count + 1, &AdminCommand::SplitWithJournal(split));
    entries
}

fn of(range: &KeyRange, mut all: Versions, after: Timestamp) -> Versions {
    all.retain(|(position, key), _| range.contains(key) && *position > after);
    all
}

#[tokio::test]
async fn changes_on_disk_match_those_in_memory_also_after_a_split_or_snapshot() {
    for seed in 81..87 {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (engine, mut whole) = replica(dir.path(), HOUR);
        let follower = engine.follow(SHARD).unwrap();
        let entries = cut_with_past(seed, 200);
        apply(&mut whole, &entries[..200]).await;
        let mut told = Versions::new();
        versions(follower.after(Timestamp(0), None, usize::MAX).unwrap(), &mut told);
        assert_eq!(noted(&engine, SHARD, Timestamp(0)), told, "seed {seed}");
        let middle = *told.keys().nth(told.len() / 2).map(|(position, _)| position).unwrap();
        apply(&mut whole, &entries[200..]).await;

        let mut half = machine(&engine, CHILD);
        let stamp = Timestamp::from_millis(3_000_000);
        reply_to(&half, &batch(1, stamp, &[put(b"k7", b"later")]));
        let range = engine.view(CHILD).unwrap().range().clone();
        let all = noted(&engine, CHILD, middle);
        let (last, before) = (all.keys().last().unwrap().1.clone(), of(&range, told, middle));
        assert_eq!((last.as_ref(), all.len()), (&b"k7"[..], before.len() + 1), "seed {seed}");
        assert!(before.iter().all(|(at, value)| all.get(at) == Some(value)));

        let receiver = open(other.path());
        for node in [&engine, &receiver] {
            node.note_level(LEASES).unwrap();
            node.set_level(LEASES);
        }
        let spec = NewReplica {
            shard: SHARD,
            replica: ReplicaId(1),
            range,
            range_epoch: 0,
            retention: Duration::ZERO,
            counts_revisions: false,
        };
        receiver.create(spec).unwrap();
        let mut received = machine(&receiver, SHARD);
        let (meta, view) = current(&mut half).await;
        let view = receive(&receiver, &meta, view).await;
        received.install_snapshot(&meta, SnapshotData::Received(view)).await.unwrap();
        assert_eq!(noted(&receiver, SHARD, middle), all);
        assert_eq!(receiver.replica_state(SHARD).unwrap().retention(), HOUR, "as where it came from");
        assert_eq!(receiver.checksum(SHARD).unwrap(), engine.checksum(CHILD).unwrap());

        // The old half goes, and with it nothing that the new one knows.
        drop((whole, half, follower));
        engine.destroy(SHARD).unwrap();
        engine.flush().await.unwrap();
        assert_eq!(noted(&engine, CHILD, middle), all);
        engine.close().await;
        drop(engine);
        assert_eq!(noted(&open(dir.path()), CHILD, middle), all);
    }
}

#[tokio::test]
async fn changes_missing_from_the_journal_are_reported_as_too_old() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &cut(88, 60)).await;
    let gone = |shard, position| match engine.view(shard).unwrap().changes_after(position, &KeyRange::all(), 1) {
        Err(DataError::TooOld { oldest, .. }) => Some(oldest),
        found => found.map(|_| None).unwrap(),
    };
    let cut_at = engine.view(CHILD).unwrap().last_commit();
    assert_eq!(gone(CHILD, Timestamp(1)), Some(cut_at), "the entry that cut it says nothing of a past");
    assert_eq!((gone(CHILD, cut_at), gone(SHARD, Timestamp(1))), (None, None));
    join(&engine, &mut halves(&engine, whole), [62, 1], [1, 1]).await;
    let joined_at = engine.view(SHARD).unwrap().last_commit();
    assert_eq!((gone(SHARD, Timestamp(1)), gone(SHARD, joined_at)), (Some(joined_at), None));
}

#[tokio::test]
async fn the_position_of_an_idle_shard_is_valid_until_the_next_commit_leaves_the_retention() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), HOUR);
    let at = |minute: u64| Timestamp::from_millis(minute * 60_000);
    let write = |minute| reply_to(&machine, &batch(minute, at(minute), &[put(b"a", b"1")]));
    let count_after = |position| {
        let found = engine.view(SHARD).unwrap().changes_after(position, &KeyRange::all(), usize::MAX);
        found.ok().map(|found| found.changes.len())
    };
    write(100);
    assert_eq!(count_after(Timestamp(1)), Some(1));
    write(300);
    write(359);
    assert_eq!([Timestamp(1), Timestamp(at(100).0 - 1), at(100)].map(count_after), [None, None, Some(2)]);
    write(360);
    assert_eq!(count_after(at(100)), None);
    write(400);
    assert_eq!(count_after(at(300)), Some(3));
}

/// A replica that is made anew begins with what is wanted by now, and must come to what the others hold.
#[tokio::test]
async fn the_retention_changes_at_one_entry_for_all_replicas() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [(first, mut one), (second, mut other)] =
        [replica(dirs[0].path(), Duration::ZERO), replica(dirs[1].path(), HOUR)];
    let entries = recorded(89, 120);
    let retain = |index, before: Duration, retention: Duration| {
        let (before_ms, retention_ms) = (before.as_millis() as u64, retention.as_millis() as u64);
        order(index, &AdminCommand::Retain { before_ms, retention_ms, epoch: index })
    };
    let changed = [&entries[..50], &[retain(51, Duration::ZERO, HOUR)], &entries[51..99]].concat();
    apply(&mut one, &changed).await;
    apply(&mut other, &changed).await;
    assert_eq!(first.checksum(SHARD).unwrap(), second.checksum(SHARD).unwrap());
    let kept = first.view(SHARD).unwrap();
    assert!(kept.safepoint() < kept.last_commit());
    assert!(!noted(&first, SHARD, kept.safepoint()).is_empty());
    let late = AdminCommand::Retain { before_ms: 1, retention_ms: 0, epoch: 51 };
    apply(&mut one, &[order(100, &late)]).await;
    assert_eq!(first.replica_state(SHARD).unwrap().retention(), HOUR, "of an older catalog");
    apply(&mut one, &[retain(101, HOUR, Duration::ZERO), entries[101].clone()]).await;
    let gone = first.view(SHARD).unwrap();
    assert_eq!(gone.safepoint(), gone.last_commit());
}

#[tokio::test]
async fn previous_values_are_returned_or_reported_as_too_old() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), HOUR);
    let follower = engine.follow(SHARD).unwrap();
    let stamp = |second| Timestamp::from_millis(second * 1000);
    let delete = Command { operations: vec![Operation::Delete { key: b"a" }], ..put(b"a", b"") };
    let commands = [put(b"a", b"1"), put(b"a", b"2"), delete, put(b"a", b"3")];
    for (at, command) in (1..).zip(&commands) {
        reply_to(&machine, &batch(at, stamp(at), std::slice::from_ref(command)));
    }
    let changes = follower.after(Timestamp(0), None, usize::MAX).unwrap().changes;
    let replaced = |some| engine.view(SHARD).unwrap().replaced(some, usize::MAX);
    let before = replaced(&changes[1..]).unwrap().into_iter().map(|before| before.map(|before| before.value));
    assert_eq!(before.collect::<Vec<_>>(), [Some("1".into()), Some("2".into()), None]);
    assert_eq!(engine.view(SHARD).unwrap().replaced(&changes[1..], 1).unwrap().len(), 1, "no more than fits");
    reply_to(&machine, &batch(5, stamp(3602), &[]));
    reply_to(&machine, &batch(6, stamp(3602), &[put(b"b", b"1")]));
    assert!(matches!(replaced(&changes[1..2]), Err(DataError::TooOld { .. })));
    assert!(replaced(&changes[2..3]).is_ok());
}

#[tokio::test]
async fn a_replica_refuses_to_look_up_previous_values_that_it_does_not_hold() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    let follower = engine.follow(SHARD).unwrap();
    let writes = batch(2, Timestamp::from_millis(1000), &[put(b"k7", b"old"), put(b"k7", b"new")]);
    apply(&mut whole, &[membership(1, &[1, 2, 3]), writes]).await;
    let changes = follower.after(Timestamp(0), None, usize::MAX).unwrap().changes;
    let previous = |shard| {
        let replaced = engine.view(shard).unwrap().replaced(&changes[1..], usize::MAX);
        replaced.map(|mut replaced| replaced.pop().unwrap().map(|before| before.value))
    };
    let held = Ok(Some(Bytes::from("old")));
    let refused = Err(DataError::RangeChanged);

    apply(&mut whole, &[super::split::split(3, KEY, 0)]).await;
    assert_eq!((&previous(SHARD), &previous(CHILD)), (&refused, &held), "after a split");
    let mut halves = halves(&engine, whole);
    join(&engine, &mut halves, [4, 1], [1, 1]).await;
    assert_eq!((&previous(SHARD), &previous(CHILD)), (&held, &refused), "after a merge");
    apply(&mut halves[1], &[order(2, &AdminCommand::Thaw { range_epoch: 2, start: b"k8".to_vec() })]).await;
    assert_eq!(previous(CHILD), refused, "after a thaw");
    drop(halves);
    engine.destroy(SHARD).unwrap();
    engine.destroy(CHILD).unwrap();
    engine.create(new_replica(SHARD, 4, HOUR)).unwrap();
    assert_eq!(previous(SHARD), refused, "in a new replica that is still empty");
}

/// Whoever leads knows what lives by a lease, and nothing that does not any more.
#[tokio::test]
async fn a_deleted_or_overwritten_key_is_detached_from_its_lease() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), Duration::ZERO);
    let (leased, lease) = (Arc::clone(&engine.replica_state(SHARD).unwrap().leased), kv_proto::ids::LeaseId(7));
    let with =
        |key, expiry| Command { operations: vec![Operation::PutUntil { key, value: b"v", expiry }], ..put(key, b"") };
    leased.begin();
    let delete = Command { operations: vec![Operation::Delete { key: b"a" }], ..put(b"a", b"") };
    let kept = [with(b"a", Expiry::With(lease)), with(b"b", Expiry::With(lease)), with(b"c", Expiry::With(lease))];
    reply_to(&machine, &batch(1, Timestamp(1), &kept));
    assert_eq!(leased.kept(lease).len(), 3);
    reply_to(&machine, &batch(2, Timestamp(2), &[delete, with(b"b", Expiry::After(9))]));
    assert_eq!(leased.kept(lease), ["c"]);
    let release = Command { operations: vec![Operation::Release { key: b"c", lease }], ..put(b"c", b"") };
    reply_to(&machine, &batch(3, Timestamp(3), &[release]));
    assert!(leased.keeping().is_empty());
    // One that was read, and deleted before all was.
    leased.begin();
    reply_to(&machine, &batch(4, Timestamp(4), &[with(b"d", Expiry::With(lease))]));
    let delete = Command { operations: vec![Operation::Delete { key: b"d" }], ..put(b"d", b"") };
    reply_to(&machine, &batch(5, Timestamp(5), &[delete]));
    leased.found(vec![(Bytes::from_static(b"d"), Lifetime::With(lease))], Default::default());
    assert!(leased.keeping().is_empty());
}

#[tokio::test]
async fn a_put_that_had_expired_at_its_commit_is_replayed_as_a_put() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), HOUR);
    let follower = engine.follow(SHARD).unwrap();
    let late_put = Operation::PutUntil { key: b"a", value: b"v", expiry: Expiry::At(500) };
    let collect = Operation::Collect { key: b"a", expired: Timestamp::from_millis(500) };
    for (index, operation) in (1..).zip([late_put, collect]) {
        let command = Command { operations: vec![operation], ..put(b"a", b"") };
        reply_to(&machine, &batch(index, Timestamp::from_millis(index * 1000), &[command]));
        let view = engine.view(SHARD).unwrap();
        let replayed = view.changes_after(Timestamp(0), &KeyRange::all(), usize::MAX).unwrap().changes;
        assert!(replayed[0].version.is_some());
        assert_eq!(replayed, follower.after(Timestamp(0), None, usize::MAX).unwrap().changes);
        assert_eq!(view.get_at(b"a", replayed[0].commit).unwrap(), None);
    }
}
