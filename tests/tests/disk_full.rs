//! A disk that fills up takes its node out of the way of writes, and never the data of others with it. Its
//! reserve serves deletions, backups and administration, and the space of deleted data returns.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Keyspace, Reply};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::ReplicaStatus;
use kv_proto::pb::v1::{DeleteRequest, GetRequest, PutRequest, RequestHeader};
use kv_tests::admin::Admin;
use kv_tests::cluster::Cluster;
use kv_tests::disk::SmallDisk;
use kv_tests::kvctl::expect;
use kv_tests::load::Load;
use kv_tests::node::NodeProcess;
use kv_tests::raw::{self, header};
use kv_tests::settings::Settings;
use kv_tests::{http, logs, wait};
use kv_tier::{HANG_TIMEOUT, choose, limit};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

const WITHIN: Duration = Duration::from_secs(60);
/// Below this a node takes no writes, below half of it no entries.
const FREE_MIN: &str = "disk_free_min = \"100MiB\"";
const NO_MOUNT: &str = "a full disk needs the right to mount a tmpfs";

/// Three nodes, each with a small disk of its own.
struct Nodes {
    nodes: Vec<NodeProcess>,
    disks: Vec<SmallDisk>,
}

impl Nodes {
    /// None, reported as a skip, where mounting is not allowed.
    async fn start(below: &Path) -> Result<Option<Self>> {
        let mut nodes = (1..=3).map(|number| NodeProcess::new(number, below, &[])).collect::<Result<Vec<_>>>()?;
        let seeds: Vec<String> = nodes.iter().map(|node| format!("{:?}", node.address())).collect();
        let seeds = format!("join = [{}]", seeds.join(", "));
        let lines = ["bootstrap = true", &seeds, "default_shards = 3", FREE_MIN, "disk_check_interval = \"100ms\""];
        let lines = lines.into_iter().fold(Settings::default(), Settings::line).node_lines();
        let mut disks = Vec::new();
        for node in &mut nodes {
            let Some(disk) = SmallDisk::mount(&node.data_dir(), 200)? else {
                kv_tier::skip(NO_MOUNT)?;
                return Ok(None);
            };
            disks.push(disk);
            node.configure(&lines)?;
            node.start().await?;
        }
        let started = Self { nodes, disks };
        started.written("first").await?;
        Ok(Some(started))
    }

    async fn client(&self) -> Result<Client> {
        let client = Client::builder().endpoints(self.nodes.iter().map(NodeProcess::address));
        Ok(client.timeout(limit(Duration::from_secs(10))).connect().await?)
    }

    /// Writes until it is acknowledged.
    async fn written(&self, key: &str) -> Result<()> {
        wait::until("a write to be acknowledged", WITHIN, || async {
            self.client().await?.put(key, "value").await?;
            Ok(())
        })
        .await
    }

    /// What the first node says of its replicas, once it is so.
    async fn first(&self, what: &str, is_so: impl Fn(&[ReplicaStatus], &[ReplicaStatus]) -> bool) -> Result<()> {
        wait::until(what, WITHIN, || async {
            let first = self.nodes.first().context("three nodes")?;
            let held = Admin::to(&first.address()).await?.node_status().await?.replicas;
            let mut others = Vec::new();
            for node in self.nodes.iter().skip(1) {
                others.extend(Admin::to(&node.address()).await?.node_status().await?.replicas);
            }
            ensure!(is_so(&held, &others), "it says {held:?}");
            Ok(())
        })
        .await
    }

    async fn stop(mut self) -> Result<()> {
        for node in &mut self.nodes {
            ensure!(node.stop().await?.success(), "node {} did not stop well", node.number());
        }
        Ok(())
    }
}

fn leads(replica: &ReplicaStatus) -> bool {
    replica.role == "leader"
}

