//! When clients disconnect abruptly, stop reading, stay silent or send oversized messages, the node's memory stays
//! bounded and other clients are served.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use h2::RecvStream;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{
    BatchGetRequest, GetRequest, PipelineCall, PipelineRequest, PutRequest, RequestHeader, ScanRequest,
    ScanStreamRequest, pipeline_call,
};
use kv_tests::clients::bare::{self, Http2Connection};
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::idle_clients::raise_file_limit;
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, runs, wait};
use kv_tier::{HANG_TIMEOUT, limit};
use prost::Message as _;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::codegen::http::Response;

/// The HTTP/2 preface and an empty SETTINGS frame, after which the client sends nothing.
const HALF_OPEN: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";

const CLIENTS: usize = 1000;
/// Larger growth means that the node keeps whole message buffers for each disconnected client, not only bookkeeping.
const GROWTH_MAX: u64 = 128 << 20;

fn put(key: String, value: Bytes) -> PutRequest {
    PutRequest { header: header(), key: key.into(), value, ..Default::default() }
}

#[ignore = "long tier: opens two thousand connections"]
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_disconnected_or_silent_clients_leave_memory_bounded() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.node(1).address();
    let mut kv = raw::kv(&address).await?;
    kv.put(put("key".to_owned(), Bytes::from_static(b"value"))).await?;
    let before = cluster.node(1).resident_bytes()?;

    // Half of the clients send nothing, and the other half send only the HTTP/2 preface.
    let mut silent = Vec::new();
    for n in 0..CLIENTS {
        let Ok(mut stream) = TcpStream::connect(&address).await else { continue };
        if n % 2 == 0 {
            let _ = stream.write_all(HALF_OPEN).await;
        }
        silent.push(stream);
    }
    ensure!(silent.len() > CLIENTS / 2, "only {} of {CLIENTS} could connect", silent.len());
    kv.put(put("during".to_owned(), Bytes::from_static(b"value"))).await.context("a write beside silent clients")?;

    // The same number of clients disconnect with a request in flight.
    for _ in 0..CLIENTS / 50 {
        join_all((0..50).map(|_| send_and_disconnect(&address))).await;
    }
    let grown = cluster.node(1).resident_bytes()?.saturating_sub(before);
    println!("{} silent and {CLIENTS} disconnected clients: {} KiB more", silent.len(), grown >> 10);
    ensure!(grown < GROWTH_MAX, "memory grew by {grown} bytes");

    drop(silent);
    wait::until("a new client to be served", limit(Duration::from_secs(30)), || async {
        let mut kv = raw::kv(&address).await?;
        kv.put(put("after".to_owned(), Bytes::from_static(b"value"))).await?;
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// Sends a pipeline of requests and disconnects without reading. A failure to connect is ignored.
async fn send_and_disconnect(address: &str) {
    let Ok(mut kv) = raw::kv(address).await else { return };
    let get = |id| PipelineCall {
        id,
        request: Some(pipeline_call::Request::Get(GetRequest { header: header(), key: "key".into(), read: None })),
    };
    let requests = tokio_stream::iter([PipelineRequest { calls: (1..=20).map(get).collect(), ..Default::default() }]);
    // The response is dropped as soon as it starts, which closes the connection.
    let _ = kv.pipeline(requests).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_that_do_not_read_leave_memory_bounded() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.node(1).address();
    let mut kv = raw::kv(&address).await?;
    for n in 0..64 {
        kv.put(put(format!("big{n}"), vec![b'v'; 256 << 10].into())).await?;
    }
    let before = cluster.node(1).resident_bytes()?;
    let mut stalled = Vec::new();
    for _ in 0..50 {
        let mut kv = raw::kv(&address).await?;
        let scan = ScanRequest { header: header(), page_size: 4, ..ScanRequest::default() };
        stalled.push(kv.scan_stream(ScanStreamRequest { scan: Some(scan), limit: 0 }).await?);
    }
    kv.put(put("during".to_owned(), Bytes::from_static(b"value"))).await?;
    let grown = cluster.node(1).resident_bytes()?.saturating_sub(before);
    println!("{} stalled scans of 16 MiB each: {} KiB more", stalled.len(), grown >> 10);
    // Without pacing all of them would hold 800 MiB.
    ensure!(grown < 2 * GROWTH_MAX, "memory grew by {grown} bytes");
    drop(stalled);
    cluster.finish().await
}

/// The number of batch gets of 3 MiB each that have no flow-control window: 600 MiB if the node built all responses.
const UNREAD: usize = 200;
const UNREAD_CONNECTIONS: usize = 4;
/// The timeout of those gets, for which they wait for memory.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// While other requests wait for memory, a node drops a response that has been unread for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a connection's share of the gets at once. Returns the responses that the node built, and requires that each
/// other get waited before it was refused.
async fn send_unread(connection: &Http2Connection, get: &BatchGetRequest) -> Result<Vec<Response<RecvStream>>> {
    let timeout_ms = UNREAD_TIMEOUT.as_millis().try_into()?;
    let header = Some(RequestHeader { timeout_ms, ..RequestHeader::default() });
    let message = BatchGetRequest { header, ..get.clone() }.encode_to_vec();
    let call = async || {
        let started = Instant::now();
        let (response, _requests) = connection.send("kv.v1.KvService/BatchGet", &message, true).await?;
        let response = tokio::time::timeout(HANG_TIMEOUT, response).await??;
        let waited = started.elapsed();
        match bare::status(response.headers()) {
            None => Ok(Some(response)),
            Some(ServiceError::Overloaded { .. }) if waited >= UNREAD_TIMEOUT / 2 => Ok(None),
            Some(other) => bail!("a get while responses are unread, after {waited:?}: {other:?}"),
        }
    };
    Ok(try_join_all((0..UNREAD / UNREAD_CONNECTIONS).map(|_| call())).await?.into_iter().flatten().collect())
}

#[ignore = "long tier: waits for the node to drop unread responses"]
#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_are_bounded_block_no_write_and_are_dropped() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1).expect("dropped unread responses")).await?;
    let address = cluster.node(1).address();
    let mut kv = raw::kv(&address).await?;
    let keys: Vec<Bytes> = (0..12).map(|n| Bytes::from(format!("big{n}"))).collect();
    for key in &keys {
        kv.put(PutRequest {
            header: header(),
            key: key.clone(),
            value: vec![b'v'; 256 << 10].into(),
            ..Default::default()
        })
        .await?;
    }
    let get = BatchGetRequest { header: header(), keys, read: None };
    let before = cluster.node(1).resident_bytes()?;

    let started = Instant::now();
    let mut connections = Vec::new();
    for _ in 0..UNREAD_CONNECTIONS {
        connections.push(Http2Connection::connect(&address, 0).await?);
    }
    let mut unread = send_unread(&connections[0], &get).await?;
    let of_first = unread.len();
    kv.batch_get(get.clone()).await.context("a get beside one connection that does not read")?;
    ensure!(started.elapsed() < STALL_TIMEOUT, "the get had to wait until responses were dropped");

    // With more connections, the node's account limits the responses, not the share of one connection.
    let others = try_join_all(connections[1..].iter().map(|connection| send_unread(connection, &get))).await?;
    unread.extend(others.into_iter().flatten());
    kv.put(put("during".to_owned(), Bytes::from_static(b"value")))
        .await
        .context("a write while responses are unread")?;
    let grown = cluster.node(1).resident_bytes()?.saturating_sub(before);
    println!(
        "{} responses of 3 MiB unread, {of_first} on the first connection: {} KiB more",
        unread.len(),
        grown >> 10
    );
    ensure!(0 < of_first && of_first < unread.len() && unread.len() < UNREAD, "{of_first} of {}", unread.len());
    let metric = async |name: &str, labels: &[(&str, &str)]| {
        Exposition::parse(&http::get(&cluster.node(1).http_address(), "/metrics").await?.1)?.value(name, labels)
    };
    let account_bytes = metric("kv_memory_account_limit_bytes", &[]).await?;
    ensure!((of_first * (3 << 20)) as f64 <= account_bytes / 2.0, "one connection got {of_first} responses");
    // About half of the growth is freed pages of the responses that did not fit, which jemalloc returns within 10 s.
    ensure!((grown as f64) < account_bytes, "memory grew by {grown} bytes");
    wait::until("only the unread responses to remain", STALL_TIMEOUT / 2, || async {
        let held = cluster.node(1).resident_bytes()?.saturating_sub(before);
        ensure!(held < GROWTH_MAX, "memory grew by {held} bytes");
        Ok(())
    })
    .await?;

    // The clients stay connected and acknowledge pings, so only the node can drop the responses. It does so while other
    // gets wait. Those that it then serves are cancelled, which frees their memory.
    wait::until("unread responses to be dropped", 3 * STALL_TIMEOUT, || async {
        let held = metric("kv_memory_account_bytes", &[("class", "responses")]).await?;
        if held > 0.0 {
            send_unread(&connections[0], &get).await?;
            bail!("responses hold {held} bytes");
        }
        Ok(())
    })
    .await?;
    ensure!(started.elapsed() >= STALL_TIMEOUT, "responses were dropped after {:?}", started.elapsed());
    kv.batch_get(get.clone()).await.context("a get after the responses were dropped")?;
    wait::until("the memory to be freed", limit(Duration::from_secs(30)), || async {
        let held = cluster.node(1).resident_bytes()?.saturating_sub(before);
        ensure!(held < grown / 2, "{held} of {grown} bytes are still held");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// More than the default connection limit, and more than any well-behaved client pool would open.
const SILENT: usize = 10_000;
/// The longest that a well-behaved client may wait for a write while the silent connections are open.
const WRITE_TIME_MAX: Duration = Duration::from_secs(1);
/// The largest message that the generated client sends: eight times the node's limit.
const HUGE_BYTES: usize = (64 << 20) - 1024;
/// The number of clients that send huge messages, each one message at a time.
const HUGE_SENDERS: usize = 4;
/// The number of messages that each of those clients sends.
const HUGE_MESSAGES_EACH: usize = 5;
/// The memory growth that is allowed for 10,000 open connections: 40 KiB each.
const SILENT_GROWTH_MAX: u64 = 400 << 20;

/// Sends messages that are too large; each must be refused.
async fn send_huge_messages(address: String) -> Result<()> {
    for number in 0..HUGE_MESSAGES_EACH {
        let mut kv = raw::kv(&address).await?;
        let put = put(format!("huge{number}"), vec![b'v'; HUGE_BYTES].into());
        ensure!(kv.put(put).await.is_err(), "a message of 64 MiB was accepted");
    }
    Ok(())
}

#[ignore = "long tier: opens ten thousand connections and sends more than a gigabyte"]
#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_silent_connections_and_huge_messages_delay_no_client() -> Result<()> {
    // A node reserves some file descriptors for itself.
    ensure!(raise_file_limit()? >= SILENT as u64 + 7000, "the hard limit on open files is too low");
    // The timeouts are long enough for all connections to stay open until the end.
    let settings = Settings::default()
        .nodes(1)
        .shards(1)
        .line(format!("connections_max = {}", SILENT + 1000))
        .line("handshake_timeout = \"120s\"")
        .line("keepalive_interval = \"120s\"");
    let cluster = Cluster::start(settings).await?;
    let address = cluster.node(1).address();
    let mut kv = raw::kv(&address).await?;
    kv.put(put("key".to_owned(), Bytes::from_static(b"value"))).await?;
    let before = cluster.node(1).resident_bytes()?;

    let mut silent = Vec::new();
    for n in 0..SILENT {
        let mut stream = TcpStream::connect(&address).await.with_context(|| format!("connection {n}"))?;
        // The node closes connections without a preface after a timeout, so half of them send one.
        if n % 2 == 0 {
            stream.write_all(HALF_OPEN).await?;
        }
        silent.push(stream);
    }
    let (mut slowest, mut peak_bytes, mut served) = (Duration::ZERO, 0, 0);
    let mut senders: JoinSet<Result<()>> = (0..HUGE_SENDERS).map(|_| send_huge_messages(address.clone())).collect();
    while !senders.is_empty() {
        let started = Instant::now();
        // Writes through an existing connection, and through a new one.
        kv.put(put(format!("old{served}"), Bytes::from_static(b"value"))).await?;
        slowest = slowest.max(started.elapsed());
        let started = Instant::now();
        raw::kv(&address).await?.put(put(format!("new{served}"), Bytes::from_static(b"value"))).await?;
        slowest = slowest.max(started.elapsed());
        served += 2;
        peak_bytes = peak_bytes.max(cluster.node(1).resident_bytes()?);
        while let Some(ended) = senders.try_join_next() {
            ended??;
        }
    }
    let grown = peak_bytes.saturating_sub(before);
    println!("{served} writes beside {SILENT} silent connections, slowest {slowest:?}, {} MiB more", grown >> 20);
    let (slowest_ms, grown_mebibytes) = (slowest.as_millis() as u64, grown >> 20);
    runs::record("overload", json!({"silent": SILENT, "slowest_ms": slowest_ms, "grown_mebibytes": grown_mebibytes}))?;
    ensure!(slowest <= limit(WRITE_TIME_MAX), "a well-behaved client waited {slowest:?}");
    ensure!(grown < SILENT_GROWTH_MAX, "memory grew by {grown} bytes");
    drop(silent);
    cluster.finish().await
}

/// Any panic is logged as an error, which fails the test.
#[tokio::test]
async fn the_listeners_survive_port_scans_and_truncated_handshakes() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let node = cluster.node(1);
    for address in [node.address(), node.http_address()] {
        for probe in [&b""[..], b"\x16", b"\x16\x03\x01\x00\x05hello", b"GET", b"\0\0"] {
            let mut stream = TcpStream::connect(&address).await?;
            stream.write_all(probe).await?;
            stream.shutdown().await?;
            // The node may reset the connection instead of responding.
            let mut response = Vec::new();
            let _ = tokio::time::timeout(HANG_TIMEOUT, stream.read_to_end(&mut response)).await?;
        }
    }
    ensure!(http::get(&node.http_address(), "/livez").await?.0 == 200);
    cluster.finish().await
}
