//! Tests of writes that wait for flow control.

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant as Deadline;

use super::*;
use crate::flow::{WriteClass, WriteRates};
use crate::replica::PacedWrite;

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