/// Whether a replica is behind the leader of its shard.
fn lags(replica: &ReplicaStatus, others: &[ReplicaStatus]) -> bool {
    let leader = others.iter().find(|other| other.shard_id == replica.shard_id && leads(other));
    leader.is_some_and(|leader| replica.last_index < leader.committed_index)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_disk_leads_nothing_and_follows_again_once_there_is_room() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(folder.path()).await? else { return Ok(()) };
    let [disk, ..] = nodes.disks.as_slice() else { anyhow::bail!("three disks") };
    nodes.first("node 1 to lead", |held, _| held.iter().any(leads)).await?;
    let load = Load { writers: choose(2, 12), ..Load::default() }.start(&nodes.client().await?);
    load.progress(100).await?;

    disk.leave(75)?;
    nodes.first("node 1 to hand its leaderships over", |held, _| !held.is_empty() && !held.iter().any(leads)).await?;
    load.progress(100).await?;
    disk.leave(40)?;
    nodes.first("node 1 to refuse entries", |held, others| held.iter().any(|replica| lags(replica, others))).await?;
    load.progress(100).await?;
    let (status, said) = http::get(&nodes.nodes[0].http_address(), "/readyz?verbose").await?;
    ensure!(status == 200 && said.contains("[!] disk"), "{status}: {said}");

    disk.empty()?;
    nodes
        .first("node 1 to have everything and to lead again", |held, others| {
            held.iter().any(leads) && !held.iter().any(|replica| lags(replica, others))
        })
        .await?;
    let report = load.verify().await?;
    ensure!(report.not_applied + report.unknown == 0, "requests failed: {report}");
    nodes.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn when_all_disks_are_full_writes_are_refused_and_reads_go_on_until_there_is_room() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(folder.path()).await? else { return Ok(()) };
    nodes.disks.iter().try_for_each(|disk| disk.leave(75))?;
    for node in &nodes.nodes {
        wait::until("writes to be refused and reads served", WITHIN, || async {
            let mut kv = raw::kv(&node.address()).await?;
            // Another key: it may be taken before the node looks at its disk.
            let put =
                PutRequest { header: header(), key: "second".into(), value: "other".into(), ..Default::default() };
            let status = kv.put(put).await.err().context("still accepted")?;
            let error = ServiceError::from_status(&status);
            ensure!(error.reason() == "READ_ONLY" && error.retry_after().is_some(), "{error:?}");
            ensure!(status.code() == tonic::Code::ResourceExhausted, "{status:?}");
            let get = GetRequest { header: header(), key: "first".into(), read: None };
            ensure!(kv.get(get).await?.into_inner().entry.is_some_and(|entry| entry.value == "value"), "not as it was");
            Ok(())
        })
        .await?;
    }
    nodes.disks.iter().try_for_each(SmallDisk::empty)?;
    nodes.written("after").await?;
    nodes.stop().await
}

/// A node by itself on a small disk; None, reported as a skip, where mounting is not allowed.
async fn lone_node(below: &Path, mebibytes: u64, lines: &[&str]) -> Result<Option<(NodeProcess, SmallDisk)>> {
    let mut node = NodeProcess::new(1, below, &[])?;
    let Some(disk) = SmallDisk::mount(&node.data_dir(), mebibytes)? else {
        kv_tier::skip(NO_MOUNT)?;
        return Ok(None);
    };
    let lines: Vec<String> =
        ["bootstrap = true", "default_shards = 1"].iter().chain(lines).map(ToString::to_string).collect();
    node.configure(&lines)?;
    node.start().await?;
    served(&node, 0).await?;
    Ok(Some((node, disk)))
}

fn put(number: usize, bytes: usize) -> PutRequest {
    PutRequest {
        header: header(),
        key: format!("key-{number}").into(),
        value: vec![b'v'; bytes].into(),
        ..Default::default()
    }
}

async fn served(node: &NodeProcess, number: usize) -> Result<()> {
    wait::until("a write to be acknowledged", WITHIN, || async {
        raw::kv(&node.address()).await?.put(put(number, 100)).await?;
        Ok(())
    })
    .await
}

