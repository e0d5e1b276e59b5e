//! A command that deletes a range has the effect of deleting its first keys one by one.

use kv_proto::ids::KeyspaceId;
use kv_proto::redis_rows::{Sort, TYPED, head_key};
use kv_proto::slot::Slot;

use super::reads::spec;
use super::snapshots::eventually;
use super::*;
use crate::command::Reply;
use crate::data_engine::{ScanAction, ScanSpec};

fn key(number: usize) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

fn at(index: u64) -> Timestamp {
    Timestamp::from_millis(1_000_000 + index)
}

fn several<'a>(operations: impl Iterator<Item = Operation<'a>>) -> Command<'a> {
    Command { session: None, conditions: Vec::new(), operations: operations.collect() }
}

fn deleted(machine: &StateMachine, entry: &Entry) -> u32 {
    match reply_to(machine, entry).0.pop() {
        Some(Reply::Written { deleted, .. }) => deleted,
        other => panic!("{other:?}"),
    }
}

fn keys_of(engine: &DataEngine) -> Vec<Vec<u8>> {
    let all = ScanSpec { keys_only: true, limit_entries: usize::MAX, ..spec(None, false) };
    engine.view(SHARD).unwrap().scan(&all).unwrap().entries.iter().map(|entry| entry.key.to_vec()).collect()
}

#[tokio::test]
async fn a_range_deletion_equals_deleting_each_key_wherever_the_rows_are() {
    let keys: Vec<_> = (0..900).map(key).collect();
    let expiring = |(number, key): (usize, _)| match number % 3 {
        0 => Operation::Put { key, value: b"value" },
        // Half of these have expired when they are deleted.
        _ => {
            Operation::PutUntil { key, value: b"value", expiry: Expiry::After(if number % 3 == 1 { 1 } else { 9000 }) }
        }
    };
    let puts = |part| several(keys.iter().map(Vec::as_slice).enumerate().skip(part).step_by(4).map(expiring));
    let one_by_one = several(keys[100..800].iter().map(|key| Operation::Delete { key }));
    let at_once = command(Operation::DeleteRange { start: &keys[100], end: &keys[800] });
    for retention in [Duration::ZERO, HOUR] {
        let mut results = Vec::new();
        for deletion in [&one_by_one, &at_once] {
            let dir = tempfile::tempdir().unwrap();
            let (engine, machine) = newest_replica(dir.path(), retention);
            let watcher = engine.follow(SHARD).unwrap();
            // The keys are in a file, a memtable, the write buffer, and the same entry.
            reply_to(&machine, &batch(1, at(1), &[puts(0)]));
            engine.flush().await.unwrap();
            reply_to(&machine, &batch(2, at(2), &[puts(1)]));
            engine.write_out(SHARD).unwrap();
            assert!(engine.view(SHARD).unwrap().get(&keys[300]).unwrap().is_some(), "now in the row cache");
            reply_to(&machine, &batch(3, at(3), &[puts(2)]));
            let replies = reply_to(&machine, &batch(4, at(9), &[puts(3), deletion.clone(), put(&keys[500], b"new")]));
            engine.write_out(SHARD).unwrap();
            let view = engine.view(SHARD).unwrap();
            assert_eq!(view.get(&keys[300]).unwrap(), None);
            assert_eq!(view.get(&keys[500]).unwrap().unwrap().value, "new");
            let changes = watcher.after(at(3), None, usize::MAX).unwrap().changes;
            assert_eq!(changes.iter().filter(|change| change.version.is_none()).count(), 700);
            results.push((replies, changes, engine.checksum(SHARD).unwrap()));
        }
        assert!(results[0] == results[1]);
    }
}

