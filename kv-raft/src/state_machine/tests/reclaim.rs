//! Compaction on demand frees the space of deleted rows and keeps what is still readable.

use super::rewrites::BUSY;
use super::*;
use crate::data_engine::{Conditions, Plan, Planner, Step};

const VALUE_BYTES: u64 = 256 << 10;

fn incompressible(dice: &mut Dice) -> Vec<u8> {
    (0..VALUE_BYTES).map(|_| u8::try_from(dice.roll(256)).unwrap()).collect()
}

/// Compacts the replica as a quota does, and returns the steps. The garbage alone is too little to cause one.
fn compact(engine: &DataEngine) -> Vec<Step> {
    engine.pause_automatic_compactions(true);
    engine.flush_now().unwrap();
    let (compaction, mut steps) = (engine.replica_compaction(&[SHARD]), Vec::new());
    let (room, replicas) = (u64::MAX, Some(&compaction));
    let conditions = Conditions { demand: BUSY, room, headroom: room, is_disk_full: false, replicas, aborted: &[] };
    loop {
        let survey = engine.survey(false).unwrap();
        if compaction.is_finished(&survey) {
            return steps;
        }
        if let Plan::Run(step) = Planner::default().plan(&survey, conditions) {
            engine.rewrite(&step, None).unwrap();
            steps.push(step);
        }
    }
}

/// Writes and flushes four large values at second 1, and deletes three of them at second 2.
async fn write_and_delete(engine: &DataEngine, machine: &mut StateMachine) {
    let keys: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
    let mut dice = Dice(1);
    let values = keys.map(|_| incompressible(&mut dice));
    let puts: Vec<_> = keys.iter().zip(&values).map(|(key, value)| put(key, value)).collect();
    apply(machine, &[batch(1, Timestamp::from_millis(1000), &puts)]).await;
    engine.flush().await.unwrap();
    let operations = keys[..3].iter().map(|&key| Operation::Delete { key }).collect();
    let delete = Command { session: None, conditions: Vec::new(), operations };
    apply(machine, &[batch(2, Timestamp::from_millis(2000), &[delete])]).await;
}

#[tokio::test]
async fn compaction_frees_deleted_values_that_were_not_flushed_yet() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    write_and_delete(&engine, &mut machine).await;
    assert!(engine.estimated_bytes(SHARD) > 3 * VALUE_BYTES);
    let steps = compact(&engine);
    assert_eq!(engine.churn(SHARD).unwrap().deletions, 3);
    assert!(engine.estimated_bytes(SHARD) < 2 * VALUE_BYTES);
    assert!(engine.view(SHARD).unwrap().get(b"d").unwrap().is_some());
    engine.close().await;
    assert_eq!(engine.rewrite(&steps[0], None).unwrap(), None, "a closed engine starts no compaction");
}

#[tokio::test]
async fn compaction_frees_old_versions_only_after_their_retention() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    write_and_delete(&engine, &mut machine).await;
    compact(&engine);
    assert!(engine.estimated_bytes(SHARD) > 3 * VALUE_BYTES);
    apply(&mut machine, &[batch(3, Timestamp::from_millis(4_000_000), &[put(b"e", b"")])]).await;
    compact(&engine);
    assert!(engine.estimated_bytes(SHARD) < 2 * VALUE_BYTES);
}

#[tokio::test]
async fn a_renewal_reaches_back_to_a_retained_timestamp_only_in_its_newer_form() {
    let at = |second: u64| Timestamp::from_millis(second * 1000);
    for (retention, since, expected) in [
        (HOUR, Operation::SinceReadable { at: at(2) }, at(2)),
        (HOUR, Operation::Since { at: at(2) }, at(9)),
        (Duration::ZERO, Operation::SinceReadable { at: at(2) }, at(9)),
        (Duration::ZERO, Operation::Since { at: at(2) }, at(9)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = replica(dir.path(), retention);
        let command = |operations| Command { session: None, conditions: Vec::new(), operations };
        let brief = command(vec![Operation::PinSnapshot { keep_ms: 1000 }]);
        let renewal = command(vec![Operation::PinSnapshot { keep_ms: 1000 }, since]);
        let entries = [batch(1, at(2), &[brief]), batch(2, at(5), &[put(b"a", b"")]), batch(3, at(9), &[renewal])];
        apply(&mut machine, &entries).await;
        let pinned: Vec<_> = engine.pinned_snapshots(SHARD).iter().map(|pin| pin.at).collect();
        assert_eq!(pinned, [expected], "{retention:?}");
    }
}

#[tokio::test]
async fn an_idle_shard_needs_one_commit_to_drop_the_old_versions_of_an_ended_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    let at = |second: u64| Timestamp::from_millis(second * 1000);
    let command = |operations| Command { session: None, conditions: Vec::new(), operations };
    let is_due =
        |second| engine.replica_state(SHARD).unwrap().progress().is_release_due(at(second), Duration::ZERO, false);
    let value = incompressible(&mut Dice(1));
    let keys: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
    apply(&mut machine, &[batch(1, at(1), &keys.map(|key| put(key, &value)))]).await;
    assert!(!is_due(200), "without a snapshot there are no old versions");

    let snapshot = command(vec![Operation::PinSnapshot { keep_ms: 100_000 }]);
    let delete = command(keys.map(|key| Operation::Delete { key }).to_vec());
    apply(&mut machine, &[batch(2, at(2), &[snapshot]), batch(3, at(3), &[delete])]).await;
    compact(&engine);
    assert!(engine.estimated_bytes(SHARD) > 2 * VALUE_BYTES);
    assert!(!is_due(101), "the snapshot is still readable");
    assert!(is_due(102));

    apply(&mut machine, &[batch(4, at(200), &[command(Vec::new())])]).await;
    assert!(!is_due(400));
    compact(&engine);
    assert!(engine.estimated_bytes(SHARD) < VALUE_BYTES);
}