/// Files that it has reserved or may delete let a node go on for a while.
async fn waits_for_room(node: &NodeProcess) -> Result<()> {
    wait::until("the node to say that it waits for room", WITHIN, || async {
        if let Ok(mut kv) = raw::kv(&node.address()).await {
            while kv.put(put(0, 10_000)).await.is_ok() {}
        }
        let (status, said) = http::get(&node.http_address(), "/readyz").await?;
        ensure!(status == 503 && said.contains("the disk is full: free space"), "{status}: {said}");
        Ok(())
    })
    .await
}

/// The next look would come when all is over.
#[ignore = "long tier: writes hundreds of megabytes, and the node must notice in time"]
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_within_a_second_is_noticed_while_there_is_room() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let lines = ["disk_check_interval = \"5m\"", "request_bytes_max = \"64MiB\""];
    let Some((mut node, _disk)) = lone_node(folder.path(), 700, &lines).await? else { return Ok(()) };
    let writers = (0..8).map(|writer| {
        let address = node.address();
        async move {
            let mut kv = raw::kv(&address).await?;
            for number in 0..1000 {
                if let Err(status) = kv.put(put(writer * 1000 + number, 1 << 20)).await {
                    let error = ServiceError::from_status(&status);
                    ensure!(error.reason() == "READ_ONLY", "{error:?}");
                    return Ok(());
                }
            }
            anyhow::bail!("8 GB were taken")
        }
    });
    futures::future::try_join_all(writers).await?;
    ensure!(
        !node.has_ended()? && !logs::contains(&node.log(), "restarts once space is available")?,
        "it met the end of the disk"
    );
    ensure!(node.stop().await?.success(), "it did not stop well");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_meets_the_end_of_its_disk_waits_for_room_and_comes_back_by_itself() -> Result<()> {
    let folder = tempfile::tempdir()?;
    // It does not look in time.
    let lines = ["disk_free_min = \"0B\"", "flush_interval = \"200ms\""];
    let Some((mut node, disk)) = lone_node(folder.path(), 300, &lines).await? else { return Ok(()) };
    let pid = node.pid();
    let mut kv = raw::kv(&node.address()).await?;
    disk.leave(0)?;
    let mut acknowledged = 0;
    while kv.put(put(acknowledged + 1, 10_000)).await.is_ok() {
        acknowledged += 1;
    }
    waits_for_room(&node).await?;
    let errors = logs::unexpected(&node.log(), &[])?;
    ensure!(
        errors.len() == 1 && errors[0].contains("No space left on device"),
        "one fault is told by:\n{}",
        errors.join("\n")
    );

    disk.empty()?;
    served(&node, acknowledged + 2).await?;
    ensure!(node.pid() == pid && !node.has_ended()?, "it is another process");
    let mut kv = raw::kv(&node.address()).await?;
    for number in 0..=acknowledged {
        let get = GetRequest { header: header(), key: format!("key-{number}").into(), read: None };
        ensure!(kv.get(get).await?.into_inner().entry.is_some(), "key-{number} is lost");
    }

    // A start finds it full.
    node.stop().await?;
    disk.leave(0)?;
    node.start_to_crash()?;
    waits_for_room(&node).await?;
    disk.empty()?;
    served(&node, 0).await?;
    // And a node that waits can be stopped.
    disk.leave(0)?;
    node.kill().await?;
    node.start_to_crash()?;
    waits_for_room(&node).await?;
    ensure!(node.stop().await?.success(), "it did not stop well");
    Ok(())
}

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
    wait::until("the node to be read-only", WITHIN, || async {
        ensure!(Admin::to(&node.address()).await?.node_status().await?.read_only, "the node is writable");
        Ok(())
    })
    .await
}

/// Waits until a node refuses a put, and returns the error's text.
async fn refusal(node: &NodeProcess) -> Result<String> {
    await_read_only(node).await?;
    wait::until("writes to be refused", WITHIN, || async {
        let refused = raw::refusal(raw::kv(&node.address()).await?.put(put(0, 1)).await)?;
        ensure!(refused.reason() == "READ_ONLY", "{refused:?}");
        Ok(refused.to_string())
    })
    .await
}

