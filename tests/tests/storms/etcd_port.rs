//! The etcd API keeps its guarantees in a storm: responses and watches match one history of consecutive revisions.
//!
//! `TEST_SEED=SEED` repeats a storm.
//!
//! Not here: the comparison with a real etcd (tests/etcd).

use std::time::Duration;

use anyhow::Result;
use kv_tests::gate;
use kv_tests::nemesis::etcd;
use kv_tests::nemesis::schedule::Schedule;

#[tokio::test(flavor = "multi_thread")]
async fn etcd_responses_and_watches_match_one_history_through_kills_partitions_and_moves() -> Result<()> {
    let _alone = gate::only_storm().await;
    etcd::run(Schedule { seed: kv_tier::seed(), ..Schedule::parse(include_str!("../../schedules/etcd.txt"))? }).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: two minutes of all kinds of faults; the gate has a short fixed schedule"]
async fn etcd_responses_and_watches_match_one_history_in_a_random_storm() -> Result<()> {
    let _alone = gate::only_storm().await;
    // All faults hit one shard, which would rarely have a leader at their usual rate. So they come at half that rate.
    let mut schedule = Schedule::random(kv_tier::seed(), 4, Duration::from_secs(60));
    schedule.length *= 2;
    schedule.steps.iter_mut().for_each(|step| step.at *= 2);
    etcd::run(schedule).await
}
