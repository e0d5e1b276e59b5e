//! A cluster of one node with a small memory budget, and the loading of its keys.
//!
//! Not here: measuring (rates, costs).

use anyhow::{Context as _, Result, ensure};
use kv_client::{Consistency, Keyspace};
use kv_load::{ClusterTarget, Plan};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;

use super::{BUDGET_MIB, LOAD_BATCH};
use crate::measurements::footprint;
use crate::ours::with_own_lines;
use crate::storage::{QUIET_INTERVAL, compactions_finished, mean_cpu_seconds};

/// The name of the range keyspace.
pub(super) const ROWS: &str = "rows";
/// The keyspace of Redis database 0.
const DATABASE: &str = "redis0";

/// A running node with one keyspace under test, which starts with one shard.
pub(super) struct Node {
    pub(super) cluster: Cluster,
    pub(super) keyspace: Keyspace,
    redis_address: Option<String>,
}

impl Node {
    /// Starts a node with an empty range keyspace. The user's `lines` must not repeat the benchmark's `own`.
    pub(super) async fn empty(lines: &[String], own: &[&str]) -> Result<Self> {
        let cluster = start(lines, own).await?;
        let kind = KeyspaceKind::Range.into();
        let request = CreateKeyspaceRequest { name: ROWS.to_owned(), kind, ..CreateKeyspaceRequest::default() };
        cluster.admin().await?.create_keyspace(request).await?;
        Ok(Self { keyspace: cluster.client().await?.keyspace(ROWS), cluster, redis_address: None })
    }

    /// Starts a node whose range keyspace has the plan's keys on `disk`.
    pub(super) async fn with_range_keyspace(lines: &[String], plan: &Plan, disk: &BadDisk) -> Result<Self> {
        Self::empty(lines, &[]).await?.load(plan, disk).await
    }

    /// Starts a node whose Redis database has the plan's keys on `disk`.
    pub(super) async fn with_redis_database(lines: &[String], plan: &Plan, disk: &BadDisk) -> Result<Self> {
        let mut cluster = start(lines, &[]).await?;
        let redis_address = cluster.enable_redis_ports().await?.pop();
        cluster.create_database(0).await?;
        Self { keyspace: cluster.client().await?.keyspace(DATABASE), cluster, redis_address }.load(plan, disk).await
    }

    async fn load(mut self, plan: &Plan, disk: &BadDisk) -> Result<Self> {
        kv_load::load_keys(plan, &self.target(), LOAD_BATCH, |_| ()).await?;
        self.cluster.node_mut(1).preload(Some(disk.library()));
        self.restart().await?;
        Ok(self)
    }

    /// Restarts the node and waits until it is idle, so that its keys are in files and not in its caches.
    pub(super) async fn restart(&mut self) -> Result<()> {
        let status = self.cluster.node_mut(1).stop().await?;
        ensure!(status.success(), "the node stopped with {status}");
        self.cluster.restart(1).await?;
        self.keyspace = self.cluster.client().await?.keyspace(self.keyspace.name());
        compactions_finished(&self.pids(), QUIET_INTERVAL).await
    }

    pub(super) fn target(&self) -> ClusterTarget {
        ClusterTarget::new(self.keyspace.clone(), Consistency::Linearizable)
    }

    pub(super) fn redis_address(&self) -> Result<&str> {
        self.redis_address.as_deref().context("the node has no Redis port")
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        footprint::pids(&self.cluster)
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        mean_cpu_seconds(&self.pids())
    }

    /// Kills the node and removes its data.
    pub(super) async fn stop(self) -> Result<()> {
        self.cluster.discard().await
    }
}

async fn start(lines: &[String], own: &[&str]) -> Result<Cluster> {
    let budget = format!("memory_budget = \"{BUDGET_MIB}MiB\"");
    // A consistency check would charge its reads to whichever measurement is running.
    let own: Vec<String> = [&budget, "check_interval = \"0s\""].iter().chain(own).map(ToString::to_string).collect();
    let lines = with_own_lines(lines, &own)?;
    Cluster::start(Settings { lines, ..Settings::default().nodes(1).shards(1) }).await
}
