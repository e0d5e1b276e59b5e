//! The monitoring and discovery endpoints of a node: metrics, liveness and readiness probes, gRPC health and
//! reflection.
//!
//! The causes of unreadiness are tested with their subjects (clocks, full disks, membership, seeds), and the limits of
//! the listeners in `protocol::overload`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use kv_tests::clients::{bare, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::open_metrics::Exposition;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use tonic_reflection::pb::v1alpha;

const KEYS: usize = 50;
/// A stopping node keeps its listeners for this long while a client holds a stream open.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// The stages of kv-raft, in the order in which a request passes through them.
const STAGES: [&str; 7] = ["queue", "propose", "fsync", "replicate", "commit", "apply", "read"];
/// The metrics that each replica exports in addition to its role.
const REPLICA_METRICS: [&str; 6] = [
    "kv_shard_leader",
    "kv_shard_term",
    "kv_shard_last_index",
    "kv_shard_committed_index",
    "kv_shard_applied_index",
    "kv_shard_durable_index",
];
/// The names that the health service knows: the whole node, and each public service.
const HEALTH_SERVICES: [&str; 3] = ["", "kv.v1.KvService", "kv.admin.v1.AdminService"];

async fn scrape(node: &NodeProcess) -> Result<Exposition> {
    let response = http::exchange(&node.http_address(), "/metrics").await?;
    ensure!(response.status == 200, "/metrics returns {}", response.status);
    ensure!(response.header("content-type").starts_with("application/openmetrics-text; version=1.0.0"), "{response:?}");
    Exposition::parse(&response.body)
}

