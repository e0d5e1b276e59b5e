//! A watcher that applies a replica's changes from any position arrives at the replica's state.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::levels::MERGED_CHANGE_BUFFERS;

use super::merge::{halves, join};
use super::snapshots::{current, receive};
use super::split::{CHILD, KEY, cut, keys_of, order};
use super::*;
use crate::admin_command::AdminCommand;
use crate::data_engine::{Change, ChangeSubscription, Changes, Gap};
use crate::state_machine::SnapshotData;

/// Keys with their values, as a follower has them.
type Copy = BTreeMap<Bytes, Bytes>;

fn take_in(copy: &mut Copy, found: Changes) -> Timestamp {
    for change in found.changes {
        match change.version {
            Some(version) => copy.insert(change.key, version.value),
            None => copy.remove(&change.key),
        };
    }
    found.reached
}

/// Everything after a place, in small portions.
fn catch_up(copy: &mut Copy, follower: &ChangeSubscription, mut position: Timestamp) -> Timestamp {
    loop {
        let found = follower.after(position, None, 300).unwrap();
        let is_all = found.reached == follower.reached();
        position = take_in(copy, found);
        if is_all {
            return position;
        }
    }
}

/// Without keys that have expired and were not removed: nobody has been told of these.
fn state(engine: &DataEngine, shard: ShardId) -> Copy {
    keys_of(engine, shard).into_iter().collect()
}

#[tokio::test]
async fn a_copy_built_from_the_change_feed_matches_the_replica() {
    for seed in 61..71 {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
        let follower = engine.follow(SHARD).unwrap();
        let entries = recorded(seed, 300);
        let (mut copy, mut position) = (Copy::new(), Timestamp(0));
        for some in entries.chunks(37) {
            apply(&mut machine, some).await;
            position = catch_up(&mut copy, &follower, position);
            let held = state(&engine, SHARD);
            assert!(held.iter().all(|(key, value)| copy.get(key) == Some(value)), "seed {seed}");
        }
        let again = follower.after(Timestamp(0), None, usize::MAX).unwrap().changes;
        assert!(again.is_sorted_by_key(|change| change.position));
        for commit in again.chunk_by(|one, other| one.position == other.position) {
            let keys: std::collections::BTreeSet<_> = commit.iter().map(|change| &change.key).collect();
            assert_eq!(keys.len(), commit.len(), "a key that one command writes twice changes once");
        }
    }
}

#[tokio::test]
async fn a_change_feed_continues_across_a_split_and_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), Duration::ZERO);
    let follower = engine.follow(SHARD).unwrap();
    let entries = cut(72, 100);
    apply(&mut whole, &entries[..60]).await;
    let mut copy = Copy::new();
    let position = catch_up(&mut copy, &follower, Timestamp(0));
    apply(&mut whole, &entries[60..]).await;

    let found = follower.after(position, None, usize::MAX).unwrap();
    assert_eq!(&found.range.end()[..], KEY, "what comes after may lack keys of the other half");
    let half = engine.follow(CHILD).unwrap();
    let of_half = half.after(position, None, usize::MAX).unwrap();
    assert_eq!(&of_half.range.start()[..], KEY);
    for mut found in [found, of_half] {
        found.changes.retain(|change| found.range.contains(&change.key));
        take_in(&mut copy, found);
    }
    let both = [state(&engine, SHARD), state(&engine, CHILD)];
    assert!(both.iter().flatten().all(|(key, value)| copy.get(key) == Some(value)));

    let mut halves = halves(&engine, whole);
    let stamp = Timestamp::from_millis(3_000_000);
    reply_to(&halves[1], &batch(1, stamp, &[put(b"k7", b"before")]));
    let last = half.reached();
    join(&engine, &mut halves, [102, 3], [1, 1]).await;
    reply_to(&halves[0], &batch(103, stamp, &[put(b"k7", b"after")]));
    let range = half.after(last, None, 1).unwrap().range;
    let after = follower.after(last, Some(&range), usize::MAX).unwrap();
    let values: Vec<_> = after.changes.into_iter().filter_map(|change| Some(change.version?.value)).collect();
    assert_eq!(values, ["after"]);
    assert_eq!(
        follower.after(position, Some(&range), 1).unwrap_err(),
        Gap::Since(last),
        "only the other shard knew it"
    );
    assert!(follower.after(position, Some(&KeyRange::new("a", "b").unwrap()), 1).is_ok());

    drop(halves);
    engine.destroy(CHILD).unwrap();
    assert_eq!(half.after(last, None, 1).unwrap_err(), Gap::Ended);
}

/// Returns the changes of `keys` after a position, read in small pages.
fn changes_of(follower: &ChangeSubscription, keys: &KeyRange, mut position: Timestamp) -> Result<Vec<Change>, Gap> {
    let mut changes = Vec::new();
    while position < follower.reached() {
        let page = follower.after(position, Some(keys), 300)?;
        changes.extend(page.changes.into_iter().filter(|change| keys.contains(&change.key)));
        position = page.reached;
    }
    assert!(changes.is_sorted_by_key(|change| change.position));
    // The keys of one command have no order.
    changes.sort_by_key(|change| (change.position, change.key.clone()));
    Ok(changes)
}

