//! Clusters whose nodes are far apart, simulated by delays on the links.
//!
//! With round trips of up to 240 ms, a near or a remote leader serves linearizable requests, and a failover succeeds.
//! With longer round trips than the election timeouts allow, doctor and the logs report the problem, and doctor names
//! the settings to change.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{Consistency, GetRequest, PutRequest, ReadOptions, RequestHeader, WrongNode};
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Link, Party, Rule, Rules};
use kv_tests::wait;
use tonic::transport::Channel;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Consecutive rounds of a write and its reads. Between two such series, the cluster has time to hibernate.
const ROUNDS: usize = 12;

/// Two nodes, and the delay in milliseconds from the first to the second and back.
type LinkDelay = (usize, usize, [u64; 2]);

/// Replaces all network rules with these delays.
fn set_delays(rules: &Rules, delays: &[LinkDelay]) {
    rules.heal();
    let rule = |ms| Rule { delay: Duration::from_millis(ms), ..Rule::default() };
    let links = delays.iter().flat_map(|&(one, other, [outbound_ms, return_ms])| -> [Link; 2] {
        let (one, other) = (Party::Node(one), Party::Node(other));
        [(one, other, rule(outbound_ms)), (other, one, rule(return_ms))]
    });
    rules.begin(links.collect());
}

fn header() -> Option<RequestHeader> {
    // Allows a few round trips. A request that is retried for seconds counts as failed.
    Some(RequestHeader { timeout_ms: 2_500, wrong_node: WrongNode::Forward.into(), ..RequestHeader::default() })
}

async fn write_and_read(kv: &mut KvServiceClient<Channel>, value: usize) -> Result<()> {
    let value = value.to_string();
    kv.put(PutRequest { header: header(), key: "key".into(), value: value.clone().into(), ..Default::default() })
        .await
        .context("a put")?;
    for consistency in [Consistency::Linearizable, Consistency::Lease] {
        let read = Some(ReadOptions { consistency: consistency.into(), ..ReadOptions::default() });
        let request = GetRequest { header: header(), key: "key".into(), read };
        let found = kv.get(request).await.with_context(|| format!("a read: {consistency:?}"))?.into_inner().entry;
        ensure!(found.is_some_and(|entry| entry.value == value), "a read missed the preceding write");
    }
    Ok(())
}

/// Waits until requests through node `from` succeed, and checks that nearly all of the next [`ROUNDS`] do.
async fn serves(cluster: &Cluster, from: usize) -> Result<()> {
    let kv = raw::kv(&cluster.node(from).address()).await?;
    wait::until("the first requests", WAIT_TIMEOUT, || async { write_and_read(&mut kv.clone(), 0).await }).await?;
    let mut missed = Vec::new();
    for value in 1..=ROUNDS {
        if let Err(error) = write_and_read(&mut kv.clone(), value).await {
            missed.push(format!("round {value} from node {from}: {error:#}"));
            wait::until("the next leader", WAIT_TIMEOUT, || async { write_and_read(&mut kv.clone(), value).await })
                .await?;
        }
    }
    // A busy machine may cost an election, and the controller may hand the shard to the leader that it prefers.
    ensure!(missed.len() <= 2, "{missed:#?}");
    Ok(())
}

async fn lead(cluster: &Cluster, node: usize) -> Result<()> {
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    let shard_id = shards.first().and_then(|listing| listing.shard.as_ref()).context("one shard")?.shard_id;
    wait::until(&format!("node {node} to lead"), WAIT_TIMEOUT, || {
        let mut admin = admin.clone();
        async move {
            if admin.leader(shard_id).await? != node as u64 {
                let request = TransferLeaderRequest { shard_id, to_node_id: node as u64, epoch: 0 };
                admin.service().transfer_leader(request).await?;
            }
            ensure!(admin.leader(shard_id).await? == node as u64, "node {node} is not the leader yet");
            Ok(())
        }
    })
    .await
}

#[ignore = "long tier: bounds the time of requests over slow links"]
#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_two_continents_serve_under_any_leader_and_survive_a_failover() -> Result<()> {
    let settings =
        Settings::default().shards(1).breakable().production_timeouts().expect("the round-trip time to a peer");
    let mut cluster = Cluster::start(settings).await?;
    let rules = cluster.network().context("the network has no proxies")?.rules().clone();

    // Until the crash, lease reads use the leader lease.
    expect(&cluster.endpoints(), &["keyspace", "update", "default", "--fast-failover=off"], 0).await?;
    // Three regions. The link between nodes 1 and 2 is asymmetric.
    set_delays(&rules, &[(1, 2, [40, 180]), (1, 3, [110, 110]), (2, 3, [110, 110])]);
    for leader in [1, 2] {
        lead(&cluster, leader).await.context("three regions")?;
        serves(&cluster, leader).await.context("three regions")?;
    }
    expect(&cluster.endpoints(), &["--timeout=30s", "keyspace", "update", "default", "--fast-failover=on"], 0).await?;
    cluster.node_mut(2).kill().await?;
    serves(&cluster, 3).await.context("three regions, one of them down")?;
    cluster.restart(2).await?;

    // Nodes 1 and 2 share a region, so a leader there has a local quorum. The remote node can lead too.
    set_delays(&rules, &[(1, 3, [120, 120]), (2, 3, [120, 120])]);
    for leader in [1, 3] {
        lead(&cluster, leader).await.context("one remote node")?;
        serves(&cluster, leader).await.context("one remote node")?;
    }
    cluster.finish_storm().await
}

#[ignore = "long tier: depends on round trips that are measured in real time"]
#[tokio::test(flavor = "multi_thread")]
async fn excessive_latency_is_reported_with_the_settings_that_tolerate_it() -> Result<()> {
    let settings = Settings::default().shards(1).breakable().production_timeouts();
    let cluster = Cluster::start(settings).await?;
    let rules = cluster.network().context("the network has no proxies")?.rules().clone();
    set_delays(&rules, &[(1, 2, [200, 200]), (1, 3, [200, 200]), (2, 3, [200, 200])]);
    let endpoints = [cluster.node(1).address()];
    wait::until("doctor to recommend an election timeout", WAIT_TIMEOUT, || async {
        let found = expect(&endpoints, &["doctor"], 5).await?.stdout;
        ensure!(
            found.contains("leaders lose their quorum") && found.contains("set election_timeout_min to 1"),
            "{found}"
        );
        Ok(())
    })
    .await?;
    wait::until("every node to log the long round trips", WAIT_TIMEOUT, || async {
        for node in cluster.nodes() {
            ensure!(
                logs::contains(&node.log(), "the round-trip time to a peer is too long")?,
                "node {}",
                node.number()
            );
        }
        Ok(())
    })
    .await?;
    cluster.finish_storm().await
}
