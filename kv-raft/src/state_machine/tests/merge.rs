//! After a merge, the target shard holds and serves the data of both shards.

use super::crash::copy_data_directory;
use super::split::{CHILD, KEY, cut, keys_of, order};
use super::*;
use crate::admin_command::{AdminCommand, MergePiece};
use crate::command::{Expiry, Lifetime, Reply};
use crate::data_engine::DataError;

/// Has the second half cede to the first, which is at this range epoch; whatever of it is left is thawed.
pub(super) async fn join(
    engine: &DataEngine,
    halves: &mut [StateMachine; 2],
    at: [u64; 2],
    epochs: [u64; 2],
) -> MergePiece {
    let [whole, half] = halves;
    apply(half, &[order(at[1], &AdminCommand::Freeze { range_epoch: epochs[1] })]).await;
    let piece = engine.piece(CHILD, epochs[0], 0).unwrap().unwrap();
    assert_eq!(AdminCommand::absorbing(&piece.to_bytes()), Some(AdminCommand::Absorb(piece.clone())));
    apply(whole, &[order(at[0], &AdminCommand::Absorb(piece.clone()))]).await;
    piece
}

pub(super) fn halves(engine: &DataEngine, whole: StateMachine) -> [StateMachine; 2] {
    [whole, machine(engine, CHILD)]
}

#[tokio::test]
async fn merging_the_halves_of_a_split_restores_the_original_shard() {
    for retention in [Duration::ZERO, HOUR] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut whole) = replica(dir.path(), retention);
        apply(&mut whole, &cut(51, 100)).await;
        let mut halves = halves(&engine, whole);
        let tag = SessionTag { client: ClientId(9), sequence: Sequence(3), lowest_unfinished: Sequence(1) };
        let tagged = |value| Command { session: Some(tag), ..put(b"k7", value) };
        let stamp = Timestamp::from_millis(3_000_000);
        let first = reply_to(&halves[1], &batch(1, stamp, &[tagged(b"once"), put(b"k8", b"then")]));
        let then = engine.view(CHILD).unwrap().last_commit();
        reply_to(&halves[1], &batch(2, stamp, &[put(b"k8", b"later")]));
        // Both are at one time, by which the same keys have expired.
        reply_to(&halves[0], &batch(102, stamp, &[put(b"a", b"now")]));
        let before = [keys_of(&engine, SHARD), keys_of(&engine, CHILD)].concat();
        let last = engine.view(CHILD).unwrap().last_commit();

        join(&engine, &mut halves, [103, 3], [1, 1]).await;
        let reply = |machine: &StateMachine, index, command: Command<'_>| {
            reply_to(machine, &batch(index, stamp, &[command])).0.pop().unwrap()
        };
        assert_eq!(keys_of(&engine, SHARD), before);
        assert_eq!(reply(&halves[1], 4, put(b"k7", b"lost")), Reply::Moved);
        assert_eq!(engine.view(CHILD).unwrap().get(b"k7"), Err(DataError::RangeChanged));
        assert_eq!(reply(&halves[0], 104, tagged(b"twice")), first.0[0], "a write that was sent again is applied once");
        let joined = engine.view(SHARD).unwrap();
        assert_eq!(joined.get(b"k7").unwrap().unwrap().value, "once");
        if retention == HOUR {
            assert_eq!(joined.get_at(b"k8", then).unwrap().unwrap().value, "then");
        }
        let written = reply(&halves[0], 105, put(b"k8", b"last"));
        assert!(matches!(written, Reply::Written { commit, .. } if commit > last), "{written:?}");

        // The rows of the old half go with it, and none of those that were copied.
        let sum = engine.checksum(SHARD).unwrap();
        let [_whole, half] = halves;
        drop((half, joined));
        engine.destroy(CHILD).unwrap();
        engine.flush().await.unwrap();
        assert_eq!(engine.checksum(SHARD).unwrap(), sum);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_replays_a_merge_identically_after_a_crash() {
    let entries = cut(52, 80);
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &entries).await;
    engine.flush().await.unwrap();
    let mut halves = halves(&engine, whole);
    let piece = join(&engine, &mut halves, [82, 1], [1, 1]).await;
    let after = batch(83, Timestamp::from_millis(4_000_000), &[put(b"k9", b"after")]);
    apply(&mut halves[0], std::slice::from_ref(&after)).await;
    let sum = engine.checksum(SHARD).unwrap();
    let crashed = tempfile::tempdir().unwrap();
    copy_data_directory(&engine, crashed.path());
    let engine = open(crashed.path());
    let mut whole = machine(&engine, SHARD);
    assert_eq!(whole.applied_state().await.unwrap().0, Some(log_id(81)));
    apply(&mut whole, &[order(82, &AdminCommand::Absorb(piece)), after]).await;
    assert_eq!(engine.checksum(SHARD).unwrap(), sum);
}

