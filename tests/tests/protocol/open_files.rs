//! However many clients connect, a node reserves file descriptors for its storage, and connections for other nodes and
//! administrators.
//!
//! The memory that many clients use is tested in `overload`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::PutRequest;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::{choose, limit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The HTTP/2 preface and an empty SETTINGS frame, after which an idle client sends nothing.
const IDLE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";
const OPEN_FILES: u64 = 256;

fn put(number: usize) -> PutRequest {
    PutRequest {
        header: header(),
        key: format!("key-{number}").into(),
        value: vec![b'v'; 200_000].into(),
        ..Default::default()
    }
}

/// Opens idle connections. Attempts that fail are left out.
async fn idle(address: &str, clients: usize) -> Vec<TcpStream> {
    let mut connected = Vec::new();
    for _ in 0..clients {
        let Ok(mut stream) = TcpStream::connect(address).await else { continue };
        if stream.write_all(IDLE).await.is_ok() {
            connected.push(stream);
        }
    }
    connected
}

async fn single_node(directory: &std::path::Path, open_files: (u64, u64)) -> Result<NodeProcess> {
    // Small log segments and frequent flushes make the node open new files.
    let lines = ["bootstrap = true", "default_shards = 1", "log_cache = \"1MiB\"", "flush_interval = \"200ms\""];
    let idle_for_long = ["handshake_timeout = \"1h\"", "keepalive_interval = \"1h\""];
    let lines: Vec<String> = lines.iter().chain(&idle_for_long).map(ToString::to_string).collect();
    let mut node = NodeProcess::new(1, directory, &lines)?;
    node.limit_open_files(Some(open_files));
    node.start().await?;
    wait::until("the first write", limit(TIMEOUT), || async {
        raw::kv(&node.address()).await?.put(put(0)).await?;
        Ok(())
    })
    .await?;
    Ok(node)
}

#[tokio::test(flavor = "multi_thread")]
async fn excess_clients_cannot_exhaust_the_file_descriptors_of_the_storage_engines() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = single_node(directory.path(), (OPEN_FILES, OPEN_FILES)).await?;
    let mut kv = raw::kv(&node.address()).await?;
    kv.put(put(1)).await?;
    let idle_clients = idle(&node.address(), 2 * usize::try_from(OPEN_FILES)?).await;
    for number in 0..choose(50, 200) {
        kv.put(put(number))
            .await
            .with_context(|| format!("write {number} beside {} idle clients", idle_clients.len()))?;
    }
    ensure!(!node.has_ended()?, "the node exited");
    ensure!(!logs::contains(&node.log(), "cannot accept a connection")?, "the node ran out of file descriptors");
    let refused = wait::until("a client to be refused at the connection limit", limit(TIMEOUT), || async {
        let refused = raw::refusal(raw::kv(&node.address()).await?.put(put(1)).await)?;
        ensure!(refused.retry_after().is_some(), "{refused:?}");
        Ok(refused)
    })
    .await?;
    ensure!(refused.to_string().contains("connections_max"), "{refused}");
    ensure!(logs::contains(&node.log(), "this process may open 256 files")?, "the log does not report the limit");
    drop(idle_clients);
    wait::until("a new client to be served", limit(TIMEOUT), || async {
        raw::kv(&node.address()).await?.put(put(1)).await?;
        Ok(())
    })
    .await?;
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}

/// Shells and service managers start programs with a low soft limit, for compatibility with old programs.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_raises_its_soft_file_limit_to_the_hard_limit() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let node = single_node(directory.path(), (128, 2048)).await?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid().context("the node is not running")?))?;
    let files = limits.lines().find(|line| line.starts_with("Max open files")).context("no such limit")?;
    ensure!(files.split_whitespace().filter(|word| *word == "2048").count() == 2, "{files}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_connect_when_clients_use_all_connections() -> Result<()> {
    let connections_max = 40;
    let settings = Settings::default()
        .line(format!("connections_max = {connections_max}"))
        .line("handshake_timeout = \"1h\"")
        .line("keepalive_interval = \"1h\"");
    let mut cluster = Cluster::start(settings).await?;
    let idle_clients = idle(&cluster.node(1).address(), connections_max + 100).await;
    ensure!(idle_clients.len() >= connections_max, "only {} clients connected", idle_clients.len());
    cluster.node_mut(2).kill().await?;
    cluster.node_mut(2).start().await?;
    wait::until("node 2 to connect to node 1", limit(TIMEOUT), || async {
        let status = Admin::to(&cluster.node(2).address()).await?.node_status().await?;
        let first = status.peers.iter().find(|peer| peer.node_id == 1).context("node 1 is not a peer of node 2")?;
        ensure!(first.connected, "node 2 is not connected");
        Ok(())
    })
    .await?;
    drop(idle_clients);
    cluster.ready().await?;
    cluster.finish().await
}

/// With and without a cluster secret, since kvctl has an operator's certificate only with one.
#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_connects_at_the_connection_limit_and_raises_it() -> Result<()> {
    for settings in [Settings::default(), Settings::default().secure()] {
        let is_insecure = !settings.is_secure;
        let settings = settings.nodes(1).shards(1).line("connections_max = 20").line("keepalive_interval = \"1h\"");
        let cluster = Cluster::start(settings.line("handshake_timeout = \"1h\"")).await?;
        let endpoints = cluster.endpoints();
        let node = cluster.node(1);
        // Waits until the node has closed the connections of the cluster's startup, because each would free a permit
        // later.
        let admin = Admin::to(&node.address()).await?;
        wait::until("the node to have only one client", limit(TIMEOUT), || async {
            let open = admin.clone().node_status().await?.resources.context("no resources")?.client_connections;
            ensure!(open == 1, "the node has {open} client connections");
            Ok(())
        })
        .await?;
        // Connections that send nothing count too, and are not refused for lack of TLS.
        let leaked = futures::future::try_join_all((0..150).map(|_| TcpStream::connect(node.address()))).await?;
        wait::until("doctor to name the limit", limit(TIMEOUT), || async {
            let report = kvctl(&endpoints, &["doctor", "--quick"]).await?.stdout;
            ensure!(report.contains("connections_max=40"), "{report}");
            Ok(())
        })
        .await?;
        expect(&endpoints, &["status"], 0).await?;
        expect(&endpoints, &["put", "key", "value"], 0).await?;
        if is_insecure {
            let (status, body) = http::get(&node.http_address(), "/v1/nodes").await?;
            ensure!(status == 200, "{status}: {body}");
            let (status, body) = http::get(&node.http_address(), "/v1/keyspaces/default/keys/key").await?;
            ensure!(status == 429 && body.contains("connections_max"), "{status}: {body}");
        }

        expect(&endpoints, &["settings", "set", "connections_max=500"], 0).await?;
        wait::until("a new client to be served", limit(TIMEOUT), || async {
            cluster.client().await?.get("key").await?.context("the key is missing").map(drop)
        })
        .await?;
        drop((admin, leaked));
        cluster.finish().await?;
    }
    Ok(())
}
