//! While a node is sick, the clients of every port are served through any node, or else are sent away from the sick one.
//! These tests send each request once, without a client library, so a refusal is not hidden by a retry.
//!
//! Not here: how soon a sick leader is replaced (the simulation).

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use kv_proto::pb::admin::v1::SetBalanceRequest;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{Consistency, GetRequest, ReadOptions, RequestHeader, StartWatch, WatchRequest, WatchResponse};
use kv_resp::Reply;
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{self, Link, Rule};
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, WatchStream, pb};
use kv_workloads::resp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Streaming};

/// The node that leads all shards, and then becomes sick.
const SICK: usize = 1;
const FOLLOWER: usize = 2;
/// The node without a replica. As a sentinel, it first names [`SICK`].
const GATEWAY: usize = 4;
const STORE: &str = "store";

/// The watches of all keys at one node.
struct Watches {
    native: Streaming<WatchResponse>,
    etcd: WatchStream,
}

struct Site {
    cluster: Cluster,
    redis_addresses: Vec<String>,
}

impl Site {
    async fn start(settings: Settings, disk: Option<&BadDisk>) -> Result<Self> {
        let mut cluster = Cluster::start(settings.shards(1).etcd_port(STORE)).await?;
        for options in [[STORE, "--etcd"], ["redis0", "--shards=1"]] {
            kvctl::expect(&cluster.endpoints(), &[["keyspace", "create"], options].concat(), 0).await?;
        }
        cluster.voters(3).await?;
        cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
        cluster.join_node().await?;
        cluster.node_mut(SICK).preload(disk.map(BadDisk::library));
        let site = Self { redis_addresses: cluster.enable_redis_ports().await?, cluster };
        wait::until("one node to lead all shards", HANG_TIMEOUT, || async {
            let mut admin = site.cluster.admin().await?;
            admin.lead_all(SICK as u64).await;
            for shard in admin.shard_ids("").await? {
                ensure!(admin.leader(shard).await? == SICK as u64);
            }
            Ok(())
        })
        .await?;
        Ok(site)
    }

    fn cut(&self, links: Vec<Link>) -> Result<()> {
        self.cluster.network().context("the network has no proxies")?.rules().begin(links);
        Ok(())
    }

    async fn finish(self) -> Result<()> {
        if let Some(network) = self.cluster.network() {
            network.rules().heal();
        }
        self.cluster.finish_storm().await
    }

    async fn etcd(&self, node: usize) -> Result<EtcdClient> {
        self.cluster.etcd_client(node, STORE).await?.with_metadata("grpc-timeout", "100S")
    }

    async fn redis(&self, node: usize) -> Result<TcpStream> {
        Ok(TcpStream::connect(self.redis_addresses.get(node - 1).context("no such node")?).await?)
    }

    async fn command(&self, node: usize, words: &[&str]) -> Result<Reply> {
        Ok(resp::exchange(&mut self.redis(node).await?, &[words.to_vec()], |_| ()).await?)
    }

    async fn watch(&self, node: usize) -> Result<Watches> {
        let start = WatchRequest { watch_id: 1, request: Some(Request::Start(StartWatch::default())) };
        let mut service = raw::kv(&self.cluster.node(node).address()).await?;
        let mut native = service.watch(stream::iter([start]).chain(stream::pending())).await?.into_inner();
        let started = native.message().await?.and_then(|message| message.response);
        ensure!(matches!(started, Some(Response::Started(_))), "{started:?}");
        let all_keys = pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut etcd = self.etcd(node).await?.watch(all_keys).await?;
        ensure!(etcd.receive().await?.created);
        Ok(Watches { native, etcd })
    }

    /// Writes a key of the node's own through its etcd port, and reads it.
    async fn use_etcd(&self, node: usize) -> Result<()> {
        let etcd = self.etcd(node).await?;
        etcd.put(&node.to_string(), "value").await.with_context(|| format!("an etcd put at node {node}"))?;
        ensure!(etcd.get(&node.to_string()).await?.is_some_and(|found| found.version == 1));
        Ok(())
    }

    /// The same through the REST, gRPC and Redis ports.
    async fn use_other_ports(&self, node: usize) -> Result<()> {
        let key = node.to_string();
        let rest = async {
            // The usual helper gives up before a hung disk is noticed.
            let address = self.cluster.node(node).http_address();
            let headers = format!("Host: {address}\r\nConnection: close\r\nContent-Type: application/json");
            let request = format!("POST /v1/keyspaces/default/increment/{key} HTTP/1.1\r\n{headers}\r\n");
            let mut stream = TcpStream::connect(&address).await?;
            stream.write_all(format!("{request}Content-Length: 2\r\n\r\n{{}}").as_bytes()).await?;
            let mut response = String::new();
            timeout(HANG_TIMEOUT, stream.read_to_string(&mut response)).await??;
            ensure!(response.starts_with("HTTP/1.1 200"), "REST at node {node}: {response}");
            let mut service = raw::kv(&self.cluster.node(node).address()).await?;
            let fresh =
                ReadOptions { consistency: Consistency::Stale.into(), max_staleness_ms: 1, ..Default::default() };
            for read in [None, Some(fresh)] {
                let header = Some(RequestHeader { timeout_ms: 30_000, ..RequestHeader::default() });
                let found = service.get(GetRequest { header, key: key.clone().into(), read }).await?.into_inner();
                ensure!(found.entry.is_some_and(|entry| entry.value == "1"), "{read:?} at node {node}");
            }
            Ok(())
        };
        let redis = async {
            for name in ["INCR", "GET"] {
                let reply = self.command(node, &[name, &key]).await?;
                ensure!(resp::number(&reply) == Some(1), "{name} at node {node}: {reply:?}");
            }
            Ok(())
        };
        tokio::try_join!(rest, redis).map(drop)
    }

