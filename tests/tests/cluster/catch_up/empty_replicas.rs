//! A replica that waits for its snapshot forwards reads or fails them, and never reports its shard's keys as missing.
//!
//! A rate limit holds the snapshots back for minutes. Each test finally checks that its replicas were still empty.

use anyhow::{Context as _, Result, bail, ensure};
use kv_client::Keyspace;
use kv_proto::pb::admin::v1::ReplicaStatus;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{RequestHeader, StartWatch, WatchPosition, WatchRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::RangeRequest;
use redis::{FromRedisValue, Pipeline};

/// The number of values of 1 MB that make a snapshot slow.
const LARGE_VALUES: usize = 4;

fn settings() -> Settings {
    let lines = ["flush_interval = \"200ms\"", "log_entries_kept = 10", "snapshot_bytes_per_second = \"8KiB\""];
    lines.into_iter().fold(Settings::default().shards(1).expect_crashes(), Settings::line)
}

fn large_value() -> Vec<u8> {
    let mut value = vec![0; 1_000_000];
    rand::fill(value.as_mut_slice());
    value
}

async fn run(cluster: &Cluster, command: &str) -> Result<String> {
    Ok(expect(&[cluster.node(1).address()], &command.split(' ').collect::<Vec<_>>(), 0).await?.stdout)
}

/// Creates the keyspace `shop` with the key `user`. All its keys sort after `m`.
async fn create_shop(cluster: &Cluster) -> Result<Keyspace> {
    run(cluster, "balance pause").await?;
    run(cluster, "keyspace create shop --range").await?;
    let shop = cluster.client().await?.keyspace("shop");
    shop.put("user", "1").await?;
    for number in 0..LARGE_VALUES {
        shop.put(format!("video{number}"), large_value()).await?;
    }
    Ok(shop)
}

async fn replica(cluster: &Cluster, node: usize, shard: u64) -> Result<ReplicaStatus> {
    let status = Admin::to(&cluster.node(node).address()).await?.node_status().await?;
    status.replicas.into_iter().find(|replica| replica.shard_id == shard).context("the node has no replica")
}

/// Repeats `write` until the running nodes have purged all entries that the shard's log has now.
async fn purge_log(cluster: &Cluster, shard: u64, write: impl AsyncFn() -> Result<()>) -> Result<()> {
    let last = replica(cluster, 1, shard).await?.last_index;
    wait::until("the log to be purged", HANG_TIMEOUT, || async {
        for _ in 0..50 {
            write().await?;
        }
        for node in cluster.nodes().filter(|node| node.is_started()) {
            ensure!(replica(cluster, node.number(), shard).await?.purged_index > last);
        }
        Ok(())
    })
    .await
}

/// Returns the first response to a REST read of `shop` that is not a transient error.
async fn rest(cluster: &Cluster, node: usize, path: &str) -> Result<(u16, String)> {
    wait::until(path, HANG_TIMEOUT, || async {
        let (status, body) =
            http::get(&cluster.node(node).http_address(), &format!("/v1/keyspaces/shop/{path}")).await?;
        ensure!(status < 500, "{body}");
        Ok((status, body))
    })
    .await
}

/// Checks that gets, scans and counts at a node find the key `user`.
async fn check_reads(cluster: &Cluster, node: usize) -> Result<()> {
    for consistency in ["stale", "stale:1h", "lease", "linearizable"] {
        for (path, part) in [("keys/user?", "\"user\""), ("keys?prefix=u&", "\"user\""), ("count?prefix=u&", ":1}")] {
            let (status, body) = rest(cluster, node, &format!("{path}consistency={consistency}")).await?;
            ensure!(status == 200 && body.contains(part), "{path}consistency={consistency}: {status} {body}");
        }
    }
    Ok(())
}

/// Watches the key `user` at a node. Returns the start positions, and the first value after `after` if that is not empty.
async fn watch(cluster: &Cluster, node: usize, after: &[WatchPosition]) -> Result<(Vec<WatchPosition>, Vec<u8>)> {
    let header = raw::header().map(|header| RequestHeader { keyspace: "shop".to_owned(), ..header });
    let start =
        StartWatch { header, keys: Some(Keys::Key("user".into())), after: after.to_vec(), ..Default::default() };
    let start = WatchRequest { watch_id: 1, request: Some(Request::Start(start)) };
    let requests = futures::StreamExt::chain(futures::stream::iter([start]), futures::stream::pending());
    let mut responses = raw::kv(&cluster.node(node).address()).await?.watch(requests).await?.into_inner();
    let mut positions = Vec::new();
    loop {
        match responses.message().await?.and_then(|message| message.response) {
            Some(Response::Started(started)) if after.is_empty() => return Ok((started.positions, Vec::new())),
            Some(Response::Started(started)) => positions = started.positions,
            Some(Response::Changes(changes)) => {
                if let Some(entry) = changes.changes.into_iter().find_map(|change| change.entry) {
                    return Ok((positions, entry.value.to_vec()));
                }
            }
            other => bail!("the watch has ended: {other:?}"),
        }
    }
}

async fn query<T: FromRedisValue>(address: &str, pipeline: &Pipeline) -> Result<T> {
    let attempt = || -> Result<T> {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        Ok(pipeline.query(&mut connection)?)
    };
    wait::until("a Redis pipeline to be served", HANG_TIMEOUT, || async { tokio::task::block_in_place(attempt) }).await
}

/// Restarts a node with a Redis cluster port, and returns its address.
async fn add_redis_port(cluster: &mut Cluster, node: usize) -> Result<String> {
    let address = format!("127.0.0.1:{}", free_port()?);
    cluster.node(node).add_line(format!("redis_cluster_listen = {address:?}"))?;
    cluster.node_mut(node).stop().await?;
    cluster.restart(node).await?;
    Ok(address)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_forwards_every_read_until_it_has_its_snapshot() -> Result<()> {
    let mut cluster = Cluster::start(settings().nodes(1).etcd_port("store")).await?;
    let redis_port = add_redis_port(&mut cluster, 1).await?;
    let shop = create_shop(&cluster).await?;
    run(&cluster, "keyspace create store --etcd").await?;
    let etcd = cluster.etcd_client(1, "store").await?;
    wait::until("the etcd port", HANG_TIMEOUT, || async { Ok(etcd.put("user", "1").await?) }).await?;
    query::<()>(&redis_port, redis::pipe().set("user", "1")).await?;
    for number in 0..LARGE_VALUES {
        etcd.put(&format!("video{number}"), large_value()).await?;
        query::<()>(&redis_port, redis::pipe().set(format!("video{number}"), large_value())).await?;
    }
    let mut admin = cluster.admin().await?;
    let shards =
        [admin.first_shard("shop").await?, admin.first_shard("store").await?, admin.first_shard("redis0").await?];
    purge_log(&cluster, shards[0], async || Ok(shop.put("z", "1").await.map(drop)?)).await?;
    purge_log(&cluster, shards[1], async || Ok(etcd.put("z", "1").await.map(drop)?)).await?;
    purge_log(&cluster, shards[2], async || query(&redis_port, redis::pipe().set("z", "1")).await).await?;

    cluster.join_node().await?;
    let redis_port = add_redis_port(&mut cluster, 2).await?;
    for shard in shards {
        run(&cluster, &format!("shard move {shard} --from 1 --to 2 --no-wait")).await?;
        wait::until("the new replica", HANG_TIMEOUT, || replica(&cluster, 2, shard)).await?;
    }

    check_reads(&cluster, 2).await?;
    let (positions, _) = wait::until("a watch", HANG_TIMEOUT, || watch(&cluster, 2, &[])).await?;
    shop.put("user", "2").await?;
    ensure!(wait::until("a resumed watch", HANG_TIMEOUT, || watch(&cluster, 2, &positions)).await?.1 == b"2");
    let etcd = cluster.etcd_client(2, "store").await?;
    let range = RangeRequest { key: "user".into(), serializable: true, ..Default::default() };
    let found = wait::until("an etcd read", HANG_TIMEOUT, || async { Ok(etcd.call(range.clone()).await?) }).await?;
    ensure!(found.count == 1, "{found:?}");
    let found: (String, u64) =
        query(&redis_port, redis::pipe().cmd("READONLY").ignore().get("user").exists("z")).await?;
    ensure!(found == ("1".to_owned(), 1), "{found:?}");

    for shard in shards {
        ensure!(replica(&cluster, 2, shard).await?.applied_index == 0, "the snapshot has arrived too early");
    }
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_missed_a_split_forwards_stale_reads_or_fails() -> Result<()> {
    let mut cluster = Cluster::start(settings().line("log_bytes_held = \"1MiB\"")).await?;
    let shop = create_shop(&cluster).await?;
    let parent = cluster.admin().await?.first_shard("shop").await?;
    cluster.node_mut(3).stop().await?;
    shop.put("a", "1").await?;
    cluster.admin().await?.split_and_wait(parent, "m").await?;
    let child = cluster.admin().await?.shard_ids("shop").await?.into_iter().find(|shard| *shard != parent);
    let child = child.context("the shard has not split")?;
    purge_log(&cluster, parent, async || Ok(shop.put("a", "1").await.map(drop)?)).await?;
    cluster.node_mut(3).start().await?;
    wait::until("the empty replica", HANG_TIMEOUT, || replica(&cluster, 3, child)).await?;

    check_reads(&cluster, 3).await?;
    let survivor = [cluster.node(3).address()];
    let export = ["-k", "shop", "export", "-", "--no-snapshot", "--consistency", "stale"];
    // The client chooses a random voter for each shard.
    for _ in 0..3 {
        ensure!(expect(&survivor, &export, 0).await?.stdout.contains("\"user\""), "the export lacks a shard");
    }

    for lost in [1, 2] {
        cluster.node_mut(lost).kill().await?;
    }
    let path = "/v1/keyspaces/shop/keys/user?consistency=stale&timeout=1s";
    let (status, body) = http::get(&cluster.node(3).http_address(), path).await?;
    ensure!(status >= 500, "{status} {body}");
    ensure!(rest(&cluster, 3, "keys/a?consistency=stale").await?.0 == 200, "the other shard needs no quorum");
    let exported = kvctl(&survivor, &[&["--timeout", "1s"][..], &export[..]].concat()).await?;
    ensure!(exported.code != Some(0), "an incomplete export has succeeded: {}", exported.stdout);

    ensure!(replica(&cluster, 3, child).await?.applied_index == 0, "the snapshot has arrived too early");
    cluster.finish_storm().await
}
