//! Any node accepts reads and writes. It serves them, or forwards or redirects them to the leader, as the request
//! specifies.
//!
//! Followers serve stale reads themselves, and clients cannot exhaust the receive budget of forwarded requests.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::select_all;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::{
    Consistency, GetRequest, ListRoutesRequest, PutRequest, ReadOptions, RequestHeader, ShardRoute, WrongNode,
};
use kv_proto::slot::Slot;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::bare::{self, Http2Connection};
use kv_tests::clients::raw::{self, header, refusal};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose, limit};

#[tokio::test(flavor = "multi_thread")]
async fn gets_conditions_and_scans_see_earlier_writes() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;

    client.put("a", "1").await?;
    ensure!(client.get("a").await?.context("the key is missing")?.value == "1");
    ensure!(client.get("absent").await?.is_none());

    let refused = client.compare_and_set("a").expect_value("2").set("3").await?;
    ensure!(!refused.applied(), "a compare-and-set with the wrong value was applied");
    let done = client.compare_and_set("a").expect_value("1").set("2").await?;
    ensure!(done.applied(), "a compare-and-set with the right value was refused");
    ensure!(client.get("a").await?.context("the key is missing")?.value == "2");

    let keys: BTreeMap<String, String> = (0..200).map(|n| (format!("scan/{n:03}"), n.to_string())).collect();
    for (key, value) in &keys {
        client.put(key, value).await?;
    }
    let entries: Vec<kv_client::Entry> = client.scan().prefix("scan/").stream().try_collect().await?;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let found: BTreeMap<String, String> = entries.iter().map(|e| (text(&e.key), text(&e.value))).collect();
    ensure!(found == keys && entries.len() == keys.len(), "the scan found {} entries", entries.len());

    client.delete("a").await?;
    ensure!(client.get("a").await?.is_none());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_keyspace_scans_in_key_order_across_its_shards() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let request = CreateKeyspaceRequest {
        name: "ordered".to_owned(),
        kind: KeyspaceKind::Range.into(),
        shards: 3,
        split_keys: vec!["g".into(), "q".into()],
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    let keyspace = cluster.client().await?.keyspace("ordered");
    for letter in ('a'..='z').rev() {
        keyspace.put(letter.to_string(), "x").await?;
    }
    let entries: Vec<kv_client::Entry> = keyspace.scan().stream().try_collect().await?;
    let found: String = entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect();
    ensure!(found == "abcdefghijklmnopqrstuvwxyz", "{found}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_under_load_without_faults() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(choose(500, 2_000)).await?;
    let report = load.verify().await?;
    ensure!(report.not_applied + report.unknown == 0, "{report}");
    cluster.finish().await
}

/// Returns the route of the shard that holds a key.
async fn route_of(cluster: &Cluster, key: &[u8]) -> Result<ShardRoute> {
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    let routes = kv.list_routes(ListRoutesRequest { header: header() }).await?.into_inner();
    ensure!(routes.hashed, "the default keyspace is not hashed");
    let at = kv_proto::keys::encode(routes.keyspace_id.into(), kv_proto::keys::Layout::Hash, key);
    let holds = |shard: &ShardRoute| shard.start <= at && (shard.end.is_empty() || at < shard.end);
    let found = routes.shards.into_iter().find(holds);
    found.with_context(|| format!("no shard holds slot {}", Slot::of(key)))
}

fn header_with(wrong_node: WrongNode) -> Option<RequestHeader> {
    header().map(|header| RequestHeader { wrong_node: wrong_node.into(), ..header })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_forwards_requests_to_the_leader() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    for (n, node) in cluster.nodes().enumerate() {
        let mut kv = raw::kv(&node.address()).await?;
        for key in 0..20 {
            let key = Bytes::from(format!("{n}/{key}"));
            let header = header_with(WrongNode::Forward);
            kv.put(PutRequest { header: header.clone(), key: key.clone(), value: key.clone(), ..Default::default() })
                .await?;
            let served = kv.get(GetRequest { header, key: key.clone(), read: None }).await?.into_inner();
            ensure!(served.entry.context("the key is missing")?.value == key);
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_redirects_to_the_leader_when_the_request_asks_for_it() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let key = Bytes::from_static(b"redirected");
    let route = route_of(&cluster, &key).await?;
    // Leadership moves to the preferred replicas just after the start, so a node may briefly know no leader.
    wait::until("every node to serve or to name the leader", limit(Duration::from_secs(30)), || async {
        let leader = cluster.admin().await?.leader(route.shard_id).await?;
        for node in cluster.nodes() {
            let mut kv = raw::kv(&node.address()).await?;
            let put = PutRequest {
                header: header_with(WrongNode::Redirect),
                key: key.clone(),
                value: key.clone(),
                ..Default::default()
            };
            let answer = kv.put(put).await;
            if node.number() as u64 == leader {
                answer.context("the leader refused the write")?;
                continue;
            }
            let error = refusal(answer)?;
            ensure!(error.reason() == "NOT_LEADER" && error.outcome() == Outcome::NotApplied, "{error:?}");
            let hint = error.route_hint().and_then(|hint| hint.shard.clone()).context("a hint with the shard")?;
            ensure!(hint.shard_id == route.shard_id && hint.leader_node_id == leader, "{hint:?}");
            let address =
                hint.replicas.iter().find(|replica| replica.node_id == leader).map(|replica| &replica.address);
            ensure!(address == Some(&cluster.node(usize::try_from(leader)?).address()), "{hint:?}");
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_stale_reads_itself() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let key = Bytes::from_static(b"stale");
    let route = route_of(&cluster, &key).await?;
    let leader = cluster.admin().await?.leader(route.shard_id).await?;
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    kv.put(PutRequest { header: header(), key: key.clone(), value: key.clone(), ..Default::default() }).await?;
    for node in cluster.nodes().filter(|node| node.number() as u64 != leader) {
        wait::until("the follower to apply the write", limit(Duration::from_secs(10)), || async {
            let mut kv = raw::kv(&node.address()).await?;
            for max_staleness_ms in [0, 2000] {
                let stale = ReadOptions { consistency: Consistency::Stale.into(), ..ReadOptions::default() };
                let read = Some(ReadOptions { max_staleness_ms, ..stale });
                let get = GetRequest { header: header_with(WrongNode::Redirect), key: key.clone(), read };
                let answer = kv.get(get).await.map_err(|status| ServiceError::from_status(&status))?.into_inner();
                ensure!(answer.header.context("a header")?.node_id == node.number() as u64, "another node answered");
                ensure!(answer.entry.is_some(), "the follower has not applied the write yet");
            }
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

/// Exhausts a node's budget of 32 MiB for partly received messages, which stays full while the result is kept.
async fn fill_receive_budget(address: &str, user_agent: &str) -> Result<impl Sized + use<>> {
    let put = PutRequest { value: vec![0; 7 << 20].into(), ..Default::default() };
    let mut connection = Http2Connection::connect(address, 1 << 16).await?;
    let (mut responses, mut streams) = (Vec::new(), Vec::new());
    for _ in 0..6 {
        let (response, stream) = connection.begin_message("kv.v1.KvService/Put", user_agent, &put).await?;
        responses.push(response);
        streams.push(stream);
    }
    let (first, _, others) = select_all(responses).await;
    let ended = bare::ended(first?).await?;
    ensure!(ended.as_ref().is_err_and(|error| error.to_string().contains("partly received")), "{ended:?}");
    Ok((connection, streams, others))
}

#[tokio::test(flavor = "multi_thread")]
async fn without_certificates_forwarded_requests_have_a_receive_budget_of_their_own() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).line("request_bytes_max = \"16MiB\"")).await?;
    wait::until("a large put through a follower while clients fill the leader's budget", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        let shard = *admin.shard_ids("default").await?.first().context("no shard yet")?;
        let leader_id = admin.leader(shard).await?;
        let mut addresses = Vec::new();
        for node in cluster.nodes() {
            let is_leader = Admin::to(&node.address()).await?.node_status().await?.node_id == leader_id;
            addresses.push((is_leader, node.address()));
        }
        addresses.sort();
        let [(false, follower), _, (true, leader)] = &addresses[..] else { bail!("no node has id {leader_id}") };
        let _stalled = fill_receive_budget(leader, "application").await?;
        let header = header_with(WrongNode::Forward);
        let put = PutRequest { header, key: "large".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        raw::kv(follower).await?.put(put).await?;
        Ok(())
    })
    .await?;
    let address = cluster.node(1).address();
    let impostor = || async { fill_receive_budget(&address, "kv-node/1").await.map(drop) };
    wait::until("a client that claims to be a node to be refused", HANG_TIMEOUT, impostor).await?;
    cluster.finish().await
}
