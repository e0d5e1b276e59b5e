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
