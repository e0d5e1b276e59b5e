//! A node handles many well-behaved connections: idle ones hold no buffers, a burst waits in the listen backlog, and
//! hundreds of clients can log in at once. Those beyond their share of the budget borrow from the caches.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::v1::{GetRequest, PutRequest};
use kv_tests::clients::{raw, secured};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::idle_clients::{ClientKind, create_user, expect_reply, raise_file_limit};
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Returns a node and its Redis address.
async fn start(settings: Settings) -> Result<(Cluster, String)> {
    raise_file_limit()?;
    let mut cluster = Cluster::start(settings.nodes(1).shards(1).expect_crashes()).await?;
    let address = cluster.enable_redis_ports().await?.remove(0);
    Ok((cluster, address))
}

#[tokio::test]
async fn idle_redis_connections_hold_no_buffers() -> Result<()> {
    const CLIENTS: u64 = 2000;
    // Several times the real cost, because the node's other memory varies. The benchmark has the exact figure.
    const CONNECTION_BYTES_MAX: u64 = 8 << 10;

    let (cluster, address) = start(Settings::default()).await?;
    let large_command = format!("PING{}", " ".repeat(30_000));
    let before = cluster.node(1).resident_bytes()?;
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let mut client = TcpStream::connect(&address).await?;
        // The other half never sends anything.
        if number % 2 == 1 {
            timeout(HANG_TIMEOUT, expect_reply(&mut client, &large_command, "+PONG")).await??;
        }
        clients.push(client);
    }
    wait::until("the buffers to be freed", HANG_TIMEOUT, || async {
        let bytes = cluster.node(1).resident_bytes()?.saturating_sub(before) / CLIENTS;
        ensure!(bytes <= CONNECTION_BYTES_MAX, "a connection holds {bytes} bytes");
        Ok(())
    })
    .await?;
    let pings = clients.iter_mut().map(|client| expect_reply(client, "PING", "+PONG"));
    timeout(HANG_TIMEOUT, try_join_all(pings)).await??;
    cluster.finish().await
}

#[tokio::test]
async fn connections_beyond_their_share_borrow_from_the_budget_until_they_close() -> Result<()> {
    // With the filled caches, they need more than the budget.
    const CLIENTS: usize = 4000;
    const LARGE_VALUES: usize = 32;

    let (cluster, _) = start(Settings::default().line("memory_budget = \"128MiB\"")).await?;
    let node = cluster.node(1);
    let lent_bytes = async || {
        let metrics = Exposition::parse(&http::get(&node.http_address(), "/metrics").await?.1)?;
        metrics.value("kv_cache_lent_bytes", &[])
    };
    let mut kv = raw::kv(&node.address()).await?;
    let value = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    let put = |key: usize| PutRequest {
        header: raw::header(),
        key: key.to_string().into(),
        value: value.clone(),
        expiry: None,
    };
    for key in 0..LARGE_VALUES {
        kv.put(put(key)).await?;
    }
    ensure!(lent_bytes().await? == 0.0, "the node lends memory to one connection");

    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(timeout(HANG_TIMEOUT, ClientKind::GrpcUnary.open(&node.address())).await??);
    }
    wait::until("the node to lend memory", HANG_TIMEOUT, || async {
        ensure!(lent_bytes().await? > 0.0, "{} MiB are resident", node.resident_bytes()? >> 20);
        Ok(())
    })
    .await?;
    kv.put(put(LARGE_VALUES)).await?;
    let response = kv.get(GetRequest { header: raw::header(), key: "0".into(), read: None }).await?;
    ensure!(response.into_inner().entry.is_some_and(|entry| entry.value == value), "the get returned another value");

    drop(clients);
    wait::until("the loan to end", HANG_TIMEOUT, || async {
        let bytes = lent_bytes().await?;
        ensure!(bytes == 0.0, "{bytes} bytes are lent");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
async fn a_burst_of_connections_waits_in_the_backlog_of_a_busy_node() -> Result<()> {
    let backlog_max: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn")?.trim().parse()?;
    let (cluster, address) = start(Settings::default()).await?;
    cluster.node(1).pause()?;
    let burst = (0..backlog_max.min(500)).map(|_| TcpStream::connect(&address));
    let connected = timeout(HANG_TIMEOUT, try_join_all(burst)).await;
    cluster.node(1).resume()?;
    let mut clients = connected.context("the backlog overflowed")??;
    let pings = clients.iter_mut().map(|client| expect_reply(client, "PING", "+PONG"));
    timeout(HANG_TIMEOUT, try_join_all(pings)).await??;
    cluster.finish().await
}

#[tokio::test]
async fn hundreds_of_clients_log_in_at_once_over_tls() -> Result<()> {
    let (cluster, address) = start(Settings::default().secure()).await?;
    secured::register(address.clone(), cluster.secured().context("the cluster is secure")?);
    create_user(&cluster).await?;
    timeout(HANG_TIMEOUT, try_join_all((0..300).map(|_| ClientKind::Redis.open(&address)))).await??;
    cluster.finish().await
}

#[tokio::test]
async fn a_redis_client_above_the_connection_limit_is_refused_until_others_leave() -> Result<()> {
    const CONNECTIONS_MAX: usize = 16;

    let (cluster, address) = start(Settings::default().line(format!("connections_max = {CONNECTIONS_MAX}"))).await?;
    let mut clients = Vec::new();
    // The test's earlier gRPC connections may still hold permits, so a client can be refused at first.
    for _ in 0..CONNECTIONS_MAX {
        clients.push(wait::until("a client to be served", HANG_TIMEOUT, || ping(&address, "+PONG")).await?);
    }
    let refusal = || ping(&address, "-ERR max number of clients reached");
    wait::until("a further client to be refused", HANG_TIMEOUT, refusal).await?;
    for client in &mut clients {
        timeout(HANG_TIMEOUT, expect_reply(client, "PING", "+PONG")).await??;
    }
    clients.clear();
    wait::until("a client to be served again", HANG_TIMEOUT, || ping(&address, "+PONG")).await?;
    cluster.finish().await
}

/// Connects, and requires this reply to a `PING`.
async fn ping(address: &str, expected: &str) -> Result<TcpStream> {
    let mut client = TcpStream::connect(address).await?;
    expect_reply(&mut client, "PING", expected).await?;
    Ok(client)
}
