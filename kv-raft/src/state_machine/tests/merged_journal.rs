//! A merge carries the journal over, so that a watcher that is behind continues without a gap.

use kv_proto::levels::{MERGED_CHANGE_BUFFERS, MERGED_JOURNALS};

use super::changes::{Versions, cut_with_past, noted};
use super::snapshots::{current, receive};
use super::split::{CHILD, KEY, order};
use super::*;
use crate::admin_command::{AdminCommand, MergePiece, PieceJournal, Split};
use crate::data_engine::DataError;
use crate::state_machine::SnapshotData;
use crate::state_machine::merge::CARRIED_PIECES_MAX;

/// A replica with the index of its last entry.
struct Shard {
    id: ShardId,
    machine: StateMachine,
    index: u64,
}

impl Shard {
    fn new(engine: &DataEngine, id: ShardId) -> Self {
        Self { id, machine: machine(engine, id), index: 0 }
    }

    async fn order(&mut self, next: &AdminCommand) {
        self.index += 1;
        apply(&mut self.machine, &[order(self.index, next)]).await;
    }

    /// Writes and deletes keys of both shards, of which this one accepts its own. Both shards use the same timestamps.
    fn write(&mut self, dice: &mut Dice, from_ms: u64) {
        for step in 0..40 {
            let (key, value) = (random_key(dice), format!("{from_ms}:{step}"));
            let mut command = put(&key, value.as_bytes());
            if dice.roll(4) == 0 {
                command.operations = vec![Operation::Delete { key: &key }];
            }
            self.commit(from_ms + step, command);
        }
    }

    async fn split(&mut self, engine: &DataEngine, key: &[u8], child: ShardId) -> Self {
        let split = Split { key: key.to_vec(), child: child.0, range_epoch: self.range_epoch(engine), leader: 1 };
        self.order(&AdminCommand::SplitWithJournal(split)).await;
        Self::new(engine, child)
    }

    async fn absorb(&mut self, engine: &DataEngine, giver: &mut Self, journal_bytes_max: usize) {
        giver.order(&AdminCommand::Freeze { range_epoch: giver.range_epoch(engine) }).await;
        let piece = engine.piece(giver.id, self.range_epoch(engine), 0).unwrap().unwrap();
        let journal = engine.piece_journal(giver.id, &piece, journal_bytes_max).unwrap();
        let bytes = [piece.to_bytes(), journal.to_bytes()].concat();
        assert_eq!(AdminCommand::absorbing(&[&bytes[..], &[0]].concat()), None);
        self.order(&AdminCommand::absorbing(&bytes).unwrap()).await;
        if piece.end[..] != engine.view(giver.id).unwrap().range().end()[..] {
            giver.order(&AdminCommand::Thaw { range_epoch: giver.range_epoch(engine), start: piece.end }).await;
        }
    }

    fn commit(&mut self, at_ms: u64, command: Command<'_>) {
        self.index += 1;
        reply_to(&self.machine, &batch(self.index, Timestamp::from_millis(at_ms), &[command]));
    }

    fn range_epoch(&self, engine: &DataEngine) -> u64 {
        engine.replica_state(self.id).unwrap().progress().range_epoch
    }
}

/// Two shards from one split, both written to since.
async fn halves(engine: &DataEngine, dice: &mut Dice) -> (Shard, Shard) {
    engine.create(new_replica(SHARD, 1, HOUR)).unwrap();
    let mut left = Shard::new(engine, SHARD);
    let entries = cut_with_past(dice.roll(1000), 60);
    apply(&mut left.machine, &entries).await;
    left.index = entries.len() as u64;
    let mut right = Shard::new(engine, CHILD);
    left.write(dice, 3_000_000);
    right.write(dice, 3_000_000);
    (left, right)
}

fn changes_of(engine: &DataEngine, shards: &[&Shard]) -> Versions {
    shards.iter().flat_map(|shard| noted(engine, shard.id, Timestamp(0))).collect()
}

/// Checks that a reader continues from every timestamp with exactly the later changes.
fn assert_continues(engine: &DataEngine, shard: ShardId, all: &Versions, from: Timestamp) {
    let places = all.keys().map(|(position, _)| *position).filter(|position| *position >= from).step_by(7);
    for after in [from].into_iter().chain(places) {
        let mut later = all.clone();
        later.retain(|(position, _), _| *position > after);
        assert_eq!(noted(engine, shard, after), later, "after {after}");
    }
}

