//! Rolling upgrades under load: nodes of one build are replaced by nodes of another, one at a time.
//!
//! Clients notice no failure, and replicas stay equal while snapshots pass between the builds. A node can be rolled
//! back until the upgrade is finished. After that, the older build refuses the data directory and leaves it intact.
//!
//! Not here: `kvctl upgrade run` (`rolling_upgrade`).

mod access;
mod mixed_builds;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_checkers::verdict::{self, Verdict};
use kv_proto::levels::{self, NEWEST};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, FinishUpgradeRequest, KeyspaceKind, ReplicaStatus};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::{Load, Running};
use kv_tests::servers::released;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use kv_workloads::recorder::Recorder;

/// A keyspace that keeps old versions and changes, whose rows differ most between builds.
const HISTORY: &str = "history";

/// The error with which a node of the first release exits if a snapshot arrives during a flush. Its data stays intact.
const FLUSH_CRASH: &str = "Inconsistent memtable state";
const STARTS_MAX: usize = 20;

/// A release that clusters are upgraded from.
struct Release {
    commit: &'static str,
    /// The feature level of its clusters until the upgrade is finished.
    level: u32,
    /// Part of the error with which it refuses a data directory after the upgrade. `None` if it supports the
    /// newest feature level, so that a rollback stays possible.
    refusal: Option<&'static str>,
}

const FIRST: Release = Release {
    commit: released::FIRST,
    level: levels::BY_ITSELF,
    refusal: Some("has format 2, this program reads format 1"),
};
const SECOND: Release =
    Release { commit: released::SECOND, level: 10, refusal: Some("this build knows levels up to 10") };
const THIRD: Release =
    Release { commit: released::THIRD, level: 15, refusal: Some("this build supports levels up to 15") };
const FOURTH: Release =
    Release { commit: released::FOURTH, level: 21, refusal: Some("this build supports levels up to 21") };
const FIFTH: Release =
    Release { commit: released::FIFTH, level: 25, refusal: Some("this build supports levels up to 25") };

/// Settings with which a follower needs a snapshot after a short outage.
fn with_short_logs() -> Settings {
    Settings::default().shards(1).line("flush_interval = \"200ms\"").line("log_entries_kept = 50")
}

async fn admin_of(cluster: &Cluster, number: usize) -> Result<Admin> {
    Admin::to(&cluster.node(number).address()).await
}

/// Returns the status of all replicas on node `number`, as that node reports it.
async fn replicas_on(cluster: &Cluster, number: usize) -> Result<Vec<ReplicaStatus>> {
    Ok(admin_of(cluster, number).await?.node_status().await?.replicas)
}

async fn replica_on(cluster: &Cluster, number: usize, shard: u64) -> Result<ReplicaStatus> {
    let replica = replicas_on(cluster, number).await?.into_iter().find(|replica| replica.shard_id == shard);
    replica.with_context(|| format!("node {number} has no replica of shard {shard}"))
}

/// Waits until all running nodes have purged the entry after `index` from the log of a shard.
async fn wait_for_purge(cluster: &Cluster, shard: u64, index: u64) -> Result<()> {
    wait::until(&format!("the log of shard {shard} to be purged beyond {index}"), HANG_TIMEOUT, || async {
        for node in cluster.nodes().filter(|node| node.is_started()) {
            let purged = replica_on(cluster, node.number(), shard).await?.purged_index;
            ensure!(purged > index, "node {} has purged it up to {purged}", node.number());
        }
        Ok(())
    })
    .await
}

/// Stops node `number`, and waits until it needs a snapshot of every shard except the catalog.
async fn stop_until_purged(cluster: &mut Cluster, number: usize, loads: &[Running]) -> Result<()> {
    let replicas = replicas_on(cluster, number).await?;
    cluster.node_mut(number).stop().await?;
    for load in loads {
        load.progress(choose(100, 200)).await?;
    }
    for replica in replicas.iter().filter(|replica| replica.shard_id > 1) {
        wait_for_purge(cluster, replica.shard_id, replica.last_index).await?;
    }
    Ok(())
}

/// Restarts a stopped node with the programs in `binaries`, or with this build.
async fn restart_with(cluster: &mut Cluster, number: usize, binaries: Option<PathBuf>) -> Result<()> {
    cluster.node_mut(number).set_binaries(binaries);
    cluster.restart(number).await
}

async fn feature_level(cluster: &Cluster, level: u32) -> Result<()> {
    wait::until(&format!("feature level {level} to be active"), HANG_TIMEOUT, || async {
        let catalog = cluster.admin().await?.catalog().await?;
        ensure!(catalog.feature_level == level, "the level is {}", catalog.feature_level);
        Ok(())
    })
    .await
}

/// Fails if the verdict has a violation, or if one of `properties` had nothing to check.
fn ensure_holds(verdict: &Verdict, properties: &[&str]) -> Result<()> {
    ensure!(verdict.violations.is_empty(), "{verdict}");
    for property in properties {
        let is_checked = verdict.judged.iter().any(|(name, count)| name == property && *count > 0);
        ensure!(is_checked, "{property} checked nothing: {verdict}");
    }
    Ok(())
}

