//! A frozen shard still commits the steps that end transactions. Its watchers do not follow these timestamps, because
//! the shard that takes over the keys may use earlier ones.

use super::merge::halves;
use super::snapshots::{current, receive};
use super::split::{CHILD, KEY, cut, order};
use super::*;
use crate::admin_command::AdminCommand;
use crate::state_machine::SnapshotData;
use crate::transaction::Step;

const FROZEN_MS: u64 = 3_000_000;

/// Commits a transaction step, `ahead_ms` after the freeze.
fn commit_step(source: &StateMachine, index: u64, ahead_ms: u64) {
    let tag = SessionTag { client: ClientId(9), sequence: Sequence(index), lowest_unfinished: Sequence(1) };
    let forget = Command { session: Some(tag), ..command(Operation::Step(Step::Forget)) };
    reply_to(source, &batch(index, Timestamp::from_millis(FROZEN_MS + ahead_ms), &[forget]));
}

/// Returns a target and a frozen source, whose last command before the freeze changed no key.
async fn frozen(engine: &DataEngine, mut whole: StateMachine) -> [StateMachine; 2] {
    apply(&mut whole, &cut(91, 20)).await;
    let [target, mut source] = halves(engine, whole);
    reply_to(&source, &batch(1, Timestamp::from_millis(FROZEN_MS - 1), &[put(b"k7", b"before")]));
    commit_step(&source, 2, 0);
    apply(&mut source, &[order(3, &AdminCommand::Freeze { range_epoch: 1 })]).await;
    [target, source]
}

#[tokio::test]
async fn a_watcher_of_a_frozen_shard_receives_the_next_write_of_the_target() {
    for retention in [Duration::ZERO, HOUR] {
        let directory = tempfile::tempdir().unwrap();
        let (engine, whole) = replica(directory.path(), retention);
        let [mut target, source] = frozen(&engine, whole).await;
        let watcher = engine.follow(CHILD).unwrap();
        let early = watcher.reached();
        commit_step(&source, 4, 100);
        let piece = engine.piece(CHILD, 1, 0).unwrap().unwrap();
        commit_step(&source, 5, 300);
        let late = watcher.after(early, None, usize::MAX).unwrap();

        apply(&mut target, &[order(22, &AdminCommand::Absorb(piece))]).await;
        reply_to(&target, &batch(23, Timestamp::from_millis(FROZEN_MS + 1), &[put(b"k7", b"after")]));
        for position in [late.reached, early] {
            let found = engine.follow(SHARD).unwrap().after(position, Some(&late.range), usize::MAX).unwrap();
            let values: Vec<_> = found.changes.into_iter().map(|change| change.version.unwrap().value).collect();
            assert_eq!(values, ["after"], "after {position}");
        }
    }
}

#[tokio::test]
async fn the_position_of_a_frozen_shard_survives_a_snapshot_and_a_restart_until_the_thaw() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, whole) = newest_replica(directory.path(), Duration::ZERO);
    let [target, mut source] = frozen(&engine, whole).await;
    let position = |engine: &DataEngine, shard| engine.follow(shard).unwrap().reached().millis();
    commit_step(&source, 4, 300);
    apply(&mut source, &[order(5, &AdminCommand::Fence { range_epoch: 0 })]).await;
    assert_eq!(position(&engine, CHILD), FROZEN_MS);

    let (receiver, mut received) = newest_replica(other.path(), Duration::ZERO);
    let (meta, view) = current(&mut source).await;
    let snapshot = SnapshotData::Received(receive(&receiver, &meta, view).await);
    received.install_snapshot(&meta, snapshot).await.unwrap();
    assert_eq!(position(&receiver, SHARD), FROZEN_MS);

    drop((target, source));
    engine.flush().await.unwrap();
    engine.close().await;
    drop(engine);
    let engine = open(directory.path());
    assert_eq!(position(&engine, CHILD), FROZEN_MS);
    let thaw = AdminCommand::Thaw { range_epoch: 2, start: KEY.to_vec() };
    apply(&mut machine(&engine, CHILD), &[order(6, &thaw)]).await;
    assert_eq!(position(&engine, CHILD), FROZEN_MS + 300);
}
