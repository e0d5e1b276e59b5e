//! The clients of the other languages uphold the guarantees together in one storm, while leaders crash and the network
//! is partitioned. The checkers verify their combined history.
//!
//! `scripts/proof` builds their drivers and runs these tests. `KV_CLIENTS=go,java` selects some of the clients.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_tests::clients::language::Language;
use kv_tests::cluster::Cluster;
use kv_tests::load::mixed::MixedLoad;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::{data_calls, storm};
use kv_tests::servers::node::binary;
use kv_tests::wait;

const ALL_CLIENTS: &str = "python,python-blocking,typescript,go,java";

/// The clients keep their default timeouts for the storm, so a busy machine can make the first connection of a new
/// process fail.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The fewest calls of each kind that every client must complete: far fewer than it makes on a slow machine.
const CALLS_MIN: [(&str, u64); 9] = [
    ("get", 200),
    ("put", 200),
    ("compare_and_set", 50),
    ("batch", 50),
    ("get_many", 20),
    ("scan", 10),
    ("committed", 10),
    ("next", 200),
    ("release", 2),
];

/// Starts the driver of a language and connects its client.
pub(crate) async fn connect(cluster: &Cluster, name: &str) -> Result<Arc<Language>> {
    let program = if name == "rust" {
        vec![binary("kv-spec")?.display().to_string(), "drive".to_owned()]
    } else {
        let target = std::env::var("CARGO_TARGET_DIR").context("CARGO_TARGET_DIR is not set")?;
        let driver =
            if name == "python-blocking" { "python/driver-blocking".to_owned() } else { format!("{name}/driver") };
        vec![format!("{target}/clients/{driver}")]
    };
    let endpoints = cluster.endpoints();
    let start = || Language::start(name, &program, &endpoints);
    wait::until(&format!("the client for {name} to connect"), CONNECT_TIMEOUT, start).await
}

async fn other_languages(cluster: &Cluster) -> Result<Vec<Arc<Language>>> {
    let mut languages = Vec::new();
    for name in std::env::var("KV_CLIENTS").as_deref().unwrap_or(ALL_CLIENTS).split(',').filter(|name| *name != "rust")
    {
        languages.push(connect(cluster, name).await?);
    }
    Ok(languages)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a storm of a minute, with the drivers that scripts/clients builds"]
async fn a_minute_of_kills_and_partitions_violates_no_guarantee_in_any_language() -> Result<()> {
    let schedule = Schedule::parse(include_str!("../schedules/languages.txt"))?;
    let mut campaign = storm::campaign("languages", &schedule);
    let mut cluster = Cluster::start(storm::settings(schedule.nodes)).await?;
    let languages = other_languages(&cluster).await?;
    let load = MixedLoad::of_storm(kv_tier::seed(), schedule.length);
    let load = MixedLoad { client_groups: 3, languages: languages.clone(), ..load };
    let after = storm::run(&mut cluster, &schedule, load).await?;
    languages.iter().for_each(|language| println!("{language}"));
    after.storm.conclude(&mut campaign)?;
    for language in &languages {
        language.finish(&CALLS_MIN).await?;
    }
    cluster.finish_storm().await?;
    campaign.finish()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a storm of a minute, with the drivers that scripts/clients builds"]
async fn counters_and_range_calls_are_exact_in_a_storm_in_every_language() -> Result<()> {
    let schedule = Schedule::parse(include_str!("../schedules/languages.txt"))?;
    let mut campaign = storm::campaign("data-calls", &schedule);
    let mut cluster = Cluster::start(storm::settings(schedule.nodes)).await?;
    let mut languages = other_languages(&cluster).await?;
    languages.push(connect(&cluster, "rust").await?);
    data_calls::run(&mut cluster, &schedule, &languages, &mut campaign).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}