#[tokio::test]
async fn a_merge_in_pieces_carries_the_buffered_changes_over_once_the_feature_level_permits() {
    for (level, is_target_watched) in
        [(MERGED_CHANGE_BUFFERS, true), (MERGED_CHANGE_BUFFERS, false), (MERGED_CHANGE_BUFFERS - 1, true)]
    {
        let dir = tempfile::tempdir().unwrap();
        let engine = DataEngine::open(dir.path(), &DataOptions { write_buffer_bytes: 64 << 20, ..options() }).unwrap();
        raise_level(&engine, level);
        engine.create(new_replica(SHARD, 1, Duration::ZERO)).unwrap();
        let mut whole = machine(&engine, SHARD);
        apply(&mut whole, &cut(75, 60)).await;
        let [mut target, mut source] = halves(&engine, whole);
        // Each shard accepts the commands for its own keys, at the same timestamps.
        let mut dice = Dice(76);
        for index in 62..160 {
            let entry = random_entry(&mut dice, index);
            apply(&mut target, std::slice::from_ref(&entry)).await;
            apply(&mut source, &[entry]).await;
        }
        let large = vec![7; 900_000];
        for (index, key) in (160..).zip([b"k6a", b"k6b", b"k6c"]) {
            reply_to(&source, &batch(index, Timestamp::from_millis(1_010_000), &[put(key, &large)]));
        }
        let [own, moved] = [SHARD, CHILD].map(|shard| {
            let keys = engine.view(shard).unwrap().range().clone();
            (changes_of(&engine.follow(shard).unwrap(), &keys, Timestamp(0)).unwrap(), keys)
        });
        if !is_target_watched {
            engine.replica_state(SHARD).unwrap().change_buffer.end();
        }

        for step in 0..2 {
            let index = 200 + 2 * step;
            apply(&mut source, &[order(index, &AdminCommand::Freeze { range_epoch: 1 + 2 * step })]).await;
            let piece = engine.encoded_piece(CHILD, 1 + step, 0).unwrap().unwrap();
            apply(&mut target, &[order(index, &AdminCommand::absorbing(&piece).unwrap())]).await;
            let start = engine.view(SHARD).unwrap().range().end().to_vec();
            assert_eq!(start.is_empty(), step == 1);
            apply(&mut source, &[order(index + 1, &AdminCommand::Thaw { range_epoch: 2 + 2 * step, start })]).await;
        }
        let merged = engine.follow(SHARD).unwrap();
        let read = |keys| changes_of(&merged, keys, Timestamp(0)).ok();
        assert!(read(&moved.1) == (level == MERGED_CHANGE_BUFFERS).then_some(moved.0), "level {level}");
        assert!(read(&own.1) == is_target_watched.then_some(own.0), "level {level}");
    }
}

/// The usual merge is of shards that nobody writes to.
#[tokio::test]
async fn the_feed_of_an_idle_shard_misses_nothing_when_a_busy_shard_absorbs_it() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), Duration::ZERO);
    apply(&mut whole, &cut(74, 100)).await;
    let (quiet, mut halves) = (engine.follow(CHILD).unwrap(), halves(&engine, whole));
    let (position, range) = (quiet.reached(), engine.view(CHILD).unwrap().range().clone());
    let stamp = Timestamp::from_millis(9_000_000);
    reply_to(&halves[0], &batch(102, stamp, &[put(b"a", b"busy")]));
    // Nobody follows the busy one yet.
    engine.replica_state(SHARD).unwrap().change_buffer.end();
    join(&engine, &mut halves, [103, 1], [1, 1]).await;
    reply_to(&halves[0], &batch(104, stamp, &[put(b"k7", b"after"), put(b"b", b"other")]));
    let busy = engine.follow(SHARD).unwrap();
    assert_eq!(busy.knows(position, &range), Ok(()));
    let mut found = busy.after(position, Some(&range), usize::MAX).unwrap().changes;
    found.retain(|change| range.contains(&change.key));
    assert_eq!(found.len(), 1);
    assert!(busy.knows(position, &KeyRange::all()).is_err(), "what else the busy one changed is not known");
}

#[tokio::test]
async fn no_changes_are_buffered_without_a_subscriber_and_gaps_are_reported() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_leader, mut leading) = replica(from.path(), Duration::ZERO);
    let (engine, mut machine) = replica(to.path(), Duration::ZERO);
    let entries = recorded(73, 200);
    // As if it had begun long ago.
    engine.replica_state(SHARD).unwrap().change_buffer.end();
    apply(&mut machine, &entries[..50]).await;
    let begun = engine.view(SHARD).unwrap().last_commit();
    let mut follower = engine.follow(SHARD).unwrap();
    assert_eq!(follower.after(Timestamp(0), None, 1).unwrap_err(), Gap::Since(begun));
    apply(&mut machine, &entries[50..80]).await;
    follower.news().await;
    assert!(!follower.after(begun, None, 1).unwrap().changes.is_empty());

    apply(&mut leading, &entries).await;
    let (meta, view) = current(&mut leading).await;
    let received = receive(&engine, &meta, view).await;
    machine.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
    let now = follower.reached();
    assert_eq!(follower.after(begun, None, 1).unwrap_err(), Gap::Since(now), "a snapshot does not say what led there");
    assert!(follower.after(now, None, 1).unwrap().changes.is_empty());
}
