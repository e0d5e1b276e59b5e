//! Tests of writes that wait for flow control or a commit group, and of appends that flow control refuses.

use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant as Deadline;

use super::*;
use crate::command::CommandBatch;
use crate::flow::{WriteClass, WriteRates};
use crate::replica::PacedWrite;
use crate::transport::messages::encode_append;

/// Returns a write of 1 MiB that may wait for this long.
fn large_write(wait: Duration) -> PacedWrite {
    let wait_until = Deadline::now() + wait;
    PacedWrite { class: WriteClass::Regular, client: None, bytes: 1 << 20, copied_values: 0, wait_until }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paced_write_waits_until_its_deadline_or_until_the_rate_admits_it() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &Timing::default());
    // Without a leader the node takes no writes, so no measurement of its backlog replaces the rates set below.
    let replica = start(&context).await;
    let voters = || replica.raft.server_metrics().borrow_watched().membership_config.membership().voter_ids().count();
    until("the replica knows its voters", || voters() == 3).await;
    let set_rate = |rate: u64| context.transport().set_write_rates(WriteRates::from_wire([rate; 2]));

    // A rate of 0 is unlimited.
    for next_rate in [0, 1 << 30] {
        set_rate(1);
        assert_eq!(replica.pace(large_write(Duration::ZERO)).await, Err(NodeId(1)));

        let mut waiting = Box::pin(replica.pace(large_write(HANG_TIMEOUT)));
        assert_eq!((&mut waiting).now_or_never(), None, "the write must wait");
        set_rate(next_rate);
        assert_eq!(waiting.await, Ok(()), "at a rate of {next_rate}");
    }
    end(context, replica).await;
}

#[tokio::test]
async fn a_burst_of_writes_is_measured_before_the_next_interval() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &Timing::default());
    let replica = start(&context).await;
    // The paused clock stands still while this task keeps yielding, so at most one tick is still due.
    tokio::time::pause();
    let began = std::time::Instant::now();
    let is_limited = || context.transport().write_rates(NodeId(1)).unwrap().regular.is_some();
    for _ in 0..5 {
        // A measurement finds no backlog, and so lifts these rates.
        context.transport().set_write_rates(WriteRates::from_wire([1; 2]));
        assert!(is_limited());
        replica.context.count_log_bytes(usize::try_from(engines.1.flush_bytes()).unwrap());
        while is_limited() {
            assert!(began.elapsed() < HANG_TIMEOUT, "the backlog was not measured");
            tokio::task::yield_now().await;
        }
    }
    tokio::time::resume();
    end(context, replica).await;
}

/// Sends the follower entry `index`, with this operation, while its limit on written bytes is `refuse_from`.
async fn append_at_limit(
    follower: &Arc<Replica>,
    refuse_from: u64,
    index: u64,
    operation: Operation<'_>,
) -> Result<(), String> {
    let vote = Vote::new_committed(5, 2);
    let log_id = |index| LogId::new(vote.leader_id, index);
    let operations = vec![operation];
    let command = EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations });
    let payload = EntryPayload::Normal(CommandBatch::new(Timestamp(1), &[command]));
    let (prev_log_id, entries) = (index.checked_sub(1).map(log_id), vec![Entry { log_id: log_id(index), payload }]);
    let body = encode_append(&AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None });
    let limit = &follower.context.pacer.refuse_from;
    loop {
        limit.store(refuse_from, Ordering::SeqCst);
        let from = Origin { node: NodeId(2), replica: ReplicaId(2), waives_lease: false };
        let response = Arc::clone(follower).handle(from, FrameKind::Append, body.clone()).await;
        // A measurement of the real backlog, which is empty, may have removed the limit.
        if limit.load(Ordering::SeqCst) == refuse_from {
            return response.map(drop);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlogged_follower_refuses_only_large_appends_until_it_has_recovered() {
    let value = vec![0; 64 << 10];
    let [small, large] = [&value[..100], &value].map(|value| Operation::Put { key: b"k", value });
    let large_patch = Operation::Patch { key: b"k", base: Timestamp(1), value_bytes: u16::MAX, delta: b"" };
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &Timing::default());
    let follower = Replica::start(&context, spec(1, 0)).await.unwrap();
    assert_eq!(append_at_limit(&follower, u64::MAX, 0, large).await, Ok(()), "below the limit");

    for operation in [large, large_patch] {
        let refused = append_at_limit(&follower, 1, 1, operation).await;
        assert!(refused.as_ref().is_err_and(|why| why.contains("far behind")), "{refused:?}");
    }
    assert_eq!(append_at_limit(&follower, 1, 1, small).await, Ok(()), "quiet shards are still served");

    assert_eq!(append_at_limit(&follower, 0, 2, large).await, Ok(()), "without a limit");
    assert_eq!(follower.log.bounds().last_log_id.map(|last| last.index), Some(2));
    end(context, follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_quiet_shard_skips_a_closed_commit_group() {
    let directory = tempfile::tempdir().unwrap();
    let context = context(&engines(directory.path()), &Timing::default());
    let replica = lead(&context).await;
    let groups = &context.transport().inner().commit_groups;
    for is_quiet in [true, false] {
        replica.set_quiet(is_quiet);
        let members = [(); 2].map(|()| groups.join(100, true));
        replica.propose(put()).await.unwrap();
        // Only an entry that waits starts the next group.
        assert_eq!(groups.number() == 0, is_quiet);
        drop(members);
    }
    end(context, replica).await;
}