#[tokio::test]
async fn changes_from_before_a_merge_are_read_in_order_after_a_restart_and_from_a_snapshot() {
    for seed in 0..3 {
        let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (engine, dice) = (open(directory.path()), &mut Dice(seed));
        let (mut left, mut right) = halves(&engine, dice).await;
        let before = changes_of(&engine, &[&left, &right]);
        left.absorb(&engine, &mut right, usize::MAX).await;
        assert_continues(&engine, SHARD, &before, Timestamp(0));
        let view = engine.view(SHARD).unwrap();
        let page = view.changes_after(Timestamp(0), &KeyRange::all(), usize::MAX).unwrap().changes;
        assert!(
            page.is_sorted_by(|a, b| (a.position, &a.key) < (b.position, &b.key)),
            "in order, and each change once"
        );
        drop((view, right));
        engine.destroy(CHILD).unwrap();

        left.write(dice, 3_100_000);
        let all = changes_of(&engine, &[&left]);
        assert!(all.len() > before.len() && before.iter().all(|(change, value)| all.get(change) == Some(value)));
        let receiver = open(other.path());
        for node in [&engine, &receiver] {
            node.note_level(MERGED_JOURNALS).unwrap();
            node.set_level(MERGED_JOURNALS);
        }
        let range_epoch = left.range_epoch(&engine);
        receiver.create(NewReplica { range_epoch, ..new_replica(SHARD, 1, HOUR) }).unwrap();
        let (meta, view) = current(&mut left.machine).await;
        let snapshot = SnapshotData::Received(receive(&receiver, &meta, view).await);
        machine(&receiver, SHARD).install_snapshot(&meta, snapshot).await.unwrap();
        assert_continues(&receiver, SHARD, &all, Timestamp(0));
        assert_eq!(receiver.checksum(SHARD).unwrap(), engine.checksum(SHARD).unwrap());

        drop(left);
        engine.flush().await.unwrap();
        engine.close().await;
        drop(engine);
        assert_continues(&open(directory.path()), SHARD, &all, Timestamp(0));
    }
}

#[tokio::test]
async fn carried_changes_survive_later_splits_and_merges_and_change_no_other_shard() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, dice) = (open(directory.path()), &mut Dice(7));
    let (mut left, mut middle) = halves(&engine, dice).await;
    let mut right = middle.split(&engine, b"k8", ShardId(9)).await;
    let all = changes_of(&engine, &[&left, &middle, &right]);
    let checksum = engine.checksum(right.id).unwrap();
    left.absorb(&engine, &mut middle, usize::MAX).await;
    assert_eq!(engine.checksum(right.id).unwrap(), checksum, "it shares the journals of both");

    let mut again = left.split(&engine, KEY, ShardId(10)).await;
    assert_eq!(changes_of(&engine, &[&left, &again, &right]), all);
    for shard in [&mut left, &mut again, &mut right] {
        shard.write(dice, 3_100_000);
    }
    let all = changes_of(&engine, &[&left, &again, &right]);
    again.absorb(&engine, &mut right, usize::MAX).await;
    left.absorb(&engine, &mut again, usize::MAX).await;
    assert_continues(&engine, SHARD, &all, Timestamp(0));
}

#[tokio::test]
async fn a_journal_that_does_not_fit_keeps_its_newest_changes_and_reports_the_gap() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path());
    let (mut left, mut right) = halves(&engine, &mut Dice(8)).await;
    let all = changes_of(&engine, &[&left, &right]);
    let newest = *changes_of(&engine, &[&right]).keys().last().map(|(position, _)| position).unwrap();
    left.absorb(&engine, &mut right, 100).await;
    let view = engine.view(SHARD).unwrap();
    let Err(DataError::TooOld { oldest, .. }) = view.journal_complete_since(Timestamp(0)) else {
        panic!("there is no gap")
    };
    assert!(oldest < newest);
    assert!(view.journal_complete_since(Timestamp(oldest.0 - 1)).is_err());
    assert_continues(&engine, SHARD, &all, oldest);
}

