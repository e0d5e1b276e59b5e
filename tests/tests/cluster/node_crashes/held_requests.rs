//! The survivors of a failed leader hold requests until its successor is known. These tests send each request once, without
//! a client library, so a refusal is not hidden by a retry.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::admin::v1::SetBalanceRequest;
use kv_proto::pb::v1::{GetRequest, IncrementRequest, PutRequest, RequestHeader, Session, WrongNode};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::gate::eventually;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// The node that [`start`] makes the leader.
const LEADER: usize = 1;

fn header() -> RequestHeader {
    RequestHeader { timeout_ms: 30_000, ..RequestHeader::default() }
}

/// Sends one put to a node. Returns the node that served it, or the error.
async fn put(cluster: &Cluster, node: usize, header: RequestHeader) -> Result<Result<usize, ServiceError>> {
    let request = PutRequest { header: Some(header), key: "key".into(), value: "value".into(), ..Default::default() };
    Ok(match raw::kv(&cluster.node(node).address()).await?.put(request).await {
        Ok(response) => Ok(response.into_inner().header.context("no header")?.node_id.try_into()?),
        Err(status) => Err(ServiceError::from_status(&status)),
    })
}

/// Returns the node that served a put in redirect mode, or that its redirect names.
async fn redirected(cluster: &Cluster, node: usize) -> Result<usize> {
    put(cluster, node, RequestHeader { wrong_node: WrongNode::Redirect.into(), ..header() }).await?.or_else(|error| {
        let route = error.route_hint().and_then(|hint| hint.shard.as_ref()).with_context(|| error.to_string())?;
        Ok(route.leader_node_id.try_into()?)
    })
}

/// Starts three nodes with one data shard, and `spare` nodes without a replica. The leader keeps its lease, so that
/// requests arrive well before an election.
async fn start(settings: Settings, spare: usize) -> Result<Cluster> {
    let mut cluster = Cluster::start(settings.shards(1)).await?;
    cluster.voters(3).await?;
    let mut admin = cluster.admin().await?;
    admin.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    expect(&cluster.endpoints(), &["keyspace", "update", "default", "--fast-failover", "off"], 0).await?;
    for _ in 0..spare {
        cluster.join_node().await?;
    }
    // A term that began before the update has no lease.
    for leader in [LEADER + 1, LEADER] {
        eventually("all nodes to forward to the chosen leader", || async {
            admin.clone().lead_all(leader as u64).await;
            for node in cluster.nodes() {
                ensure!(put(&cluster, node.number(), header()).await?? == leader);
            }
            Ok(())
        })
        .await?;
    }
    Ok(cluster)
}

/// Election timeouts that leave a busy machine time to act within one of them, in all tiers.
fn slow_elections() -> Settings {
    Settings::default().line("election_timeout_min = \"1500ms\"").line("election_timeout_max = \"2s\"")
}

/// Kills the leader, and waits until no survivor would send a write into its closed connections.
async fn kill_leader(cluster: &mut Cluster) -> Result<()> {
    cluster.node_mut(LEADER).kill().await?;
    wait::until("the survivors to suspect the leader", HANG_TIMEOUT, || async {
        for node in cluster.nodes().filter(|node| node.is_started()) {
            ensure!(cluster.counter_of_node(node.number(), "kv_peer_suspicions_total").await? > 0);
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_after_a_crash_are_forwarded_or_redirected_to_the_successor() -> Result<()> {
    let mut cluster = start(slow_elections(), 1).await?;
    kill_leader(&mut cluster).await?;
    let (forwards, redirects) = tokio::try_join!(
        try_join_all([2, 3, 4].map(|node| put(&cluster, node, header()))),
        try_join_all([2, 3].map(|node| redirected(&cluster, node))),
    )?;
    ensure!(forwards.iter().all(|served| matches!(served, Ok(2 | 3))), "{forwards:?}");
    ensure!(redirects.iter().all(|leader| matches!(leader, 2 | 3)), "{redirects:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_reads_and_writes_with_a_session_are_resent_after_a_frozen_leader() -> Result<()> {
    let cluster = start(slow_elections(), 1).await?;
    let get = async |node: usize| {
        let request = GetRequest { header: Some(header()), key: "key".into(), read: None };
        raw::kv(&cluster.node(node).address()).await?.get(request).await?.into_inner().entry.context("no entry")
    };
    let increment = async |node: u8| {
        let session = Some(Session { client_id: vec![node; 16].into(), sequence: 1, lowest_unfinished: 1 });
        let header = Some(RequestHeader { session, ..header() });
        let request = IncrementRequest { header, key: "counter".into(), delta: 1, ..Default::default() };
        anyhow::Ok(raw::kv(&cluster.node(node.into()).address()).await?.increment(request).await?.into_inner().value)
    };
    cluster.node(LEADER).pause()?;
    let (without_session, ..) =
        tokio::try_join!(put(&cluster, 2, header()), get(2), get(4), increment(2), increment(4))?;
    ensure!(without_session.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown), "{without_session:?}");
    // The former leader now finds the first copies in its sockets.
    cluster.node(LEADER).resume()?;
    let forward = || async { Ok(put(&cluster, LEADER, header()).await??) };
    wait::until("the former leader to forward", HANG_TIMEOUT, forward).await?;
    ensure!(increment(3).await? == 3, "an increment was lost or applied twice");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_alone_cannot_reach_the_leader_still_serves_its_shard() -> Result<()> {
    let cluster = start(slow_elections().breakable(), 0).await?;
    let rules = cluster.network().context("the network has no proxies")?.rules();
    let cut = |from, to| (Party::Node(from), Party::Node(to), Rule::blocked());
    rules.begin(vec![cut(LEADER, 2), cut(2, LEADER)]);
    // Until node 2 notices the cut, it sends writes into it, and their outcome is unknown.
    let relay = || async { Ok(put(&cluster, 2, header()).await??) };
    let served = wait::until("node 3 to relay a write", HANG_TIMEOUT, relay).await?;
    ensure!(served == LEADER && redirected(&cluster, 2).await? == LEADER);
    rules.heal();
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn holding_ends_at_the_deadline_at_the_capacity_and_at_shutdown() -> Result<()> {
    let mut cluster = start(Settings::default().rare_elections().line("stream_calls_max = 4"), 0).await?;
    kill_leader(&mut cluster).await?;
    let check_refused = |result: Result<usize, ServiceError>| {
        ensure!(matches!(result, Err(ServiceError::NoLeader { .. })), "{result:?}");
        Ok(())
    };
    check_refused(put(&cluster, 2, RequestHeader { timeout_ms: 500, ..header() }).await?)?;
    let mut puts: FuturesUnordered<_> = (0..3).map(|_| put(&cluster, 2, header())).collect();
    check_refused(puts.next().await.context("no put")??)?;
    // The other two are held, and would succeed if the shutdown waited for the election.
    cluster.node(2).send_sigterm()?;
    for result in puts.collect::<Vec<_>>().await {
        check_refused(result?)?;
    }
    ensure!(cluster.node_mut(2).stopped().await?.success());
    cluster.finish().await
}