/// Restarts a released node that needs a snapshot, and compares the replicas. Repeats both after a [`FLUSH_CRASH`].
async fn catch_up_released_node(cluster: &mut Cluster, number: usize, recorder: &Recorder) -> Result<()> {
    let log = cluster.node(number).log();
    let crashes = || anyhow::Ok(std::fs::read_to_string(&log)?.matches(FLUSH_CRASH).count());
    for _ in 0..STARTS_MAX {
        let before = crashes()?;
        let crashed = async {
            while crashes()? == before {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        };
        // The snapshot may arrive before the node has answered a probe.
        let checked = async {
            cluster.restart(number).await?;
            replicas::check_all(cluster, recorder).await
        };
        let ended = tokio::select! { ended = checked => ended, ended = crashed => ended };
        if crashes()? == before {
            return ended;
        }
        println!("node {number} crashed during a flush, and is restarted");
        if cluster.node(number).is_started() {
            cluster.node_mut(number).kill().await?;
        }
    }
    bail!("node {number} crashed during a flush {STARTS_MAX} times")
}

/// Replaces the three nodes of a release under load, with snapshots in both directions, and finishes the upgrade.
async fn upgrade_from(release: &Release) -> Result<()> {
    let Some(old) = released::binaries(release.commit)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(old.clone()), ..with_short_logs() }).await?;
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
    if release.commit == released::FIRST {
        cluster.expect(FLUSH_CRASH);
        loads.iter().for_each(|load| load.fault(released::NO_CAUSAL_TIMESTAMPS));
    }

    let recorder = Recorder::new(0);
    for number in 1..=3 {
        stop_until_purged(&mut cluster, number, &loads).await?;
        restart_with(&mut cluster, number, None).await?;
        replicas::check_all(&cluster, &recorder).await?;
        if number < 3 {
            stop_until_purged(&mut cluster, 3, &loads).await?;
            catch_up_released_node(&mut cluster, 3, &recorder).await?;
        }
    }
    feature_level(&cluster, release.level).await?;
    if release.level < levels::EXPIRY {
        let refused = client.put("brief", "v").ttl(Duration::from_secs(60)).await;
        ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("kvctl upgrade finish")), "{refused:?}");
    }
    kv_tests::clients::kvctl::expect(&cluster.endpoints(), &["--timeout", "60s", "upgrade", "finish"], 0).await?;
    feature_level(&cluster, NEWEST).await?;
    client.put("brief", "v").ttl(Duration::from_secs(60)).await?;
    stop_until_purged(&mut cluster, 2, &loads).await?;
    cluster.restart(2).await?;
    replicas::check_all(&cluster, &recorder).await?;
    for load in loads {
        load.verify_unnoticed().await?;
    }
    ensure_holds(&verdict::judge(&recorder.take()), &["equal_replicas"])?;

    cluster.node_mut(3).stop().await?;
    cluster.node_mut(3).set_binaries(Some(old));
    if let Some(refusal) = release.refusal {
        // The release now refuses the data directory, and leaves it intact.
        cluster.expect(refusal);
        let (_, output) = cluster.node_mut(3).start_refused().await?;
        ensure!(output.contains(refusal), "{output}");
    } else {
        cluster.restart(3).await?;
        replicas::check_all(&cluster, &recorder).await?;
        ensure_holds(&verdict::judge(&recorder.take()), &["equal_replicas"])?;
        cluster.node_mut(3).stop().await?;
    }
    restart_with(&mut cluster, 3, None).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 583d185"]
async fn nodes_of_release_583d185_are_replaced_one_by_one_under_load() -> Result<()> {
    upgrade_from(&FIRST).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 10bc577"]
async fn nodes_of_release_10bc577_are_replaced_one_by_one_under_load() -> Result<()> {
    upgrade_from(&SECOND).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 07e7b54f"]
async fn nodes_of_release_07e7b54f_are_replaced_one_by_one_under_load() -> Result<()> {
    upgrade_from(&THIRD).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release e55afe38"]
async fn nodes_of_release_e55afe38_are_replaced_one_by_one_under_load() -> Result<()> {
    upgrade_from(&FOURTH).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn nodes_of_release_7a65a026_are_replaced_one_by_one_under_load() -> Result<()> {
    upgrade_from(&FIFTH).await
}

/// The next build supports one more level, which no feature uses. Only that level may prevent a rollback.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_be_rolled_back_until_the_upgrade_is_finished() -> Result<()> {
    let next = NEWEST + 1;
    let refused = format!("was used at feature level {next}, but this build supports levels up to {NEWEST}");
    let mut cluster = Cluster::start(with_short_logs().expect(refused.clone())).await?;
    cluster.voters(3).await?;
    feature_level(&cluster, NEWEST).await?;
    let loads = [Load { writers: choose(3, 12), ..Load::default() }.start(&cluster.client().await?)];
    let recorder = Recorder::new(0);
    // Node 2 is upgraded, rolled back, and upgraded again.
    for (number, level) in [(1, Some(next)), (2, Some(next)), (2, None), (3, Some(next)), (2, Some(next))] {
        stop_until_purged(&mut cluster, number, &loads).await?;
        cluster.node_mut(number).set_known_level(level);
        cluster.restart(number).await?;
        replicas::check_all(&cluster, &recorder).await?;
    }
    feature_level(&cluster, NEWEST).await?;
    cluster.admin().await?.service().finish_upgrade(with_change_timeout(FinishUpgradeRequest {})).await?;
    feature_level(&cluster, next).await?;
    for load in loads {
        load.verify_unnoticed().await?;
    }
    cluster.node_mut(2).stop().await?;
    cluster.node_mut(2).set_known_level(None);
    let (_, output) = cluster.node_mut(2).start_refused().await?;
    ensure!(output.contains(&refused), "{output}");
    cluster.node_mut(2).set_known_level(Some(next));
    cluster.restart(2).await?;
    cluster.finish().await
}