#[tokio::test]
async fn a_merge_of_several_pieces_keeps_the_writes_between_them() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, dice) = (open(directory.path()), &mut Dice(9));
    let (mut left, mut right) = halves(&engine, dice).await;
    let large = vec![b'v'; 1_000_000];
    for key in [b"k5~", b"k6~", b"k7~", b"k8~", b"k9~"] {
        right.commit(3_050_000, put(key, &large));
    }
    let mut all = Versions::new();
    let mut pieces = 0;
    while !engine.view(SHARD).unwrap().range().end().is_empty() {
        pieces += 1;
        left.write(dice, 3_100_000 + pieces * 100);
        right.write(dice, 3_100_000 + pieces * 100);
        all.extend(changes_of(&engine, &[&left, &right]));
        left.absorb(&engine, &mut right, usize::MAX).await;
    }
    assert_eq!(pieces, 3);
    assert!(noted(&engine, SHARD, Timestamp(0)) == all);
}

#[tokio::test]
async fn a_piece_reads_a_bounded_part_of_a_long_journal() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path());
    let (_left, mut right) = halves(&engine, &mut Dice(10)).await;
    for round in 0..11 {
        let keys: Vec<_> = (0..10_000).map(|key| format!("z{round}:{key}")).collect();
        let operations = keys.iter().map(|key| Operation::Put { key: key.as_bytes(), value: b"" }).collect();
        right.commit(3_100_000 + round, Command { operations, ..put(b"", b"") });
    }
    let last_commit = engine.view(CHILD).unwrap().last_commit().0;
    let piece = MergePiece { start: KEY.to_vec(), last_commit, ..MergePiece::default() };
    let journal = engine.piece_journal(CHILD, &piece, usize::MAX).unwrap();
    assert_eq!((journal.entries.len(), journal.complete_after), (10, Timestamp::from_millis(3_100_000).0));
}

#[tokio::test]
async fn positions_after_the_last_change_of_both_shards_stay_valid_in_the_merged_shard() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path());
    engine.note_level(MERGED_CHANGE_BUFFERS).unwrap();
    engine.set_level(MERGED_CHANGE_BUFFERS);
    let (mut left, mut right) = halves(&engine, &mut Dice(12)).await;
    let hour_ms = |hour: u64| hour * 3_600_000;
    let nothing = || Command { operations: Vec::new(), ..put(b"", b"") };
    right.commit(hour_ms(2), put(b"z", b"last"));
    right.commit(hour_ms(4), nothing());
    left.commit(hour_ms(6), nothing());
    right.order(&AdminCommand::Freeze { range_epoch: right.range_epoch(&engine) }).await;
    let piece = engine.encoded_piece(CHILD, left.range_epoch(&engine), 0).unwrap().unwrap();
    left.order(&AdminCommand::absorbing(&piece).unwrap()).await;

    let changes_after = |hour| {
        let position = Timestamp::from_millis(hour_ms(hour));
        let found = engine.view(SHARD).unwrap().changes_after(position, &KeyRange::all(), usize::MAX);
        found.ok().map(|found| found.changes.len())
    };
    assert_eq!([1, 2, 4, 6].map(changes_after), [None, Some(0), Some(0), Some(0)]);
    left.commit(hour_ms(9), put(b"z", b"new"));
    assert_eq!([1, 2, 4, 6].map(changes_after), [None, Some(1), Some(1), Some(1)]);
}

#[tokio::test]
async fn the_entries_of_the_oldest_pieces_are_given_up_and_reported_as_a_gap() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path());
    let (mut left, _right) = halves(&engine, &mut Dice(11)).await;
    let mut start = KEY.to_vec();
    let mut merges = Vec::new();
    for number in 0..=CARRIED_PIECES_MAX {
        assert_eq!(engine.view(SHARD).unwrap().journal_complete_since(Timestamp(0)), Ok(()));
        let end = format!("l{number:04}").into_bytes();
        let mut row = Vec::new();
        crate::data_engine::rows::write_changed_key(&mut row, &start);
        let journal = PieceJournal { complete_after: 0, entries: vec![(1, row)] };
        let piece =
            MergePiece { range_epoch: left.range_epoch(&engine), start, end: end.clone(), ..MergePiece::default() };
        left.order(&AdminCommand::AbsorbWithJournal(piece, journal)).await;
        merges.push(engine.view(SHARD).unwrap().last_commit());
        start = end;
    }
    assert_eq!(engine.replica_state(SHARD).unwrap().progress().merges[..], merges[1..]);
    let gap = DataError::TooOld { asked: Timestamp(0), oldest: merges[0] };
    assert_eq!(engine.view(SHARD).unwrap().journal_complete_since(Timestamp(0)), Err(gap));
}
