//! A cluster of three nodes with replicas, and a fourth node that has none and relays for its clients.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, SetBalanceRequest, TransferLeaderRequest};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{GetRequest, PutRequest, RequestHeader};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::open_metrics::Exposition;
use kv_tests::ports::free_port;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tonic::transport::Channel;

/// The node that leads all shards of which it has a replica.
pub(crate) const SOURCE: usize = 1;
/// The node without a replica.
pub(crate) const RELAY: usize = 4;

/// The keyspace of watches and large values. The keyspace `default` counts as another tenant.
pub(super) const FILES: &str = "files";

/// The size of a large value.
pub(super) const LARGE_BYTES: usize = 1_000_000;

pub(crate) struct RelayCluster {
    pub(crate) cluster: Cluster,
    keyspaces: Vec<String>,
}

impl RelayCluster {
    /// Creates the keyspaces on three nodes, and pauses the balancer before the relay joins. The relay has a port for
    /// each etcd keyspace.
    pub(crate) async fn start(settings: Settings, keyspaces: &[CreateKeyspaceRequest]) -> Result<Self> {
        let mut cluster = Cluster::start(settings.nodes(RELAY - 1).shards(1)).await?;
        cluster.voters(3).await?;
        let mut admin = cluster.admin().await?;
        for keyspace in keyspaces {
            admin.create_keyspace(keyspace.clone()).await?;
        }
        if keyspaces.iter().all(|keyspace| keyspace.replicas == 0) {
            cluster.voters(3).await?;
        }
        admin.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
        let stores = keyspaces.iter().filter(|keyspace| keyspace.etcd);
        cluster.add_etcd_ports(&stores.map(|store| store.name.as_str()).collect::<Vec<_>>())?;
        cluster.join_node().await?;

        let names = keyspaces.iter().map(|keyspace| keyspace.name.clone());
        let started = Self { cluster, keyspaces: names.chain(["default".to_owned()]).collect() };
        started.settle().await?;
        Ok(started)
    }

    /// Makes the source the leader of its shards, and waits until the relay forwards reads of each keyspace.
    pub(crate) async fn settle(&self) -> Result<()> {
        self.cluster.ready().await?;
        wait::until("the source to lead its shards", HANG_TIMEOUT, || async {
            let mut admin = Admin::to(&self.cluster.node(SOURCE).address()).await?;
            let mut replicas = admin.node_status().await?.replicas;
            replicas.retain(|replica| replica.role != "leader");
            for replica in &replicas {
                let request = TransferLeaderRequest { shard_id: replica.shard_id, to_node_id: SOURCE as u64, epoch: 0 };
                admin.service().transfer_leader(with_change_timeout(request)).await?;
            }
            ensure!(replicas.is_empty(), "the source did not lead {replicas:?}");
            Ok(())
        })
        .await?;
        let mut admin = self.cluster.admin().await?;
        for keyspace in &self.keyspaces {
            for listing in admin.shards(keyspace).await? {
                let shard = listing.shard.context("the listing has no shard")?;
                let is_on_relay = shard.replicas.iter().any(|replica| replica.node_id == RELAY as u64);
                ensure!(!is_on_relay, "the relay has a replica of {shard:?}");
            }
            wait::until(&format!("the relay to serve keyspace {keyspace}"), HANG_TIMEOUT, || async {
                Ok(self.connect().await?.get(get(keyspace, "ready")).await?)
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the relay's gRPC address.
    pub(super) fn relay_address(&self) -> String {
        self.cluster.node(RELAY).address()
    }

    /// Opens a new connection to the relay. Its calls are not retried.
    pub(super) async fn connect(&self) -> Result<KvServiceClient<Channel>> {
        raw::kv(&self.relay_address()).await
    }

    /// Restarts the relay with a Redis port, and returns its address.
    pub(crate) async fn enable_redis_port(&mut self) -> Result<String> {
        let address = format!("127.0.0.1:{}", free_port()?);
        self.cluster.node(RELAY).add_line(format!("redis_listen = {address:?}"))?;
        self.cluster.node_mut(RELAY).stop().await?;
        self.cluster.restart(RELAY).await?;
        self.settle().await?;
        Ok(address)
    }

    /// Returns the sum of all samples of a metric on node `number`.
    pub(super) async fn metric(&self, number: usize, name: &str) -> Result<usize> {
        let (_, text) = http::get(&self.cluster.node(number).http_address(), "/metrics").await?;
        let exposition = Exposition::parse(&text)?;
        let sum = exposition.samples(name).map(|sample| sample.value as usize).reduce(|sum, value| sum + value);
        sum.with_context(|| format!("node {number} has no metric {name}"))
    }
}

/// Returns the request that creates [`FILES`]. Its retention lets a paused watcher catch up from disk.
pub(crate) fn files_keyspace() -> CreateKeyspaceRequest {
    CreateKeyspaceRequest {
        name: FILES.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: 3600,
        ..CreateKeyspaceRequest::default()
    }
}

pub(super) fn header(keyspace: &str) -> Option<RequestHeader> {
    raw::header().map(|header| RequestHeader { keyspace: keyspace.to_owned(), ..header })
}

pub(super) fn get(keyspace: &str, key: &str) -> GetRequest {
    GetRequest { header: header(keyspace), key: key.to_owned().into(), read: None }
}

pub(super) fn put(keyspace: &str, key: &str, value: Bytes) -> PutRequest {
    PutRequest { header: header(keyspace), key: key.to_owned().into(), value, ..PutRequest::default() }
}

/// Returns a value of `bytes` bytes that repeats `label`, so that values with different labels differ throughout.
pub(super) fn labelled_value(label: &str, bytes: usize) -> Bytes {
    let unit = format!("{label};");
    Bytes::from(unit.repeat(bytes.div_ceil(unit.len()))).slice(..bytes)
}
