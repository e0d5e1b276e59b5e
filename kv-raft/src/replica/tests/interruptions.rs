//! Tests of proposals and membership changes that a new leader, a cancelled caller or a pause interrupts.

use super::*;
use crate::replica::MembershipError;

/// Returns timeouts that never expire during a test.
fn without_timeouts() -> Timing {
    Timing { election_max: HOUR, hibernate_after: None, ..Timing::default() }
}

fn last_log_id(replica: &Replica) -> LogId {
    replica.log.bounds().last_log_id.unwrap()
}

/// Runs `work` on a leader whose disk is stalled, and lets a new leader overwrite the entry that `work` appends.
async fn deposed_during<T>(work: impl AsyncFnOnce(&Replica) -> T) -> T {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &without_timeouts());
    let replica = lead(&context).await;
    let stalled_disk = engines.0.fault().hold();
    let before = last_log_id(&replica);
    let depose = async {
        until("the entry is appended", || last_log_id(&replica) != before).await;
        let vote = Vote::new_committed(1000, 2);
        let entry = Entry { log_id: LogId::new(vote.leader_id, before.index + 1), payload: EntryPayload::Blank };
        let leader_commit = Some(entry.log_id);
        let request = AppendEntriesRequest { vote, prev_log_id: Some(before), entries: vec![entry], leader_commit };
        let resume_disk = async {
            let is_deposed = || replica.log.recent_vote().is_some_and(|(saving, _)| saving == vote);
            until("the new leader's vote is being saved", is_deposed).await;
            drop(stalled_disk);
        };
        let (appended, ()) = tokio::join!(replica.raft.append_entries(request), resume_disk);
        assert!(appended.unwrap().is_ok());
    };
    let (result, ()) = tokio::join!(tokio::time::timeout(HANG_TIMEOUT, work(&*replica)), depose);
    end(context, Arc::clone(&replica)).await;
    result.expect("the caller gets a result")
}

/// The deposed leader cannot know whether another replica has its entry, and may still commit it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_and_range_changes_of_a_deposed_leader_have_an_unknown_outcome() {
    let added = deposed_during(async |replica: &Replica| replica.add_learner(ReplicaId(3), NodeId(3)).await).await;
    assert_eq!(added, Err(MembershipError::OutcomeUnknown));
    let fenced = deposed_during(async |replica: &Replica| replica.fence_all().await).await;
    assert_eq!(fenced, Err(MembershipError::OutcomeUnknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_whose_no_op_is_overwritten_is_redirected_to_the_next_leader() {
    let reach = async |replica: &Replica| {
        let at = Timestamp(replica.view().unwrap().last_commit().0 + 1);
        replica.reach(at).await
    };
    assert_eq!(deposed_during(reach).await, Err(ReadError::NotLeader { leader: None }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_membership_change_blocks_the_next_until_it_is_committed() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &without_timeouts());
    let replica = lead(&context).await;
    let stalled_disk = engines.0.fault().hold();
    let before = last_log_id(&replica);
    tokio::select! {
        added = replica.add_learner(ReplicaId(2), NodeId(2)) => panic!("it ended before it was durable: {added:?}"),
        () = until("the entry is appended", || last_log_id(&replica) != before) => {}
    }
    let next = tokio::time::timeout(HANG_TIMEOUT, replica.add_learner(ReplicaId(3), NodeId(3))).await;
    assert_eq!(next.unwrap(), Err(MembershipError::Busy));

    drop(stalled_disk);
    replica.wait_applied(before.index + 1).await.unwrap();
    replica.add_learner(ReplicaId(3), NodeId(3)).await.unwrap();
    until("both learners are members", || replica.status().learners.len() == 2).await;
    end(context, replica).await;
}

/// A leader transfer pauses proposals, so that its target has every entry. Here the transfer has no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_appends_nothing_and_queued_writes_continue_after_it() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &without_timeouts());
    let replica = lead(&context).await;
    let before = last_log_id(&replica);
    let mut write = Box::pin(replica.propose(put()));
    let pause = async {
        assert!((&mut write).now_or_never().is_none());
        assert_eq!(replica.fence_all().await, Err(MembershipError::Busy));
        assert_eq!(last_log_id(&replica), before);
    };
    replica.without_proposals(pause).await;
    tokio::time::timeout(HANG_TIMEOUT, write).await.expect("no other write is needed to resume").unwrap();
    end(context, replica).await;
}
