//! Storms: a mixed workload runs while processes, links, disks, clocks and leaders fail. The checkers then verify the
//! recorded history against the guarantees, such as linearizability, serializability and exactly-once writes.
//!
//! To run a longer storm: `just nemesis SEED MINUTES`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::gate;
use kv_tests::load::mixed::MixedLoad;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::variant::Variant;
use kv_tests::nemesis::{data_calls, storm};

use crate::languages;

async fn run_storm(kind: &'static str, schedule: Schedule) -> Result<()> {
    let _alone = gate::only_storm().await;
    let replay = format!("replay: just nemesis {} {}", schedule.seed, schedule.length.as_secs_f64() / 60.0);
    let load = MixedLoad::of_storm(schedule.seed, schedule.length);
    Variant::Plain.run(kind, &schedule, load, None).await.context(replay)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_random_storm_violates_no_guarantee() -> Result<()> {
    let length = Duration::from_secs(kv_tier::choose(30, 120));
    run_storm(Variant::Plain.kind(), Schedule::random(kv_tier::seed(), 4, length)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a fixed schedule of the faults that the gate's random storm draws from"]
async fn the_worst_faults_at_once_violate_no_guarantee() -> Result<()> {
    run_storm("scheduled", Schedule::parse(include_str!("../../schedules/worst.txt"))?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: another storm; the gate's random storm has the same fault"]
async fn boots_with_wrong_clocks_violate_no_guarantee() -> Result<()> {
    run_storm("scheduled", Schedule::parse(include_str!("../../schedules/clocks.txt"))?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: another storm; the gate's simulation and its tests of leases have stalls too"]
async fn stalls_of_all_nodes_violate_no_guarantee() -> Result<()> {
    run_storm("scheduled", Schedule::parse(include_str!("../../schedules/stalls.txt"))?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: another storm; the gate's random storm draws from the same faults"]
async fn false_resets_violate_no_guarantee() -> Result<()> {
    run_storm("scheduled", Schedule::parse(include_str!("../../schedules/resets.txt"))?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: another storm; the gate's simulation checks progress under the same faults"]
async fn every_shard_accepts_writes_while_one_node_is_sick() -> Result<()> {
    let _alone = gate::only_storm().await;
    let schedule = Schedule::sick_nodes(kv_tier::seed(), 5, Duration::from_secs(90));
    let replay = format!("replay: just nemesis {} 1.5 --nodes 5 --sick-nodes", schedule.seed);
    let load = MixedLoad::of_storm(schedule.seed, schedule.length);
    Variant::Plain.run(Variant::Plain.kind(), &schedule, load, None).await.context(replay)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: another storm; some seeds of the gate's simulation evict their caches too"]
async fn caches_that_are_too_small_violate_no_guarantee() -> Result<()> {
    let _alone = gate::only_storm().await;
    let (variant, schedule) = (Variant::SmallCaches, Schedule::random(kv_tier::seed(), 3, Duration::from_secs(120)));
    let replay = format!("replay: just nemesis {} 2 --nodes 3 --variant small-caches", schedule.seed);
    let usual = MixedLoad::of_storm(schedule.seed, schedule.length);
    let load = MixedLoad { client_groups: usual.client_groups.min(variant.client_groups()), ..usual };
    variant.run(variant.kind(), &schedule, load, None).await.context(replay)
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_range_calls_are_exact_in_a_storm_with_splits_and_merges() -> Result<()> {
    let _alone = gate::only_storm().await;
    let schedule = Schedule::random(kv_tier::seed(), 4, Duration::from_secs(kv_tier::choose(15, 60)));
    let mut campaign = storm::campaign("data-calls", &schedule);
    let mut cluster = Cluster::start(storm::settings(schedule.nodes)).await?;
    let rust = languages::connect(&cluster, "rust").await?;
    data_calls::run(&mut cluster, &schedule, &[rust], &mut campaign).await?;
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}
