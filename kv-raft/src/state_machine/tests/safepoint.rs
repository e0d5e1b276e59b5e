//! The no-ops of an idle shard release its old versions and inherited journals, and then stop.

use super::split::{CHILD, KEY, order};
use super::*;
use crate::admin_command::{AdminCommand, Split};

fn at(minute: u64) -> Timestamp {
    Timestamp::from_millis(minute * 60_000)
}

fn no_op() -> Command<'static> {
    Command { session: None, conditions: Vec::new(), operations: Vec::new() }
}

/// Acts as the leader from minute `from` on, and returns the minutes of its no-ops.
fn releases(engine: &DataEngine, shard: ShardId, machine: &StateMachine, from: u64) -> Vec<u64> {
    let replica_state = engine.replica_state(shard).unwrap();
    let mut minutes = Vec::new();
    for minute in from..1000 {
        if replica_state.progress().is_release_due(at(minute), replica_state.retention(), false) {
            reply_to(machine, &batch(minute, at(minute), &[no_op()]));
            minutes.push(minute);
        }
    }
    minutes
}

#[tokio::test]
async fn an_idle_shard_releases_in_steps_and_then_sleeps_even_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, whole) = replica(dir.path(), HOUR);
    for minute in 100..=115 {
        reply_to(&whole, &batch(minute, at(minute), &[put(b"a", b"1")]));
    }
    assert_eq!(releases(&engine, SHARD, &whole, 116), [166, 172, 175]);
    reply_to(&whole, &batch(500, at(500), &[no_op()]));
    assert!(engine.view(SHARD).unwrap().journal_complete_since(at(115)).is_ok(), "a watcher has missed nothing");
    engine.flush().await.unwrap();
    engine.close().await;
    drop((whole, engine));
    let progress = open(dir.path()).replica_state(SHARD).unwrap().progress();
    assert!(!progress.is_release_due(at(9000), HOUR, true));
}

#[tokio::test]
async fn an_idle_split_child_gives_up_the_journal_of_its_parent() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut whole) = replica(dir.path(), HOUR);
    let split = AdminCommand::SplitWithJournal(Split { key: KEY.to_vec(), child: CHILD.0, range_epoch: 0, leader: 1 });
    let entries =
        [membership(1, &[1]), batch(2, at(10), &[put(b"k7", b"1")]), batch(3, at(20), &[no_op()]), order(4, &split)];
    apply(&mut whole, &entries).await;
    let inherited = || engine.replica_state(CHILD).unwrap().progress().inherited.rows().len();
    assert_eq!(inherited(), 1);
    assert_eq!(releases(&engine, CHILD, &machine(&engine, CHILD), 40), [70]);
    assert_eq!(inherited(), 0);
}