#[tokio::test]
async fn a_range_deletion_works_in_bounded_steps_and_leaves_no_tombstones_to_skip() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let keys: Vec<_> = (0..20_000).map(key).collect();
    reply_to(&machine, &batch(1, at(1), &[several(keys.iter().map(|key| Operation::Put { key, value: key }))]));
    engine.compact(SHARD).unwrap();
    let before = engine.estimated_bytes(SHARD);
    let step = |sequence| Command {
        session: Some(SessionTag { client: ClientId(1), sequence: Sequence(sequence), lowest_unfinished: Sequence(1) }),
        ..command(Operation::DeleteRange { start: b"", end: &keys[19_000] })
    };
    assert_eq!(deleted(&machine, &batch(2, at(2), &[step(1)])), 16_384);
    assert_eq!(deleted(&machine, &batch(3, at(3), &[step(1)])), 16_384);
    assert_eq!(keys_of(&engine), keys[16_384..], "a retry deletes nothing");
    assert_eq!(deleted(&machine, &batch(4, at(4), &[step(2)])), 19_000 - 16_384);
    assert_eq!(deleted(&machine, &batch(5, at(5), &[step(3)])), 0);

    let mut first = None;
    let mut note_first = |key: &bytes::Bytes, _| {
        first = Some(key.to_vec());
        ScanAction::End
    };
    engine.view(SHARD).unwrap().scan_some(&spec(None, false), &mut note_first).unwrap();
    assert_eq!(first.as_ref(), Some(&keys[19_000]));
    engine.flush().await.unwrap();
    eventually("RocksDB frees the space", || engine.estimated_bytes(SHARD) < before / 5).await;
}

#[tokio::test]
async fn a_range_deletion_copies_few_values_per_step_while_a_snapshot_is_pinned() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let (keys, value): (Vec<_>, _) = ((0..6).map(key).collect(), vec![7; 1 << 20]);
    reply_to(&machine, &batch(1, at(1), &[several(keys.iter().map(|key| Operation::Put { key, value: &value }))]));
    reply_to(&machine, &batch(2, at(2), &[command(Operation::PinSnapshot { keep_ms: 60_000 })]));
    assert_eq!(deleted(&machine, &batch(3, at(3), &[command(Operation::DeleteRange { start: b"", end: b"" })])), 4);
    assert_eq!(engine.view(SHARD).unwrap().get_at(&keys[0], at(2)).unwrap().unwrap().value, value);
}

#[tokio::test]
async fn a_range_deletion_stops_at_a_locked_key() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let participants = crate::transaction::encode_participants(&[SHARD, ShardId(9)]);
    let step = crate::transaction::Step::Prepare { participants: &participants, began: at(1), latest: at(100) };
    let prepare = Command {
        session: Some(SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) }),
        ..several([Operation::Step(step), Operation::Put { key: b"b", value: b"2" }].into_iter())
    };
    reply_to(&machine, &batch(1, at(1), &[put(b"a", b"1"), put(b"b", b"1"), put(b"c", b"1"), prepare]));
    let all = [command(Operation::DeleteRange { start: b"", end: b"" })];
    assert_eq!(deleted(&machine, &batch(2, at(2), &all)), 1);
    assert_eq!(deleted(&machine, &batch(3, at(3), &all)), 0);
    let from_locked = [command(Operation::DeleteRange { start: b"b", end: b"" })];
    assert_eq!(reply_to(&machine, &batch(4, at(4), &from_locked)).0, [Reply::Locked]);
    assert_eq!(keys_of(&engine), [b"b", b"c"]);
}

fn redis_row(slot: u16, row: &[u8]) -> Vec<u8> {
    kv_proto::keys::encode_at(KeyspaceId(7), Slot::new(slot), row).to_vec()
}

/// Returns the encoded key of an internal row.
fn internal_row(slot: u16, sort: Sort, number: usize) -> Vec<u8> {
    redis_row(slot, &sort.key(Slot::new(slot).unwrap(), &[&number.to_be_bytes()]))
}

