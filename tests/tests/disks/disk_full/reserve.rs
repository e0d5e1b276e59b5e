//! The reserve of a full disk serves deletions, backups and administration, and the space of deleted data returns.

use std::fmt::Debug;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::waiting_for_disk_space;
use kv_client::{Client, Keyspace, Reply};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{DeleteRequest, RequestHeader};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::disk::SmallDisk;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

use super::{FREE_MIN, Nodes, TIMEOUT, await_write, put, single_node};

/// Runs a kvctl command that must succeed.
async fn run(endpoints: &[String], line: &str) -> Result<()> {
    expect(endpoints, &line.split(' ').collect::<Vec<_>>(), 0).await.map(drop)
}

/// Writes `old/0`, `old/1` and so on, each with a megabyte that does not compress.
async fn write_megabytes(keyspace: &Keyspace, count: usize) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(kv_tier::seed());
    let value: Vec<u8> = (0..1_000_000).map(|_| random.random()).collect();
    for number in 0..count {
        keyspace.put(format!("old/{number}"), value.clone()).timeout(HANG_TIMEOUT).await?;
    }
    Ok(())
}

async fn await_read_only(node: &NodeProcess) -> Result<()> {
    wait::until("the node to be read-only", TIMEOUT, || async {
        ensure!(Admin::to(&node.address()).await?.node_status().await?.read_only, "the node is writable");
        Ok(())
    })
    .await
}

/// Waits until a node refuses a put, and returns the error's text.
async fn refusal(node: &NodeProcess) -> Result<String> {
    await_read_only(node).await?;
    wait::until("writes to be refused", TIMEOUT, || async {
        let refused = raw::refusal(raw::kv(&node.address()).await?.put(put(0, 1)).await)?;
        ensure!(refused.reason() == "READ_ONLY", "{refused:?}");
        Ok(refused.to_string())
    })
    .await
}

/// Repeats a Redis command while a node refuses it because a shard's followers are full. Nodes notice their shortage at
/// different times, and followers use their reserve only after a heartbeat has reported that their leader is full too.
/// Returns any other result.
async fn unless_blocked<T: Debug, F: Future<Output = T>>(send: impl Fn() -> F) -> Result<T> {
    wait::until("the nodes to know of all full disks", TIMEOUT, || async {
        let result = send().await;
        ensure!(!format!("{result:?}").contains("cannot commit"), "{result:?}");
        Ok(result)
    })
    .await
}

fn directory_bytes(directory: &Path) -> Result<u64> {
    std::fs::read_dir(directory)?.map(|file| Ok(file?.metadata()?.len())).sum()
}

/// The node needs only about 17 MiB more to become writable.
const JUST_BELOW_MINIMUM_MIB: u64 = 95;
/// The node stays read-only even if its whole log and a few values are freed.
const FAR_BELOW_MINIMUM_MIB: u64 = 80;

