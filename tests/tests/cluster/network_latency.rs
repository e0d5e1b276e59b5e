//! Nodes in places far from each other: they serve as well as the way lets them, or say which settings suit it.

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

const WITHIN: Duration = Duration::from_secs(60);

/// Requests of each kind in a row; the cluster has time to fall asleep between the rounds of a test.
const IN_A_ROW: usize = 12;

/// So many milliseconds lie between the first node and the second, there and back.
type Way = (usize, usize, [u64; 2]);

/// Puts nodes at a distance, and takes back what was before.
fn place(rules: &Rules, ways: &[Way]) {
    rules.heal();
    let rule = |ms| Rule { delay: Duration::from_millis(ms), ..Rule::default() };
    let links = ways.iter().flat_map(|&(one, other, [there, back])| -> [Link; 2] {
        let (one, other) = (Party::Node(one), Party::Node(other));
        [(one, other, rule(there)), (other, one, rule(back))]
    });
    rules.begin(links.collect());
}

fn header() -> Option<RequestHeader> {
    // Longer than a few ways there and back: what is tried again for seconds is not served.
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
        ensure!(found.is_some_and(|entry| entry.value == value), "a read missed what was written before");
    }
    Ok(())
}

/// Requests of a row are served, once the first is.
async fn serves(cluster: &Cluster, from: usize) -> Result<()> {
    let kv = raw::kv(&cluster.node(from).address()).await?;
    wait::until("the first requests", WITHIN, || async { write_and_read(&mut kv.clone(), 0).await }).await?;
    let mut missed = Vec::new();
    for value in 1..=IN_A_ROW {
        if let Err(error) = write_and_read(&mut kv.clone(), value).await {
            missed.push(format!("round {value} from node {from}: {error:#}"));
            wait::until("the next leader", WITHIN, || async { write_and_read(&mut kv.clone(), value).await }).await?;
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
    wait::until(&format!("node {node} to lead"), WITHIN, || {
        let mut admin = admin.clone();
        async move {
            if admin.leader(shard_id).await? != node as u64 {
                let request = TransferLeaderRequest { shard_id, to_node_id: node as u64, epoch: 0 };
                admin.service().transfer_leader(request).await?;
            }
            ensure!(admin.leader(shard_id).await? == node as u64, "not yet");
            Ok(())
        }
    })
    .await
}

#[ignore = "long tier: bounds the time of requests over slow links"]
#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_two_continents_serve_whoever_leads_and_elect_when_a_leader_dies() -> Result<()> {
    let settings =
        Settings::default().shards(1).breakable().production_timeouts().expect("the round-trip time to a peer");
    let mut cluster = Cluster::start(settings).await?;
    let rules = cluster.network().context("breakable")?.rules().clone();

    // All three far from each other; the first way is shorter there than back.
    place(&rules, &[(1, 2, [40, 180]), (1, 3, [110, 110]), (2, 3, [110, 110])]);
    for leader in [1, 2] {
        lead(&cluster, leader).await.context("three places")?;
        serves(&cluster, leader).await.context("three places")?;
    }
    cluster.node_mut(2).kill().await?;
    serves(&cluster, 3).await.context("three places, one of them lost")?;
    cluster.restart(2).await?;

    // Two in one place: a leader there waits for nobody else, and the far one can lead, too.
    place(&rules, &[(1, 3, [120, 120]), (2, 3, [120, 120])]);
    for leader in [1, 3] {
        lead(&cluster, leader).await.context("one of three far away")?;
        serves(&cluster, leader).await.context("one of three far away")?;
    }
    cluster.finish_storm().await
}

#[ignore = "long tier: depends on round trips that are measured in real time"]
#[tokio::test(flavor = "multi_thread")]
async fn nodes_too_far_apart_say_so_with_the_settings_that_suit_them() -> Result<()> {
    let settings = Settings::default().shards(1).breakable().production_timeouts();
    let cluster = Cluster::start(settings).await?;
    let rules = cluster.network().context("breakable")?.rules().clone();
    place(&rules, &[(1, 2, [200, 200]), (1, 3, [200, 200]), (2, 3, [200, 200])]);
    let endpoints = [cluster.node(1).address()];
    wait::until("doctor to say what helps", WITHIN, || async {
        let found = expect(&endpoints, &["doctor"], 5).await?.stdout;
        ensure!(
            found.contains("leaders lose their quorum") && found.contains("set election_timeout_min to 1"),
            "{found}"
        );
        Ok(())
    })
    .await?;
    wait::until("the logs to say it", WITHIN, || async {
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