#[tokio::test]
async fn a_late_merge_piece_is_rejected_and_the_frozen_shard_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &cut(53, 60)).await;
    let mut halves = halves(&engine, whole);
    apply(&mut halves[0], &[order(62, &AdminCommand::Fence { range_epoch: 1 })]).await;
    let sums = [SHARD, CHILD].map(|shard| keys_of(&engine, shard));
    join(&engine, &mut halves, [63, 1], [1, 1]).await;
    let thaw = |range_epoch| AdminCommand::Thaw { range_epoch, start: KEY.to_vec() };
    apply(&mut halves[1], &[order(2, &thaw(1))]).await;
    assert!(engine.replica_state(CHILD).unwrap().progress().frozen, "of another time");
    apply(&mut halves[1], &[order(3, &thaw(2))]).await;
    assert_eq!([SHARD, CHILD].map(|shard| keys_of(&engine, shard)), sums);
    let stamp = Timestamp::from_millis(3_000_000);
    assert!(matches!(reply_to(&halves[1], &batch(4, stamp, &[put(b"k7", b"on")])).0[..], [Reply::Written { .. }]));
}

#[tokio::test]
async fn a_large_shard_is_merged_in_pieces_that_keep_the_versions_of_a_key_together() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &cut(54, 20)).await;
    let mut halves = halves(&engine, whole);
    let (stamp, value) = (Timestamp::from_millis(3_000_000), vec![7; 300_000]);
    for at in 0..40_u64 {
        // Each twice, so that there are old versions as well.
        reply_to(&halves[1], &batch(at + 1, stamp, &[put(format!("k6{:02}", at / 2).as_bytes(), &value)]));
    }
    let before = [keys_of(&engine, SHARD), keys_of(&engine, CHILD)].concat();
    let (mut at, mut epochs, mut pieces) = ([22, 41], [1, 1], 0);
    loop {
        let piece = join(&engine, &mut halves, at, epochs).await;
        assert!(piece.to_bytes().len() < 5 << 20);
        (at, epochs, pieces) = ([at[0] + 1, at[1] + 2], [epochs[0] + 1, epochs[1] + 2], pieces + 1);
        if piece.end.is_empty() {
            break;
        }
        apply(
            &mut halves[1],
            &[order(at[1] - 1, &AdminCommand::Thaw { range_epoch: epochs[1] - 1, start: piece.end })],
        )
        .await;
        assert_eq!([keys_of(&engine, SHARD), keys_of(&engine, CHILD)].concat(), before);
    }
    assert!(pieces > 2, "{pieces}");
    assert_eq!(keys_of(&engine, SHARD), before);
}

#[tokio::test]
async fn a_lease_keeps_its_remaining_ttl_through_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    apply(&mut whole, &cut(55, 30)).await;
    let mut halves = halves(&engine, whole);
    let lease = Operation::PutUntil { key: b"k7", value: b"owner", expiry: Expiry::OwnedLease { ms: 5_000, owner: 7 } };
    let lease = Command { session: None, conditions: Vec::new(), operations: vec![lease] };
    // One half has lived longer than the other.
    for second in 0..60 {
        reply_to(&halves[1], &batch(second + 1, Timestamp::from_millis(3_000_000 + second * 1000), &[]));
    }
    reply_to(&halves[1], &batch(61, Timestamp::from_millis(3_060_000), &[lease]));
    join(&engine, &mut halves, [32, 62], [1, 1]).await;
    let left = |shard| {
        let view = engine.view(shard).unwrap();
        let Lifetime::Lease { until, owner: 7 } = view.leased().unwrap().pop().unwrap().1 else {
            panic!("it is a lease of user 7")
        };
        until - view.session_clock().now().0
    };
    assert_eq!(left(SHARD), 5_000);
}
