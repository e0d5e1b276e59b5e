//! Followers replace a killed leader without waiting for the election timeout, and false resets cause few elections.
//!
//! These tests judge by counters and terms. The benchmark measures the times.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, SetBalanceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, logs};
use kv_tests::faults::network::rules::{Party, Rule, Rules};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

const EARLY_ELECTIONS: &str = "kv_early_elections_total";
const SUSPICIONS: &str = "kv_peer_suspicions_total";
const LINKS_OPENED: &str = "kv_links_opened_total";

/// The node that leads every shard before a fault.
const LEADER: usize = 1;
/// The catalog, and the one shard of the default keyspace.
const SHARDS: u64 = 2;
const NO_HIBERNATION: &str = "hibernate_after = \"1h\"";

/// Starts three nodes whose controller moves no leader.
async fn start(settings: Settings) -> Result<Cluster> {
    let cluster = Cluster::start(settings.shards(1)).await?;
    cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    gather_leaders(&cluster).await?;
    Ok(cluster)
}

/// Waits until [`LEADER`] leads every shard, and its followers have all its entries.
async fn gather_leaders(cluster: &Cluster) -> Result<()> {
    cluster.voters(3).await?;
    wait::until("one node to lead every shard", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        for listing in admin.shards("").await? {
            let own = listing.replicas.iter().find(|replica| replica.node_id == LEADER as u64).context("no replica")?;
            if own.role != "leader" {
                admin.lead_all(LEADER as u64).await;
            }
            let mut replicas = listing.replicas.iter();
            let is_followed = replicas
                .all(|other| other.leader_replica_id == own.replica_id && other.applied_index == own.last_index);
            ensure!(is_followed, "{:?}", listing.replicas);
        }
        Ok(())
    })
    .await
}

async fn await_counter(cluster: &Cluster, name: &str, wanted: u64) -> Result<()> {
    wait::until(&format!("{name} to reach {wanted}"), HANG_TIMEOUT, || async {
        let count = cluster.counter_total(name).await?;
        ensure!(count >= wanted, "it is {count}");
        Ok(())
    })
    .await
}

/// The highest term of each shard.
async fn terms(cluster: &Cluster) -> Result<BTreeMap<u64, u64>> {
    let mut terms = BTreeMap::new();
    for replica in cluster.admin().await?.shards("").await?.into_iter().flat_map(|listing| listing.replicas) {
        let term = terms.entry(replica.shard_id).or_default();
        *term = replica.term.max(*term);
    }
    Ok(terms)
}

fn rules(cluster: &Cluster) -> Result<&Rules> {
    Ok(cluster.network().context("the network has no proxies")?.rules())
}

fn peers_of(node: usize) -> Vec<Party> {
    (1..=3).filter(|other| *other != node).map(Party::Node).collect()
}

/// Kills the leader of all shards. Each of them must hold an early election before any request arrives.
async fn kill_leader(mut cluster: Cluster, shards: u64, keyspace: &str) -> Result<()> {
    assert_eq!(cluster.counter_total(EARLY_ELECTIONS).await?, 0);
    cluster.node_mut(LEADER).kill().await?;
    await_counter(&cluster, EARLY_ELECTIONS, shards).await?;
    cluster.ready().await?;
    cluster.client().await?.keyspace(keyspace).put("key", "value").await?;
    let logged = logs::early_elections(cluster.nodes())?;
    assert_eq!(logged as u64, cluster.counter_total(EARLY_ELECTIONS).await?, "storms count the log lines");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catalog_and_keyspaces_with_and_without_fast_failover_elect_early_after_a_kill() -> Result<()> {
    let cluster = start(Settings::default().line(NO_HIBERNATION)).await?;
    let name = "leased".to_owned();
    let leased = CreateKeyspaceRequest { name, shards: 1, fast_failover: Some(false), ..Default::default() };
    cluster.admin().await?.create_keyspace(leased).await?;
    gather_leaders(&cluster).await?;
    kill_leader(cluster, SHARDS + 1, "leased").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hibernated_shard_elects_early_after_a_kill() -> Result<()> {
    let cluster = start(Settings::default()).await?;
    wait::until("the shard to hibernate", HANG_TIMEOUT, || async {
        let shards = cluster.admin().await?.shards("default").await?;
        ensure!(shards.iter().flat_map(|shard| &shard.replicas).all(|replica| replica.hibernated), "{shards:?}");
        Ok(())
    })
    .await?;
    kill_leader(cluster, SHARDS, "default").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_false_reset_of_one_follower_changes_no_term() -> Result<()> {
    let cluster = start(Settings::default().breakable().rare_elections()).await?;
    let client = cluster.client().await?;
    let before = terms(&cluster).await?;
    // One of the two followers is the better candidate, which only the other's veto stops.
    for (follower, rule) in [(2, Rule::refused()), (3, Rule::blocked())] {
        let suspicions = cluster.counter_total(SUSPICIONS).await?;
        let links = cluster.counter_total(LINKS_OPENED).await?;
        let fault = rules(&cluster)?.sever(LEADER, &[Party::Node(follower)], rule);
        await_counter(&cluster, SUSPICIONS, suspicions + 2).await?;
        client.put("key", "value").await?;
        rules(&cluster)?.end(fault);
        await_counter(&cluster, LINKS_OPENED, links + 2).await?;
        gather_leaders(&cluster).await?;
    }
    assert_eq!(terms(&cluster).await?, before);
    assert_eq!(cluster.counter_total(EARLY_ELECTIONS).await?, 0);
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_false_resets_of_the_leader_cause_a_bounded_number_of_elections() -> Result<()> {
    const RESETS: usize = 6;
    /// Long enough for an early election.
    const OUTAGE_DURATION: Duration = Duration::from_millis(250);
    /// Each of the three nodes may be suspected once.
    const ELECTIONS_MAX: u64 = 3;

    let cluster = start(Settings::default().breakable().rare_elections()).await?;
    let client = cluster.client().await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("default").await?;
    let before = terms(&cluster).await?;
    for _ in 0..RESETS {
        let leader = usize::try_from(admin.leader(shard).await?)?;
        let links = cluster.counter_total(LINKS_OPENED).await?;
        let fault = rules(&cluster)?.sever(leader, &peers_of(leader), Rule::refused());
        tokio::time::sleep(OUTAGE_DURATION).await;
        // The followers believe the first hint.
        await_counter(&cluster, EARLY_ELECTIONS, SHARDS).await?;
        rules(&cluster)?.end(fault);
        await_counter(&cluster, LINKS_OPENED, links + 4).await?;
        client.put("key", "value").await?;
        cluster.ready().await?;
    }
    for (shard, term) in terms(&cluster).await? {
        let elections = term - before[&shard];
        assert!((1..=ELECTIONS_MAX).contains(&elections), "{RESETS} resets cost shard {shard} {elections} terms");
    }
    cluster.finish_storm().await
}