/// Scrapes all nodes at a time when each shard has one leader and no follower lags.
async fn settled(cluster: &Cluster) -> Result<Vec<Exposition>> {
    wait::until("every follower to be caught up", HANG_TIMEOUT, || async {
        let mut scrapes = Vec::new();
        for node in cluster.nodes() {
            scrapes.push(scrape(node).await?);
        }
        let mut leaders: BTreeMap<String, u64> = BTreeMap::new();
        for scrape in &scrapes {
            for leads in scrape.samples("kv_shard_leader") {
                *leaders.entry(leads.label("shard").to_owned()).or_default() += u64::from(leads.value > 0.5);
            }
            let lagging: Vec<_> = scrape.samples("kv_shard_lag_entries").filter(|lag| lag.value > 0.0).collect();
            ensure!(lagging.is_empty(), "{lagging:?}");
        }
        ensure!(leaders.values().all(|leaders| *leaders == 1), "{leaders:?}");
        Ok(scrapes)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_time_every_stage_of_a_request() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    cluster.voters(3).await?;
    let client = cluster.client().await?;
    let scrapes = wait::until("each node to have led and followed", HANG_TIMEOUT, || async {
        cluster.admin().await?.lead_as_placed().await?;
        for n in 0..KEYS {
            client.put(format!("key{n}"), "value").await?;
            client.get(format!("key{n}")).await?;
        }
        let scrapes = settled(&cluster).await?;
        for (scrape, stage) in scrapes.iter().flat_map(|scrape| STAGES.map(|stage| (scrape, stage))) {
            let passed = scrape.value("kv_stage_seconds_count", &[("stage", stage)])?;
            let took = scrape.value("kv_stage_seconds_sum", &[("stage", stage)])?;
            ensure!(passed > 0.0 && took > 0.0, "{stage}: {passed} observations totalling {took} s");
        }
        Ok(scrapes)
    })
    .await?;
    for scrape in &scrapes {
        let foreign: Vec<&str> = scrape.families().filter(|name| !name.starts_with("kv_")).collect();
        ensure!(foreign.is_empty(), "metrics without the prefix kv_: {foreign:?}");
        ensure!(scrape.kind("kv_stage_seconds") == Some("histogram"), "{:?}", scrape.kind("kv_stage_seconds"));
        let stages: BTreeSet<&str> = scrape.samples("kv_stage_seconds_count").map(|s| s.label("stage")).collect();
        ensure!(stages == BTreeSet::from(STAGES), "{stages:?}");
    }
    let served = |call: &str| -> Result<f64> {
        scrapes.iter().map(|scrape| scrape.value("kv_requests_served_total", &[("call", call)])).sum()
    };
    for call in ["put", "get"] {
        ensure!(served(call)? >= KEYS as f64, "{call}: {}", served(call)?);
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_report_the_role_term_indexes_and_lag_of_each_shard() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    cluster.voters(3).await?;
    let client = cluster.client().await?;
    for n in 0..KEYS {
        client.put(format!("key{n}"), "value").await?;
    }
    let listings = cluster.admin().await?.shards("").await?;
    let shards: BTreeSet<String> =
        listings.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id.to_string())).collect();
    for scrape in settled(&cluster).await? {
        for name in REPLICA_METRICS {
            let exported: BTreeSet<String> =
                scrape.samples(name).map(|sample| sample.label("shard").to_owned()).collect();
            ensure!(exported == shards, "{name} is exported for {exported:?}");
        }
        for shard in &shards {
            let of = |name: &str| scrape.value(name, &[("shard", shard)]);
            let (applied, committed) = (of("kv_shard_applied_index")?, of("kv_shard_committed_index")?);
            ensure!(
                applied <= committed && committed <= of("kv_shard_last_index")?,
                "shard {shard}: indexes out of order"
            );
            ensure!(applied > 0.0 && of("kv_shard_term")? > 0.0, "shard {shard} has no term or no applied entry");
            let role = |name: &str| scrape.value("kv_shard_role", &[("shard", shard), ("role", name)]);
            let leads = of("kv_shard_leader")? > 0.5;
            ensure!(role(if leads { "leader" } else { "follower" })? > 0.5, "shard {shard} has another role");
            // Only the leader exports the lag, once for each of its two followers.
            let lags = scrape.samples("kv_shard_lag_entries").filter(|sample| sample.label("shard") == shard);
            let nodes: BTreeSet<&str> = lags.map(|sample| sample.label("node")).collect();
            ensure!(nodes.len() == if leads { 2 } else { 0 }, "shard {shard}: lag of {nodes:?}");
        }
    }

    // A follower that is down lags by the entries that are written meanwhile.
    cluster.node_mut(3).kill().await?;
    for n in 0..KEYS {
        client.put(format!("key{n}"), "value").await?;
    }
    wait::until("the lag of node 3 to be reported", HANG_TIMEOUT, || async {
        let mut worst = 0.0_f64;
        for node in [1, 2] {
            let scrape = scrape(cluster.node(node)).await?;
            let lags = scrape.samples("kv_shard_lag_entries").filter(|sample| sample.label("node") == "3");
            worst = lags.map(|sample| sample.value).fold(worst, f64::max);
        }
        ensure!(worst > 1.0, "node 3 lags by {worst} entries");
        Ok(())
    })
    .await?;
    cluster.restart(3).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waiting_to_join_is_live_and_reports_why_it_is_unready() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (absent_seed, mut node) =
        (NodeProcess::new(1, directory.path(), &[])?, NodeProcess::new(2, directory.path(), &[])?);
    node.configure(&[format!("join = [{:?}]", absent_seed.address())])?;
    node.start().await?;
    let (status, body) = http::get(&node.http_address(), "/livez").await?;
    ensure!((status, body.as_str()) == (200, "ok\n"), "{status}: {body}");
    for path in ["/readyz", "/readyz?verbose"] {
        let (status, body) = http::get(&node.http_address(), path).await?;
        ensure!(
            status == 503 && body.contains("[-] node: ") && body.ends_with("not ready\n"),
            "{path}: {status}: {body}"
        );
    }
    // The node serves metrics already, but has no replica to report yet.
    ensure!(scrape(&node).await?.samples("kv_shard_term").count() == 0);
    node.kill().await
}

/// An entry with the writes of many callers must fit in one HTTP/2 frame, so that it takes one write to the socket. All
/// data in flight to a follower must fit in the stream's window, or replication takes additional round trips.
#[tokio::test(flavor = "multi_thread")]
async fn http2_frame_and_window_sizes_fit_batched_entries_and_in_flight_replication() -> Result<()> {
    const CALLERS: u32 = 256;
    const PUT_BYTES: u32 = 256;
    const IN_FLIGHT_BYTES: u32 = 8 << 20;
    let cluster = Cluster::of_three().await?;
    for node in cluster.nodes() {
        let advertised = bare::settings(&node.address()).await?;
        let holds = |setting: u16, bytes: u32| advertised.get(&setting).is_some_and(|value| *value >= bytes);
        ensure!(holds(bare::MAX_FRAME_SIZE, CALLERS * PUT_BYTES), "node {}: {advertised:?}", node.number());
        ensure!(holds(bare::INITIAL_WINDOW_SIZE, IN_FLIGHT_BYTES), "node {}: {advertised:?}", node.number());
    }
    cluster.finish().await
}

/// Waits until a probe passes, and returns its body. The probe fails during an election.
async fn when_ready(node: &NodeProcess, path: &str) -> Result<String> {
    wait::until(&format!("{path} to pass"), HANG_TIMEOUT, || async {
        let (status, body) = http::get(&node.http_address(), path).await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(body)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn readyz_lists_its_checks_only_with_verbose() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    for node in cluster.nodes() {
        let (status, body) = http::get(&node.http_address(), "/livez").await?;
        ensure!((status, body.as_str()) == (200, "ok\n"), "/livez: {status}: {body}");
        let body = when_ready(node, "/readyz").await?;
        ensure!(body == "ok\n", "/readyz: {body}");
        let body = when_ready(node, "/readyz?verbose").await?;
        ensure!(body.ends_with("ok\n"), "{body}");
        for check in ["node", "catalog", "disk", "clock", "replicas"] {
            ensure!(body.lines().any(|line| line == format!("[+] {check}")), "no check {check}: {body}");
        }
        let (status, _) = http::get(&node.http_address(), "/nothing").await?;
        ensure!(status == 404, "{status}");
    }
    cluster.finish().await
}

async fn health(channel: &Channel, service: &str) -> Result<ServingStatus, tonic::Status> {
    let request = HealthCheckRequest { service: service.to_owned() };
    Ok(HealthClient::new(channel.clone()).check(request).await?.into_inner().status())
}

/// Watches the health of a service, and checks that the first response, the current status, is `SERVING`.
async fn watch(channel: &Channel, service: &str) -> Result<tonic::Streaming<HealthCheckResponse>> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let mut stream = HealthClient::new(channel.clone()).watch(request).await?.into_inner();
    let first = stream.next().await.context("the stream ended without a response")??;
    ensure!(first.status() == ServingStatus::Serving, "{service:?} is {:?}", first.status());
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn health_is_served_as_a_whole_and_by_service() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    for node in cluster.nodes() {
        let channel = raw::channel(&node.address()).await?;
        for service in HEALTH_SERVICES {
            wait::until(&format!("{service:?} to be served"), HANG_TIMEOUT, || async {
                let status = health(&channel, service).await?;
                ensure!(status == ServingStatus::Serving, "{status:?}");
                Ok(())
            })
            .await?;
        }
        let unknown = health(&channel, "kv.v1.Nothing").await.err().context("an unknown service is healthy")?;
        ensure!(unknown.code() == tonic::Code::NotFound, "{unknown}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_reports_not_serving_to_health_watchers() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let channel = raw::channel(&cluster.node(3).address()).await?;
    let mut watches = Vec::new();
    for service in HEALTH_SERVICES {
        let stream =
            wait::until(&format!("{service:?} to be served"), HANG_TIMEOUT, || watch(&channel, service)).await?;
        watches.push((service, stream));
    }
    let stop_requested = Instant::now();
    cluster.node(3).send_sigterm()?;
    for (service, stream) in &mut watches {
        let next = tokio::time::timeout(HANG_TIMEOUT, stream.next()).await.context("no health update arrived")?;
        let next = next.with_context(|| format!("the stream of {service:?} ended without a health update"))??;
        ensure!(next.status() == ServingStatus::NotServing, "{service:?} is {:?}", next.status());
    }
    wait::until("new connections to be refused", HANG_TIMEOUT, || async {
        ensure!(raw::channel(&cluster.node(3).address()).await.is_err(), "a stopping node accepts new connections");
        Ok(())
    })
    .await?;
    match http::get(&cluster.node(3).http_address(), "/readyz").await {
        Ok((status, body)) => ensure!(status == 503 && body.contains("[-] node: it is stopping"), "{status}: {body}"),
        // On a slow machine the request may come after the node has closed its listeners.
        Err(error) => ensure!(!kv_tier::is_long() && stop_requested.elapsed() >= STOP_GRACE, "/readyz: {error:#}"),
    }
    drop((watches, channel));
    let status = cluster.node_mut(3).stopped().await?;
    ensure!(status.success(), "{status}");
    cluster.restart(3).await?;
    cluster.finish().await
}

/// Sends one request to the reflection service.
async fn reflect(channel: &Channel, message: MessageRequest) -> Result<MessageResponse> {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(message) };
    let mut client = ServerReflectionClient::new(channel.clone());
    let mut responses = client.server_reflection_info(tokio_stream::once(request)).await?.into_inner();
    let response: ServerReflectionResponse = responses.next().await.context("no response")??;
    response.message_response.context("an empty response")
}

/// Lists the services through reflection v1alpha, which many clients still use.
async fn list_services_v1alpha(channel: &Channel) -> Result<Vec<String>> {
    let message = v1alpha::server_reflection_request::MessageRequest::ListServices(String::new());
    let request = v1alpha::ServerReflectionRequest { host: String::new(), message_request: Some(message) };
    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(channel.clone());
    let mut responses = client.server_reflection_info(tokio_stream::once(request)).await?.into_inner();
    let response = responses.next().await.context("no response")??.message_response;
    let Some(v1alpha::server_reflection_response::MessageResponse::ListServicesResponse(listed)) = response else {
        bail!("{response:?}")
    };
    Ok(listed.service.into_iter().map(|service| service.name).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_every_service_and_describes_its_calls() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let channel = raw::channel(&cluster.node(1).address()).await?;
    let response = reflect(&channel, MessageRequest::ListServices(String::new())).await?;
    let MessageResponse::ListServicesResponse(listed) = response else { bail!("{response:?}") };
    let names: BTreeSet<&str> = listed.service.iter().map(|service| service.name.as_str()).collect();
    let expected = [
        ("kv.v1.KvService", "CompareAndSet"),
        ("kv.admin.v1.AdminService", "ListShards"),
        ("kv.raft.v1.TransportService", "Exchange"),
        ("kv.raft.v1.PeerService", "Join"),
        ("grpc.health.v1.Health", "Watch"),
        ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo"),
    ];
    for (service, call) in expected {
        ensure!(names.contains(service), "{service} is missing among {names:?}");
        let response = reflect(&channel, MessageRequest::FileContainingSymbol(service.to_owned())).await?;
        let MessageResponse::FileDescriptorResponse(files) = response else { bail!("{service}: {response:?}") };
        let names_call = |file: &Vec<u8>| file.windows(call.len()).any(|part| part == call.as_bytes());
        ensure!(files.file_descriptor_proto.iter().any(names_call), "{service} is described without its call {call}");
    }
    let before = list_services_v1alpha(&channel).await?;
    ensure!(before.iter().any(|name| name == "kv.v1.KvService"), "{before:?}");
    let unknown = reflect(&channel, MessageRequest::FileContainingSymbol("kv.v1.Nothing".to_owned())).await;
    ensure!(
        matches!(unknown, Ok(MessageResponse::ErrorResponse(_)) | Err(_)),
        "an unknown symbol returned {unknown:?}"
    );
    cluster.finish().await
}
