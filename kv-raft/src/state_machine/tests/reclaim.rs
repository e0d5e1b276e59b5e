//! Compaction on demand frees the space of deleted rows and keeps what is still readable.

use super::*;

const VALUE_BYTES: u64 = 256 << 10;

fn incompressible(dice: &mut Dice) -> Vec<u8> {
    (0..VALUE_BYTES).map(|_| u8::try_from(dice.roll(256)).unwrap()).collect()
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
    let churn = engine.compact(SHARD).unwrap();
    assert_eq!((churn.deletions, Some(churn)), (3, engine.churn(SHARD)));
    assert!(engine.estimated_bytes(SHARD) < 2 * VALUE_BYTES);
    assert!(engine.view(SHARD).unwrap().get(b"d").unwrap().is_some());
    engine.close().await;
    assert!(engine.compact(SHARD).is_err(), "a closed engine starts no compaction");
}

#[tokio::test]
async fn compaction_frees_old_versions_only_after_their_retention() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    write_and_delete(&engine, &mut machine).await;
    engine.compact(SHARD).unwrap();
    assert!(engine.estimated_bytes(SHARD) > 3 * VALUE_BYTES);
    apply(&mut machine, &[batch(3, Timestamp::from_millis(4_000_000), &[put(b"e", b"")])]).await;
    engine.compact(SHARD).unwrap();
    assert!(engine.estimated_bytes(SHARD) < 2 * VALUE_BYTES);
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
    engine.compact(SHARD).unwrap();
    assert!(engine.estimated_bytes(SHARD) > 2 * VALUE_BYTES);
    assert!(!is_due(101), "the snapshot is still readable");
    assert!(is_due(102));

    apply(&mut machine, &[batch(4, at(200), &[command(Vec::new())])]).await;
    assert!(!is_due(400));
    engine.compact(SHARD).unwrap();
    assert!(engine.estimated_bytes(SHARD) < VALUE_BYTES);
}
