//! Tests of the states in which a replica serves a stale read.

use std::collections::BTreeSet;

use super::*;
use crate::types::{Member, Membership};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_serves_stale_reads_only_between_its_addition_and_its_removal() {
    let directory = tempfile::tempdir().unwrap();
    let context = context(&engines(directory.path()), &Timing::default());
    let replica = Replica::start(&context, spec(2, 0)).await.unwrap();
    let read = async || replica.read(ReadMode::Stale { max_staleness: None }).await.map(drop);
    assert!(matches!(read().await, Err(ReadError::NotLeader { .. })), "an empty replica has served a read");

    // The replica replays the log from the start. Replica 1 is the only voter.
    let log_id = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
    for (index, last_member) in [(0_u64, 1_u64), (1, 2), (2, 1)] {
        let members: BTreeMap<_, _> = (1..=last_member).map(|id| (id, Member { node: id + 10 })).collect();
        let membership = Membership::new(vec![BTreeSet::from([1])], members).unwrap();
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: index.checked_sub(1).map(log_id),
            entries: vec![Entry { log_id: log_id(index), payload: EntryPayload::Membership(membership) }],
            leader_commit: Some(log_id(index)),
        };
        assert!(replica.raft.append_entries(request).await.unwrap().is_ok());
        until("the entry is applied", || replica.view().unwrap().applied() == Some(log_id(index))).await;
        let result = read().await;
        if last_member == 2 {
            assert!(result.is_ok() && replica.has_data(), "{result:?}");
        } else {
            assert!(matches!(result, Err(ReadError::NotLeader { .. })) && !replica.has_data(), "entry {index}");
        }
    }
    end(context, replica).await;
}