fn directory_bytes(directory: &Path) -> Result<u64> {
    std::fs::read_dir(directory)?.map(|file| Ok(file?.metadata()?.len())).sum()
}

/// Leaves each disk just below its minimum, with a short log and no files beyond `megabytes` of values, so that only
/// deleted data can make the node writable.
async fn fill_to_reserve(nodes: &[NodeProcess], disks: &[SmallDisk], megabytes: u64) -> Result<()> {
    for (node, disk) in nodes.iter().zip(disks) {
        wait::until("a full node to flush its data and shrink its log", WITHIN, || async {
            let log = directory_bytes(&node.data_dir().join("log"))?;
            let data = directory_bytes(&node.data_dir().join("data"))?;
            let status = Admin::to(&node.address()).await?.node_status().await?;
            if !(93..97).contains(&(status.disk_free_bytes >> 20)) {
                disk.leave(95)?;
                anyhow::bail!("{} bytes were free", status.disk_free_bytes);
            }
            ensure!(status.read_only, "the node is writable");
            ensure!(log <= 17 << 20, "the log has {log} bytes");
            ensure!((megabytes..megabytes + 4).contains(&(data / 1_000_000)), "the data has {data} bytes");
            Ok(())
        })
        .await?;
    }
    for node in nodes {
        refusal(node).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_accept_deletions_backups_and_administration_and_become_writable_again() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(folder.path()).await? else { return Ok(()) };
    let endpoints: Vec<_> = nodes.nodes.iter().map(NodeProcess::address).collect();
    run(&endpoints, "keyspace create logs --range --split old/2 --replicas 3").await?;
    let client = nodes.client().await?;
    let logs = client.keyspace("logs");
    write_megabytes(&logs, 30).await?;
    let lease = logs.lease(Duration::from_secs(600)).await?;
    logs.batch().put_leased("leased", "x", &lease).put("expiring", "x").await?;
    fill_to_reserve(&nodes.nodes, &nodes.disks, 30).await?;

    let files = folder.path().display();
    // A snapshot of the large keyspace would keep its deleted values.
    run(&endpoints, &format!("export {files}/default.jsonl")).await?;
    run(&endpoints, &format!("backup create {files}/backups --only default")).await?;
    run(&endpoints, "settings set slow_request=1s").await?;
    logs.expire("expiring", Duration::from_millis(1)).await?;
    lease.revoke().await?;
    logs.delete("old/0").await?;
    ensure!(logs.batch().delete("old/1").delete("old/3").await?.applied(), "a batch across shards was refused");
    refusal(&nodes.nodes[0]).await?;

    run(&endpoints, "-k logs del --prefix old/ --yes").await?;
    for node in &nodes.nodes {
        wait::until("the deleted values to free their space", WITHIN, || async {
            ensure!(!Admin::to(&node.address()).await?.node_status().await?.read_only, "the node is read-only");
            Ok(())
        })
        .await?;
    }
    nodes.written("after").await?;
    nodes.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_with_retention_do_not_fill_the_disk_and_the_advice_frees_their_space() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let lines = [FREE_MIN, "disk_check_interval = \"100ms\""];
    let Some((mut node, disk)) = lone_node(folder.path(), 400, &lines).await? else { return Ok(()) };
    let endpoints = [node.address()];
    let client = Client::builder().endpoints(endpoints.clone()).timeout(WITHIN).connect().await?;
    run(&endpoints, "keyspace create kept --shards 1 --retention 1h").await?;
    run(&endpoints, "keyspace create dropped --shards 1").await?;
    // Their old versions exceed the half of the reserve that they may use.
    let count = 60;
    write_megabytes(&client.keyspace("kept"), count).await?;
    write_megabytes(&client.keyspace("dropped"), 25).await?;
    fill_to_reserve(std::slice::from_ref(&node), std::slice::from_ref(&disk), 85).await?;

    // Whether a compaction fits between the deletions depends on how the values lie in RocksDB's files.
    let mut kv = raw::kv(&node.address()).await?;
    let mut deleted = 0;
    while deleted < count {
        let header = header().map(|header| RequestHeader { keyspace: "kept".to_owned(), ..header });
        let response = kv.delete(DeleteRequest { header, key: format!("old/{deleted}").into() }).await;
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
    for number in deleted..count {
        client.keyspace("kept").delete(format!("old/{number}")).await?;
    }
    served(&node, 1).await?;
    wait::until("all old versions to be dropped", WITHIN, || async {
        let status = Admin::to(&node.address()).await?.node_status().await?;
        let bytes: u64 = status.replicas.iter().map(|replica| replica.data_bytes).sum();
        ensure!(bytes < 30_000_000, "the replicas have {bytes} bytes");
        Ok(())
    })
    .await?;

    fill_to_reserve(std::slice::from_ref(&node), std::slice::from_ref(&disk), 25).await?;
    run(&endpoints, "keyspace delete dropped --yes").await?;
    served(&node, 2).await?;
    ensure!(!logs::contains(&node.log(), "used up its reserve")?, "the deletions filled the disk");
    ensure!(node.stop().await?.success(), "it did not stop well");
    Ok(())
}

/// Also shows that no value of `disk_free_min` prevents its own reset.
#[tokio::test(flavor = "multi_thread")]
async fn far_below_a_live_minimum_redis_values_shrink_and_an_import_waits_for_its_reset() -> Result<()> {
    let settings = Settings::default().line("disk_check_interval = \"100ms\"");
    let mut cluster = Cluster::start(settings.expect("the disk is full").expect("this node refuses to lead")).await?;
    let redis_ports = cluster.enable_redis_ports().await?;
    let endpoints = cluster.endpoints();
    let client = cluster.client().await?;
    let redis = client.redis(0);
    for line in ["RPUSH list a b", "HSET hash a 1 b 2", "MSET a 1 b 2 c 3 d 4"] {
        redis.execute(line.split(' ')).await?;
    }
    run(&endpoints, "settings set disk_free_min=1000TiB").await?;
    for node in cluster.nodes() {
        refusal(node).await?;
    }

    let (grown, popped) = tokio::join!(redis.execute(["RPUSH", "list", "c"]), redis.execute(["LPOP", "list"]));
    ensure!(format!("{grown:?}").contains("READONLY"), "{grown:?}");
    ensure!(popped? == Reply::Bulk("a".into()));
    for (line, count) in [("HDEL hash a", 1), ("DEL a b", 2), ("UNLINK c", 1), ("LLEN list", 1)] {
        ensure!(redis.execute(line.split(' ')).await? == Reply::Integer(count), "{line}");
    }
    let mut connection = BufStream::new(TcpStream::connect(&redis_ports[0]).await?);
    connection.write_all(b"FLUSHALL\r\n").await?;
    connection.flush().await?;
    let reply = connection.lines().next_line().await?;
    ensure!(reply.as_deref() == Some("+OK"), "{reply:?}");
    ensure!(redis.execute(["DBSIZE"]).await? == Reply::Integer(0));

    let folder = tempfile::tempdir()?;
    let file = folder.path().join("keys.jsonl").display().to_string();
    std::fs::write(&file, r#"{"key": "imported", "value": "x"}"#)?;
    let arguments = ["--timeout", "5s", "import", &file];
    let mut command = kv_tests::kvctl::command(&endpoints, &arguments)?;
    let notes = folder.path().join("stderr");
    let mut import = command.args(arguments).stdout(Stdio::null()).stderr(std::fs::File::create(&notes)?).spawn()?;
    wait::until("the import to report that it waits", WITHIN, || async {
        let notes = std::fs::read_to_string(&notes)?;
        ensure!(notes.contains("waiting for disk space"), "{notes}");
        Ok(())
    })
    .await?;
    run(&endpoints, "settings reset disk_free_min").await?;
    ensure!(tokio::time::timeout(WITHIN, import.wait()).await??.success(), "{}", std::fs::read_to_string(&notes)?);
    ensure!(client.get("imported").await?.is_some(), "the key was not imported");
    cluster.finish().await
}