#[tokio::test]
async fn a_deletion_of_heads_keeps_all_other_rows_of_a_redis_database() {
    let mut heads: Vec<_> = (0..1500).map(|number| redis_row(number / 300, &key(number.into()))).collect();
    heads.extend((0..300).map(|number| redis_row(3, format!("z{number}").as_bytes())));
    heads.extend([&b""[..], b"\xffp"].map(|name| redis_row(2, &head_key(&bytes::Bytes::from_static(name)))));
    // The pages are enough for a seek, and the bookmark lies between heads.
    let mut kept: Vec<_> = (0..200).map(|number| internal_row(1, Sort::Page, number)).collect();
    kept.extend([Sort::Answers, Sort::Garbage, Sort::Owner, Sort::Script].map(|sort| internal_row(2, sort, 0)));
    kept.push(redis_row(3, kv_proto::bookmark::KEY));
    let puts = [several(heads.iter().chain(&kept).map(|key| Operation::Put { key, value: b"value" }))];
    let one_by_one = several(heads.iter().map(|key| Operation::Delete { key }));
    let at_once = command(Operation::DeleteHeads { start: b"", end: b"" });
    let mut results = Vec::new();
    for deletion in [one_by_one, at_once] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
        let watcher = engine.follow(SHARD).unwrap();
        reply_to(&machine, &batch(1, at(1), &puts));
        assert_eq!(deleted(&machine, &batch(2, at(2), &[deletion])) as usize, heads.len());
        engine.write_out(SHARD).unwrap();
        assert_eq!(keys_of(&engine), kept);
        let changes = watcher.after(at(1), None, usize::MAX).unwrap().changes;
        assert_eq!(changes.iter().filter(|change| change.version.is_none()).count(), heads.len());
        results.push(engine.checksum(SHARD).unwrap());
    }
    assert!(results[0] == results[1]);
}

#[tokio::test]
async fn a_repeated_deletion_of_heads_keeps_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let head = redis_row(0, b"a");
    let deletion = [Command {
        session: Some(SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) }),
        ..command(Operation::DeleteHeads { start: &head, end: b"" })
    }];
    reply_to(&machine, &batch(1, at(1), &[put(&head, b"old")]));
    assert_eq!(deleted(&machine, &batch(2, at(2), &deletion)), 1);
    reply_to(&machine, &batch(3, at(3), &[put(&head, b"new")]));
    assert_eq!(deleted(&machine, &batch(4, at(4), &deletion)), 1);
    assert_eq!(engine.view(SHARD).unwrap().get(&head).unwrap().unwrap().value, "new");
}

#[tokio::test]
async fn only_the_rows_that_a_background_search_looks_for_change_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let versions = || engine.replica_state(SHARD).unwrap().searched_rows.versions();
    let positions = || engine.replica_state(SHARD).unwrap().searched_rows.consumer_positions();
    let old_positions = positions();
    let head = redis_row(0, b"a");
    let [garbage, owner, answers] = [Sort::Garbage, Sort::Owner, Sort::Answers].map(|sort| internal_row(0, sort, 0));
    let writes = [
        (put(&head, b"text"), [false, false, false]),
        (put(&answers, b"OK"), [false, false, false]),
        (put(&garbage, b"pages"), [true, false, false]),
        (put(&owner, b"a"), [false, true, false]),
        (command(Operation::Delete { key: &owner }), [false, true, false]),
        (put(&head, TYPED), [false, false, true]),
        (command(Operation::Expire { key: &head, expiry: Some(Expiry::After(9000)) }), [false, false, true]),
    ];
    for (index, (write, expected)) in (1..).zip(writes) {
        let old = versions();
        reply_to(&machine, &batch(index, at(index), &[write]));
        let new = versions();
        let changed = [new.garbage != old.garbage, new.owners != old.owners, new.typed_heads != old.typed_heads];
        assert_eq!(changed, expected, "entry {index}");
        assert_eq!(positions(), old_positions);
    }
    reply_to(&machine, &batch(8, at(8), &[put(&redis_row(0, b"consumer:{mails}:part:0"), b"")]));
    assert_ne!(positions(), old_positions);
}
