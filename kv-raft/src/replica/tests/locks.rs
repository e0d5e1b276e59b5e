//! Tests of the handoff of a transaction's locks.

use kv_proto::ids::{ClientId, Sequence};
use kv_proto::timestamp::Timestamp;
use tempfile::TempDir;

use super::*;
use crate::command::{Expiry, Reply, SessionTag};
use crate::replica::LockRelease;
use crate::transaction::{Commit, Step, encode_participants};

const TAG: SessionTag = SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) };

/// Starts the only replica of a shard, at the newest feature level.
async fn leader() -> (TempDir, RaftContext, Arc<Replica>) {
    let directory = tempfile::tempdir().unwrap();
    let context = context(&engines(directory.path()), &Timing::default());
    context.follow_level(NEWEST, NEWEST).await.unwrap();
    let replica = lead(&context).await;
    (directory, context, replica)
}

#[tokio::test]
async fn a_write_that_is_handed_a_lock_shares_the_entry_that_releases_it() {
    let (_directory, context, replica) = leader().await;
    let holders = [TAG.transaction()];
    let participants = encode_participants(&[ShardId(99), replica.shard()]);
    let propose = |session, operations| {
        replica.propose(EncodedCommand::new(&Command { session, conditions: Vec::new(), operations }))
    };
    let put = |value: &'static [u8]| Operation::Put { key: b"key", value };
    let prepare = Step::Prepare { participants: &participants, began: Timestamp(1), latest: Timestamp::MAX };
    let prepared = propose(Some(TAG), vec![Operation::Step(prepare), put(b"holder")]).await.unwrap();
    let Reply::Prepared(prepared) = prepared else { panic!("{prepared:?}") };

    // If the finish step is lost, the lock holds, and later waiters do not see the handoff.
    replica.hand_off_locks(TAG.transaction());
    assert_eq!(propose(None, vec![put(b"early")]).await.unwrap(), Reply::Locked);
    let mut waiter = Box::pin(replica.released_or_handed_off(&holders));
    assert_eq!((&mut waiter).now_or_never(), None);

    let applied = || replica.view().unwrap().applied().unwrap().index;
    let before = applied();
    let commit = Some(Commit { at: prepared.commit, otherwise: false });
    let mut finish = Box::pin(propose(Some(TAG), vec![Operation::Step(Step::Finish { commit })]));
    assert!((&mut finish).now_or_never().is_none());
    replica.hand_off_locks(TAG.transaction());
    assert_eq!(waiter.now_or_never(), Some(LockRelease::Queued));
    propose(None, vec![put(b"waiter")]).await.unwrap();
    finish.await.unwrap();
    assert_eq!(applied(), before + 1);
    assert_eq!(replica.view().unwrap().get(b"key").unwrap().unwrap().value, "waiter");
    end(context, replica).await;
}

#[tokio::test]
async fn the_deletion_of_an_expired_key_has_priority_until_its_lock_is_released() {
    let (_directory, context, replica) = leader().await;
    let participants = encode_participants(&[ShardId(99), replica.shard()]);
    let propose = |session, operations| {
        replica.propose(EncodedCommand::new(&Command { session, conditions: Vec::new(), operations }))
    };
    // Far in the future, so that the leader does not delete the key by itself, and the holder never counts as stuck.
    let later = Timestamp::from_millis(replica.stamp().unwrap().millis() + HOUR.as_millis() as u64);
    propose(None, vec![Operation::PutUntil { key: b"key", value: b"v", expiry: Expiry::At(later.millis()) }])
        .await
        .unwrap();
    let prepare = Step::Prepare { participants: &participants, began: later, latest: Timestamp::MAX };
    propose(Some(TAG), vec![Operation::Step(prepare), Operation::Delete { key: b"key" }]).await.unwrap();

    assert!(replica.await_expired_keys(&[b"other"]).now_or_never().unwrap().is_none());
    let applied = || replica.view().unwrap().applied().unwrap().index;
    let before = applied();
    let operations = [Operation::Collect { key: b"key", expired: later }];
    let mut deletion = Box::pin(replica.collect(&operations, 1));
    assert!((&mut deletion).now_or_never().is_none());
    assert!(replica.has_waiting_readers());
    let mut abort = Box::pin(propose(Some(TAG), vec![Operation::Step(Step::Finish { commit: None })]));
    assert!((&mut abort).now_or_never().is_none());
    replica.hand_off_locks(TAG.transaction());
    deletion.await.unwrap();
    abort.await.unwrap();
    assert_eq!(applied(), before + 1);
    assert!(!replica.has_waiting_readers());
    end(context, replica).await;
}

/// The client may know of the commit already.
#[tokio::test]
async fn the_choice_of_a_split_key_waits_for_the_keys_of_a_prepared_transaction() {
    let (_directory, context, replica) = leader().await;
    let participants = encode_participants(&[ShardId(99), replica.shard()]);
    let propose = |operations| {
        replica.propose(EncodedCommand::new(&Command { session: Some(TAG), conditions: Vec::new(), operations }))
    };
    let put = |key: &'static [u8]| Operation::Put { key, value: b"v" };
    let prepare = Step::Prepare { participants: &participants, began: Timestamp(1), latest: Timestamp::MAX };
    let prepared = propose(vec![Operation::Step(prepare), put(b"a"), put(b"b")]).await.unwrap();
    let Reply::Prepared(prepared) = prepared else { panic!("{prepared:?}") };

    let mut middle = Box::pin(replica.middle());
    assert!((&mut middle).now_or_never().is_none());
    let commit = Some(Commit { at: prepared.commit, otherwise: false });
    propose(vec![Operation::Step(Step::Finish { commit })]).await.unwrap();
    assert_eq!(middle.await.unwrap().as_deref(), Some(&b"b"[..]));
    end(context, replica).await;
}