/// Leaves about `free_mib` on each disk, with a short log and no files beyond `megabytes` of values, and waits until
/// the nodes are read-only.
async fn fill_to_reserve(nodes: &[NodeProcess], disks: &[SmallDisk], megabytes: u64, free_mib: u64) -> Result<()> {
    for (node, disk) in nodes.iter().zip(disks) {
        let sizes = || -> Result<_> {
            Ok((directory_bytes(&node.data_dir().join("log"))?, directory_bytes(&node.data_dir().join("data"))?))
        };
        wait::until("a full node to flush its data and shrink its log", TIMEOUT, || async {
            let (log, data) = sizes()?;
            let status = Admin::to(&node.address()).await?.node_status().await?;
            if !(free_mib - 2..free_mib + 2).contains(&(status.disk_free_bytes >> 20)) {
                disk.fill_until_free(free_mib)?;
                anyhow::bail!("{} bytes were free", status.disk_free_bytes);
            }
            ensure!(status.read_only, "the node is writable");
            ensure!(log <= 17 << 20, "the log has {log} bytes");
            ensure!((megabytes..megabytes + 4).contains(&(data / 1_000_000)), "the data has {data} bytes");
            ensure!(sizes()? == (log, data), "the files are changing");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_accept_deletions_backups_and_administration_and_become_writable_again() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(directory.path()).await? else { return Ok(()) };
    let endpoints: Vec<_> = nodes.nodes.iter().map(NodeProcess::address).collect();
    run(&endpoints, "keyspace create logs --range --split old/2 --replicas 3").await?;
    let client = nodes.client().await?;
    let logs = client.keyspace("logs");
    write_megabytes(&logs, 30).await?;
    let lease = logs.lease(Duration::from_secs(600)).await?;
    logs.batch().put_leased("leased", "x", &lease).put("expiring", "x").await?;
    fill_to_reserve(&nodes.nodes, &nodes.disks, 30, FAR_BELOW_MINIMUM_MIB).await?;
    for node in &nodes.nodes {
        refusal(node).await?;
    }

    let files = directory.path().display();
    // A snapshot of the large keyspace would keep its deleted values.
    run(&endpoints, &format!("export {files}/default.jsonl")).await?;
    run(&endpoints, &format!("backup create {files}/backups --only default")).await?;
    run(&endpoints, "settings set slow_request=1s").await?;
    logs.expire("expiring", Duration::from_millis(1)).await?;
    lease.revoke().await?;
    logs.delete("old/0").await?;
    ensure!(logs.batch().delete("old/1").delete("old/3").await?.applied(), "a batch across shards was refused");
    refusal(&nodes.nodes[0]).await?;

    // The three deleted values may still be in the files.
    fill_to_reserve(&nodes.nodes, &nodes.disks, 27, JUST_BELOW_MINIMUM_MIB).await?;
    run(&endpoints, "-k logs del --prefix old/ --yes").await?;
    for node in &nodes.nodes {
        wait::until("the deleted values to free their space", TIMEOUT, || async {
            ensure!(!Admin::to(&node.address()).await?.node_status().await?.read_only, "the node is read-only");
            Ok(())
        })
        .await?;
    }
    nodes.put_with_retries("after").await?;
    nodes.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_values_that_share_blob_files_with_live_ones_free_their_space() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let lines = [FREE_MIN, "disk_check_interval = \"100ms\""];
    let Some((mut node, disk)) = single_node(directory.path(), 400, &lines).await? else { return Ok(()) };
    let client = Client::builder().endpoints([node.address()]).timeout(TIMEOUT).connect().await?;
    let keyspace = client.keyspace("default");
    write_megabytes(&keyspace, 60).await?;
    fill_to_reserve(std::slice::from_ref(&node), std::slice::from_ref(&disk), 60, JUST_BELOW_MINIMUM_MIB).await?;
    for number in (0..60).step_by(2) {
        keyspace.delete(format!("old/{number}")).await?;
    }
    await_write(&node, 1).await?;
    for number in (1..60).step_by(2) {
        ensure!(keyspace.get(format!("old/{number}")).await?.is_some_and(|entry| entry.value.len() == 1_000_000));
    }
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_with_retention_do_not_fill_the_disk_and_the_advice_frees_their_space() -> Result<()> {
    let directory = tempfile::Builder::new().prefix("kv-test-").tempdir()?;
    let result = delete_with_retention(directory.path()).await;
    result.with_context(|| format!("the node's log is kept in {}", directory.keep().display()))
}

async fn delete_with_retention(directory: &Path) -> Result<()> {
    let lines = [FREE_MIN, "disk_check_interval = \"100ms\""];
    let Some((mut node, disk)) = single_node(directory, 400, &lines).await? else { return Ok(()) };
    let endpoints = [node.address()];
    let client = Client::builder().endpoints(endpoints.clone()).timeout(TIMEOUT).connect().await?;
    run(&endpoints, "keyspace create kept --shards 1 --retention 1h").await?;
    run(&endpoints, "keyspace create dropped --shards 1").await?;
    // Their old versions exceed the half of the reserve that they may use.
    let count = 60;
    write_megabytes(&client.keyspace("kept"), count).await?;
    write_megabytes(&client.keyspace("dropped"), 25).await?;
    fill_to_reserve(std::slice::from_ref(&node), std::slice::from_ref(&disk), 85, JUST_BELOW_MINIMUM_MIB).await?;

    // Whether a compaction fits between the deletions depends on the layout of the values in RocksDB's files.
    let mut kv = raw::kv(&node.address()).await?;
    let deletion = |number: usize| {
        let header = header().map(|header| RequestHeader { keyspace: "kept".to_owned(), ..header });
        DeleteRequest { header, key: format!("old/{number}").into() }
    };
    let mut deleted = 0;
    while deleted < count {
        let response = kv.delete(deletion(deleted)).await;
        if response.is_err() {
            let refused = raw::refusal(response)?;
            ensure!(deleted > 0 && matches!(refused, ServiceError::ReadOnly { .. }), "{deleted}: {refused}");
            break;
        }
        deleted += 1;
    }
    let advice = "keyspace update NAME --retention 0s";
    let refused = refusal(&node).await?;
    ensure!(refused.contains(advice), "{refused}");
    run(&endpoints, &advice.replace("NAME", "kept")).await?;
    // The update returns once the catalog has the new retention, and the shard adopts it afterwards.
    wait::until("the shard to adopt the retention", TIMEOUT, || async {
        let listing = Admin::to(&node.address()).await?.shards("kept").await?.pop().context("no shard")?;
        let retention_ms = listing.replicas.first().and_then(|replica| replica.retention_ms);
        ensure!(retention_ms == Some(0), "the retention is {retention_ms:?} ms");
        Ok(())
    })
    .await?;
    for number in deleted..count {
        kv.delete(deletion(number)).await?;
    }
    await_write(&node, 1).await?;
    wait::until("all old versions to be dropped", TIMEOUT, || async {
        let status = Admin::to(&node.address()).await?.node_status().await?;
        let bytes: u64 = status.replicas.iter().map(|replica| replica.data_bytes).sum();
        ensure!(bytes < 30_000_000, "the replicas have {bytes} bytes");
        Ok(())
    })
    .await?;

    fill_to_reserve(std::slice::from_ref(&node), std::slice::from_ref(&disk), 25, JUST_BELOW_MINIMUM_MIB).await?;
    run(&endpoints, "keyspace delete dropped --yes").await?;
    await_write(&node, 2).await?;
    let log = std::fs::read_to_string(node.log())?;
    ensure!(!log.contains("used up its reserve"), "the deletions filled the disk:\n{log}");
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}

/// The floor is 12.5 MiB, and compactions normally leave twice as much.
#[tokio::test(flavor = "multi_thread")]
async fn deletions_free_their_space_just_above_the_floor() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let lines = [FREE_MIN, "disk_check_interval = \"100ms\""];
    let Some((mut node, disk)) = single_node(directory.path(), 300, &lines).await? else { return Ok(()) };
    let endpoints = [node.address()];
    let client = Client::builder().endpoints(endpoints.clone()).timeout(TIMEOUT).connect().await?;
    write_megabytes(&client.keyspace("default"), 30).await?;
    let (nodes, disks) = (std::slice::from_ref(&node), std::slice::from_ref(&disk));
    fill_to_reserve(nodes, disks, 30, FAR_BELOW_MINIMUM_MIB).await?;
    fill_to_reserve(nodes, disks, 30, 22).await?;

    run(&endpoints, "del --prefix old/ --yes").await?;
    wait::until("the deleted values to free their space", TIMEOUT, || async {
        let data = directory_bytes(&node.data_dir().join("data"))?;
        ensure!(data < 4_000_000, "the data has {data} bytes");
        Ok(())
    })
    .await?;
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}

/// Also shows that no value of `disk_free_min` prevents its own reset.
#[tokio::test(flavor = "multi_thread")]
async fn far_below_disk_free_min_redis_deletions_work_and_an_import_waits() -> Result<()> {
    let settings = Settings::default().line("disk_check_interval = \"100ms\"");
    let mut cluster = Cluster::start(settings.expect("the disk is full").expect("this node refuses to lead")).await?;
    cluster.create_database(0).await?;
    let redis_ports = cluster.enable_redis_ports().await?;
    let endpoints = cluster.endpoints();
    let client = cluster.client().await?;
    client.put("expiring", "x").await?;
    let redis = client.redis(0);
    for line in ["RPUSH list a b", "HSET hash a 1 b 2", "MSET a 1 b 2 c 3 d 4"] {
        redis.execute(line.split(' ')).await?;
    }
    run(&endpoints, "settings set disk_free_min=1000TiB").await?;
    for node in cluster.nodes() {
        refusal(node).await?;
    }

    let expired = client.expire("expiring", Duration::from_secs(600)).timeout(Duration::from_secs(2)).await;
    ensure!(expired.is_err(), "changing the expiry copied a value into the remaining reserve");
    ensure!(client.delete("expiring").await?.existed, "the key was not deleted");

    let execute = |line: &'static str| {
        let redis = &redis;
        unless_blocked(move || async move { redis.execute(line.split(' ')).await })
    };
    let (grown, popped) = tokio::try_join!(execute("RPUSH list c"), execute("LPOP list"))?;
    ensure!(format!("{grown:?}").contains("READONLY"), "{grown:?}");
    ensure!(popped? == Reply::Bulk("a".into()));
    for (line, count) in [("HDEL hash a", 1), ("DEL a b", 2), ("UNLINK c", 1), ("LLEN list", 1)] {
        ensure!(execute(line).await?? == Reply::Integer(count), "{line}");
    }
    let flush = || async {
        let mut connection = BufStream::new(TcpStream::connect(&redis_ports[0]).await?);
        connection.write_all(b"FLUSHALL\r\n").await?;
        connection.flush().await?;
        connection.lines().next_line().await
    };
    let reply = unless_blocked(flush).await??;
    ensure!(reply.as_deref() == Some("+OK"), "{reply:?}");
    ensure!(redis.execute(["DBSIZE"]).await? == Reply::Integer(0));

    let directory = tempfile::tempdir()?;
    let file = directory.path().join("keys.jsonl").display().to_string();
    std::fs::write(&file, r#"{"key": "imported", "value": "x"}"#)?;
    let arguments = ["--timeout", "5s", "import", &file];
    let mut command = kv_tests::clients::kvctl::command(&endpoints, &arguments)?;
    let messages = directory.path().join("stderr");
    let mut import = command.args(arguments).stdout(Stdio::null()).stderr(std::fs::File::create(&messages)?).spawn()?;
    wait::until("the import to report that it waits", TIMEOUT, || async {
        let messages = std::fs::read_to_string(&messages)?;
        ensure!(messages.contains("waiting for disk space"), "{messages}");
        Ok(())
    })
    .await?;
    run(&endpoints, "settings reset disk_free_min").await?;
    ensure!(tokio::time::timeout(TIMEOUT, import.wait()).await??.success(), "{}", std::fs::read_to_string(&messages)?);
    ensure!(client.get("imported").await?.is_some(), "the key was not imported");
    cluster.finish().await
}

/// The requests of a restore have long timeouts, during which the client retries them.
#[tokio::test(flavor = "multi_thread")]
async fn a_wait_for_space_is_reported_before_the_request_times_out() -> Result<()> {
    let settings = Settings::default().nodes(1).line("disk_check_interval = \"100ms\"");
    let cluster = Cluster::start(settings.expect("the disk is full").expect("this node refuses to lead")).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    run(&endpoints, "settings set disk_free_min=1000TiB").await?;
    refusal(cluster.node(1)).await?;

    let (reports, mut reported) = tokio::sync::mpsc::channel(1);
    let report = move |error: &kv_client::Error| drop(reports.try_send(error.to_string()));
    let write = waiting_for_disk_space(report, async { anyhow::Ok(client.put("key", "x").timeout(TIMEOUT).await?) });
    let free_space = async {
        let text = reported.recv().await.context("the wait was not reported")?;
        ensure!(text.contains("read-only"), "{text}");
        run(&endpoints, "settings reset disk_free_min").await
    };
    tokio::try_join!(write, free_space)?;
    cluster.finish().await
}
