//! Nodes of one build become nodes of another, one at a time, while clients write.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_checkers::verdict;
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, FinishUpgradeRequest, KeyspaceKind};
use kv_tests::admin::patient;
use kv_tests::cluster::Cluster;
use kv_tests::load::Load;
use kv_tests::recorder::Recorder;
use kv_tests::settings::Settings;
use kv_tests::{released, replicas, wait};
use kv_tier::choose;

const WITHIN: Duration = Duration::from_secs(60);

/// Old versions and changes are kept here: what replicas compare differs most between builds.
const HISTORY: &str = "history";

/// What a build says that meets a folder of a later one.
const REFUSED: &str = "has format 2, this program reads format 1";

/// Every follower that was away for a moment gets a snapshot.
fn with_short_logs() -> Settings {
    let settings = Settings::default().shards(1).line("flush_interval = \"200ms\"").line("log_entries_kept = 50");
    settings.expect(REFUSED)
}

/// Has node `number` be away until the others purged what it needs, so that it takes a snapshot when it comes back.
async fn away(cluster: &mut Cluster, number: usize, loads: &[kv_tests::load::Running]) -> Result<()> {
    let last = |status: kv_proto::pb::admin::v1::NodeStatus| {
        let replicas = status.replicas.into_iter().filter(|replica| replica.shard_id > 1);
        replicas.map(|replica| (replica.shard_id, replica.last_index, replica.purged_index)).collect::<Vec<_>>()
    };
    let had = last(kv_tests::admin::Admin::to(&cluster.node(number).address()).await?.node_status().await?);
    cluster.node_mut(number).stop().await?;
    for load in loads {
        load.progress(choose(100, 200)).await?;
    }
    wait::until("the log that it needs to be purged", WITHIN, || async {
        let has = last(cluster.admin().await?.node_status().await?);
        for (shard, last, _) in &had {
            let purged = has.iter().find(|(id, ..)| id == shard).context("held")?.2;
            ensure!(purged > *last, "shard {shard} is purged to {purged}, it has {last}");
        }
        Ok(())
    })
    .await
}

async fn feature_level(cluster: &Cluster, level: u32) -> Result<()> {
    wait::until(&format!("feature level {level} to be in force"), WITHIN, || async {
        let catalog = cluster.admin().await?.catalog().await?;
        ensure!(catalog.feature_level == level, "it is {}", catalog.feature_level);
        Ok(())
    })
    .await
}

/// What a node of the first release says that is flushing when a snapshot comes: it ends, and is whole when it is started again.
const FLUSHED: &str = "Inconsistent memtable state";
const STARTS_MAX: usize = 20;