    /// Starts a fault, and requires that requests and watches at these nodes are only delayed.
    async fn check_service(&self, nodes: &[usize], fault: impl FnOnce() -> Result<()>) -> Result<()> {
        let watch = |node: &usize| {
            let node = *node;
            wait::until("watches to start", HANG_TIMEOUT, move || self.watch(node))
        };
        let watches = try_join_all(nodes.iter().map(watch)).await?;
        self.await_primary(|primary| primary == SICK).await?;
        fault()?;
        let etcd = try_join_all(nodes.iter().map(|node| self.use_etcd(*node)));
        let others = try_join_all(nodes.iter().map(|node| self.use_other_ports(*node)));
        if kv_tier::is_long() {
            tokio::try_join!(etcd, others)?;
        } else {
            // The gate's slow elections could outlast the fixed timeouts of the other ports.
            etcd.await?;
            others.await?;
        }
        for (mut watches, node) in watches.into_iter().zip(nodes) {
            let received = timeout(HANG_TIMEOUT, watches.receive(nodes.len())).await;
            received.with_context(|| format!("a watch at node {node} is stalled"))??;
        }
        self.await_primary(|primary| primary != SICK).await
    }

    /// Waits until the node that [`GATEWAY`] names to Sentinel clients is the wanted one.
    async fn await_primary(&self, is_wanted: impl Fn(usize) -> bool) -> Result<()> {
        wait::until("the sentinel to name the right primary", HANG_TIMEOUT, || async {
            let reply = self.command(GATEWAY, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]).await?;
            let Reply::Array(parts) = &reply else { bail!("{reply:?}") };
            let address = parts.iter().filter_map(resp::text).collect::<Vec<_>>().join(":");
            let index = self.redis_addresses.iter().position(|known| *known == address).context(address)?;
            ensure!(is_wanted(index + 1), "it names node {}", index + 1);
            Ok(())
        })
        .await
    }
}

impl Watches {
    async fn receive(&mut self, changes: usize) -> Result<()> {
        let mut native = 0;
        while native < changes {
            let response = self.native.message().await?.and_then(|message| message.response);
            let Some(Response::Changes(received)) = response else { bail!("the watch ended: {response:?}") };
            native += received.changes.len();
        }
        let mut etcd = 0;
        while etcd < changes {
            etcd += self.etcd.receive().await?.events.len();
        }
        ensure!((native, etcd) == (changes, changes), "{native} changes and {etcd} etcd events");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_hangs_forwards_the_requests_and_watches_of_all_ports() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    let site = Site::start(Settings::default(), Some(&disk)).await?;
    site.check_service(&[SICK, FOLLOWER, GATEWAY], || disk.hang_syncs()).await?;

    // The node follows a catalog that it cannot save, and saves it once its disk works.
    let [sick, follower] = [SICK, FOLLOWER].map(|node| [site.cluster.node(node).address()]);
    kvctl::expect(&follower, &["keyspace", "create", "later", "--shards=1"], 0).await?;
    let put = || kvctl::expect(&sick, &["-k", "later", "put", "key", "value"], 0);
    wait::until("the sick node to serve a new keyspace", HANG_TIMEOUT, put).await?;
    // Its audit log does not hold up a change.
    kvctl::expect(&sick, &["keyspace", "update", "later", "--retention=1m"], 0).await?;
    disk.disarm()?;
    let newest = Admin::to(&follower[0]).await?.node_status().await?.catalog_version;
    wait::until("the recovered node to save the catalog", HANG_TIMEOUT, || async {
        ensure!(Admin::to(&sick[0]).await?.node_status().await?.catalog_version >= newest);
        Ok(())
    })
    .await?;
    site.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_accepts_no_peer_forwards_the_requests_and_watches_of_all_ports() -> Result<()> {
    let site = Site::start(Settings::default().breakable(), None).await?;
    site.check_service(&[SICK, FOLLOWER, GATEWAY], || site.cut(rules::inbound(SICK, GATEWAY, Rule::dropped()))).await?;
    site.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_reaches_no_peer_sends_its_clients_away() -> Result<()> {
    let site = Site::start(Settings::default().breakable(), None).await?;
    let mut watches = wait::until("watches to start", HANG_TIMEOUT, || site.watch(SICK)).await?;
    let mut redis = site.redis(SICK).await?;
    site.check_service(&[FOLLOWER, GATEWAY], || site.cut(rules::outbound(SICK, GATEWAY, Rule::dropped()))).await?;

    let refusal = site.etcd(SICK).await?.put("refused", "value").await.err().context("a put succeeded")?;
    ensure!(
        (refusal.code(), refusal.message()) == (Code::Unavailable, "there is no connection available"),
        "{refusal}"
    );
    let end = async {
        loop {
            if let Err(status) = watches.etcd.receive().await {
                return status;
            }
        }
    };
    ensure!(timeout(HANG_TIMEOUT, end).await?.code() == Code::Unavailable);
    let reply = resp::exchange(&mut redis, &[vec!["INCR", "refused"]], |_| ()).await?;
    ensure!(matches!(&reply, Reply::Error(text) if text.starts_with("LOADING")), "{reply:?}");
    ensure!(timeout(HANG_TIMEOUT, redis.read(&mut [0])).await?? == 0, "the connection stays open");
    let (status, _) = http::get(&site.cluster.node(SICK).http_address(), "/v1/keyspaces/default/keys/refused").await?;
    ensure!(status == 503, "REST responds with {status}");
    site.finish().await
}