/// Starts a node of the first release that has to take a snapshot, until it has.
async fn old_catches_up(cluster: &mut Cluster, number: usize, recorder: &Recorder) -> Result<()> {
    let log = cluster.node(number).log();
    let crashes = || anyhow::Ok(std::fs::read_to_string(&log)?.matches(FLUSHED).count());
    for _ in 0..STARTS_MAX {
        let before = crashes()?;
        let crashed = async {
            while crashes()? == before {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        };
        // The snapshot may come before it has ever answered a probe.
        let checked = async {
            cluster.restart(number).await?;
            replicas::check_all(cluster, recorder).await
        };
        let ended = tokio::select! { ended = checked => ended, ended = crashed => ended };
        if crashes()? == before {
            return ended;
        }
        println!("node {number} ended of a flush, and is started again");
        if cluster.node(number).is_started() {
            cluster.node_mut(number).kill().await?;
        }
    }
    bail!("node {number} ended of a flush {STARTS_MAX} times")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds the first release"]
async fn nodes_of_the_first_release_are_replaced_one_by_one_and_replicate_with_new_ones_meanwhile() -> Result<()> {
    let Some(old) = released::binaries(released::FIRST)? else { return Ok(()) };
    let mut settings = with_short_logs().expect(FLUSHED);
    settings.binaries = Some(old.clone());
    let mut cluster = Cluster::start(settings).await?;
    let history = CreateKeyspaceRequest {
        name: HISTORY.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: 3600,
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(history).await?;
    cluster.voters(3).await?;
    let client = cluster.client().await?;
    let load = |keyspace: &str| Load { keyspace: keyspace.to_owned(), ..Load::default() }.start(&client);
    let loads = ["default", HISTORY].map(load);
    loads.iter().for_each(|load| load.fault(released::NO_TIME));

    let recorder = Recorder::new(0);
    for number in 1..=3 {
        away(&mut cluster, number, &loads).await?;
        cluster.node_mut(number).set_binaries(None);
        cluster.restart(number).await?;
        replicas::check_all(&cluster, &recorder).await?;
        if number < 3 {
            // A node of the old build takes a snapshot of a new one.
            away(&mut cluster, 3, &loads).await?;
            old_catches_up(&mut cluster, 3, &recorder).await?;
        }
    }
    feature_level(&cluster, 2).await?;
    // What a later level brings is refused until the upgrade is finished, and says so.
    let refused = client.put("brief", "v").ttl(Duration::from_secs(60)).await;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("kvctl upgrade finish")), "{refused:?}");
    kv_tests::kvctl::expect(&cluster.endpoints(), &["--timeout", "60s", "upgrade", "finish"], 0).await?;
    feature_level(&cluster, NEWEST).await?;
    client.put("brief", "v").ttl(Duration::from_secs(60)).await?;
    away(&mut cluster, 2, &loads).await?;
    cluster.restart(2).await?;
    replicas::check_all(&cluster, &recorder).await?;
    for load in loads {
        load.verify_unnoticed().await?;
    }
    let compared = verdict::judge(&recorder.take());
    let replicas = compared.judged.iter().find(|(property, _)| *property == "equal_replicas");
    ensure!(replicas.is_some_and(|(_, judged)| *judged > 0) && compared.violations.is_empty(), "{compared}");

    // No way back, and it says so.
    cluster.node_mut(3).stop().await?;
    cluster.node_mut(3).set_binaries(Some(old));
    let (_, said) = cluster.node_mut(3).start_refused().await?;
    ensure!(said.contains(REFUSED), "{said}");
    cluster.node_mut(3).set_binaries(None);
    cluster.restart(3).await?;
    cluster.finish().await
}

/// The next build knows a level more, which nothing uses yet: what is shown is that nothing else keeps a node from going back.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_go_back_to_the_build_before_until_the_upgrade_is_finished() -> Result<()> {
    let next = NEWEST + 1;
    let refused = format!("was used at feature level {next}, but this build supports levels up to {NEWEST}");
    let mut cluster = Cluster::start(with_short_logs().expect(refused.clone())).await?;
    cluster.voters(3).await?;
    feature_level(&cluster, NEWEST).await?;
    let loads = [Load { writers: choose(3, 12), ..Load::default() }.start(&cluster.client().await?)];
    let recorder = Recorder::new(0);
    // Forth, one of them back, and forth again.
    for (number, level) in [(1, Some(next)), (2, Some(next)), (2, None), (3, Some(next)), (2, Some(next))] {
        away(&mut cluster, number, &loads).await?;
        cluster.node_mut(number).set_known_level(level);
        cluster.restart(number).await?;
        replicas::check_all(&cluster, &recorder).await?;
    }
    feature_level(&cluster, NEWEST).await?;
    cluster.admin().await?.service().finish_upgrade(patient(FinishUpgradeRequest {})).await?;
    feature_level(&cluster, next).await?;
    for load in loads {
        load.verify_unnoticed().await?;
    }
    cluster.node_mut(2).stop().await?;
    cluster.node_mut(2).set_known_level(None);
    let (_, said) = cluster.node_mut(2).start_refused().await?;
    ensure!(said.contains(&refused), "{said}");
    cluster.node_mut(2).set_known_level(Some(next));
    cluster.restart(2).await?;
    cluster.finish().await
}
