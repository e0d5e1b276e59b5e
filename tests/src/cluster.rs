//! A test cluster of real kv-node processes, from its start to the final check of its logs.
//!
//! Invariants:
//! - node ids equal the node numbers (1, 2, ...), because the nodes start one after the other;
//! - a test ends with [`Cluster::finish`]. If it fails before that, the directory is kept and its path is printed.
//!
//! Not here: workloads (load) and the checks of their results (kv-checkers).

pub mod named;
pub mod rolling;
pub mod replicas;
pub mod data_files;
mod etcd_ports;
pub mod settings;
pub mod logs;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use kv_client::Client;
use kv_client::tls::secret::ClusterSecret;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, ReplicaRole};
use tempfile::TempDir;

use crate::clients::admin::Admin;
use crate::clients::secured::{self, ClusterCredentials};
use crate::cluster::settings::Settings;
use crate::faults::disk::SmallDisk;
use crate::faults::image::ImageDisk;
use crate::faults::network::Network;
use crate::faults::network::traffic::Traffic;
use crate::http;
use crate::open_metrics::Exposition;
use crate::servers::node::NodeProcess;
use crate::wait;

/// The time limit from the last node's start until every shard has a leader.
const READY_TIMEOUT: Duration = kv_tier::HANG_TIMEOUT;
/// The size of each node's fillable disk. Storms write far less.
const DISK_MEBIBYTES: u64 = 1024;
/// The request timeout of a test's own client in the long tier.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new node gets to crash at a failpoint before it is killed.
const CRASH_WAIT: Duration = Duration::from_secs(10);

/// The nodes of one test cluster, with their network and disks.
#[derive(Debug)]
pub struct Cluster {
    directory: Option<TempDir>,
    settings: Settings,
    network: Option<Network>,
    nodes: Vec<NodeProcess>,
    disks: BTreeMap<usize, SmallDisk>,
    images: BTreeMap<usize, ImageDisk>,
    /// By node number and keyspace.
    etcd_addresses: BTreeMap<(usize, String), String>,
}

impl Cluster {
    /// Starts the nodes and waits until every shard has a leader. A cluster of three or more nodes then tolerates the
    /// loss of any one node.
    pub async fn start(settings: Settings) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kv-test-").tempdir()?;
        let network = settings.breakable.then(|| Network::new(directory.path().to_owned()));
        let mut cluster = Self::empty(directory, settings, network);
        for _ in 0..cluster.settings.nodes {
            cluster.join_node().await?;
        }
        cluster.ready().await?;
        if cluster.settings.nodes >= 3 {
            cluster.catalog_replicated().await?;
        }
        Ok(cluster)
    }

    /// Waits until the catalog has three voters. It starts on the first node alone, which remains a single point of
    /// failure for about a second after the cluster starts to serve.
    async fn catalog_replicated(&self) -> Result<()> {
        wait::until("the catalog to have three voters", READY_TIMEOUT, || async {
            let shard = self.admin().await?.shard(1).await?.shard.context("the listing has no shard")?;
            let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
            ensure!(voters >= 3, "it has {voters}");
            Ok(())
        })
        .await
    }

    /// Like [`Cluster::start`], but node `number` has these failpoints at its first start. For a node that joins later,
    /// `number` is one more than `settings.nodes`. Also returns whether the node crashed.
    ///
    /// A node that does not crash is killed. Either way it is restarted without the failpoints.
    pub async fn start_with_failpoints(settings: Settings, number: usize, failpoints: &str) -> Result<(Self, bool)> {
        let directory = tempfile::Builder::new().prefix("kv-test-").tempdir()?;
        let mut cluster = Self::empty(directory, settings, None);
        for _ in 1..number {
            cluster.join_node().await?;
        }
        let parent = cluster.directory.as_ref().context("the cluster is finished")?.path();
        let mut lines = cluster.settings.node_lines();
        lines.extend(cluster.membership_lines(number));
        let mut node = NodeProcess::new(number, parent, &lines)?;
        node.set_failpoints(Some(failpoints.to_owned()));
        node.start_to_crash()?;
        let ended = node.end_within(CRASH_WAIT).await?;
        if ended.is_none() {
            node.kill().await?;
        }
        node.set_failpoints(None);
        node.start().await?;
        cluster.nodes.push(node);
        cluster.ready().await?;
        Ok((cluster, ended.is_some()))
    }

    fn empty(directory: TempDir, settings: Settings, network: Option<Network>) -> Self {
        let (nodes, disks, images) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        Self { directory: Some(directory), settings, network, nodes, disks, images, etcd_addresses: BTreeMap::new() }
    }

    /// Starts three nodes with the default settings.
    pub async fn of_three() -> Result<Self> {
        Self::start(Settings::default()).await
    }

    /// The node with this number, counted from 1.
    #[must_use]
    pub fn node(&self, number: usize) -> &NodeProcess {
        self.nodes.get(number - 1).expect("the test started this node")
    }

    /// Like [`Cluster::node`], but mutable, for starting and stopping the node.
    pub fn node_mut(&mut self, number: usize) -> &mut NodeProcess {
        self.nodes.get_mut(number - 1).expect("the test started this node")
    }

    /// All nodes, whether they are running or not.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeProcess> {
        self.nodes.iter()
    }

    /// The proxied network, if the cluster is [`Settings::breakable`].
    #[must_use]
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// The fillable disk of node `number`, if it has one.
    #[must_use]
    pub fn disk(&self, number: usize) -> Option<&SmallDisk> {
        self.disks.get(&number)
    }

    /// Allows WARN and ERROR log lines that match this pattern.
    pub fn expect(&mut self, part: impl Into<String>) {
        self.settings.expected.push(part.into());
    }

    /// Starts an additional node, waits until it is a member, and returns its number.
    pub async fn join_node(&mut self) -> Result<usize> {
        let number = self.nodes.len() + 1;
        let mut lines = self.settings.node_lines();
        lines.extend(self.membership_lines(number));
        lines.extend(self.reserve_etcd_ports(number)?);
        let directory = self.directory.as_ref().context("the cluster is finished")?.path();
        let secret = directory.join("secret");
        if self.settings.is_secure {
            if number == 1 {
                fs::write(&secret, ClusterSecret::generate()?.reveal())?;
            }
            lines.push(format!("cluster_secret_file = {secret:?}"));
        }
        let mut node = NodeProcess::new(number, directory, &lines)?;
        node.set_binaries(self.settings.binaries.clone());
        if let Some(network) = &mut self.network {
            node.advertise(network.add(number, &node.address()).await?);
            node.configure(&lines)?;
            self.disks.extend(SmallDisk::mount(&node.data_dir(), DISK_MEBIBYTES)?.map(|disk| (number, disk)));
        }
        if self.settings.is_secure {
            for address in [node.address(), node.advertised()] {
                secured::register(address, ClusterCredentials::of_file(&secret)?);
            }
        }
        if self.settings.power_cuts {
            self.images.extend(ImageDisk::mount(&node.data_dir())?.map(|image| (number, image)));
        }
        node.start().await?;
        let address = node.address();
        self.nodes.push(node);
        wait::until(&format!("node {number} to be a member"), READY_TIMEOUT, || async {
            let status = Admin::to(&address).await?.node_status().await?;
            ensure!(status.node_id == number as u64, "it is node {}", status.node_id);
            Ok(())
        })
        .await?;
        Ok(number)
    }

    /// The settings with which node `number` bootstraps or joins the cluster while its data directory is empty.
    fn membership_lines(&self, number: usize) -> Vec<String> {
        if number == 1 {
            return vec![
                "bootstrap = true".to_owned(),
                format!("bootstrap_nodes = {}", self.settings.nodes),
                format!("default_shards = {}", self.settings.default_shards),
            ];
        }
        let members: Vec<String> = self.nodes.iter().map(|node| format!("{:?}", node.advertised())).collect();
        vec![format!("join = [{}]", members.join(", "))]
    }

    /// Kills all running nodes concurrently.
    pub async fn kill_all(&mut self) -> Result<()> {
        try_join_all(self.nodes.iter_mut().filter(|node| node.is_started()).map(NodeProcess::kill)).await?;
        Ok(())
    }

    /// Whether every node has a disk that supports [`Cluster::cut_power`].
    #[must_use]
    pub fn can_cut_power(&self) -> bool {
        self.images.len() == self.nodes.len()
    }

    /// Simulates a power loss: shuts down all disks at once, so that unsynced data is lost, and then kills all nodes.
    pub async fn cut_power(&mut self) -> Result<()> {
        ImageDisk::cut(self.images.values())?;
        self.kill_all().await?;
        try_join_all(self.images.values().map(ImageDisk::power_on)).await?;
        Ok(())
    }

    /// Concurrently starts all nodes that were stopped or killed. Fails if a node has exited by itself.
    pub async fn start_missing(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            ensure!(!node.has_ended()?, "node {} exited by itself; its log is {}", node.number(), node.log().display());
        }
        try_join_all(self.nodes.iter_mut().filter(|node| !node.is_started()).map(NodeProcess::start)).await?;
        Ok(())
    }

    /// Concurrently starts all nodes that are not running, and waits until every shard has a leader.
    pub async fn start_all(&mut self) -> Result<()> {
        try_join_all(self.nodes.iter_mut().filter(|node| !node.is_started()).map(NodeProcess::start)).await?;
        self.ready().await
    }

    /// Starts node `number` again and waits until every shard has a leader.
    pub async fn restart(&mut self, number: usize) -> Result<()> {
        self.node_mut(number).start().await?;
        self.ready().await
    }

    /// Creates a Redis database with as many shards as the default keyspace. Its first use would give it only one.
    pub async fn create_database(&self, number: u32) -> Result<()> {
        let (name, shards) = (format!("redis{number}"), self.settings.default_shards);
        self.admin().await?.create_keyspace(CreateKeyspaceRequest { name, shards, ..Default::default() }).await
    }

    /// Restarts the nodes with Redis ports, and returns their addresses. Each node needs its own port, so the shared
    /// settings cannot enable them.
    pub async fn enable_redis_ports(&mut self) -> Result<Vec<String>> {
        self.enable_ports("redis_listen").await
    }

    /// Like [`Self::enable_redis_ports`], for the ports of Redis Cluster clients.
    pub async fn enable_redis_cluster_ports(&mut self) -> Result<Vec<String>> {
        self.enable_ports("redis_cluster_listen").await
    }

    async fn enable_ports(&mut self, setting: &str) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for node in self.nodes() {
            let address = format!("127.0.0.1:{}", crate::ports::free_port()?);
            node.add_line(format!("{setting} = {address:?}"))?;
            addresses.push(address);
        }
        self.kill_all().await?;
        self.start_all().await?;
        Ok(addresses)
    }

    /// Waits until every started node is ready and every shard has a leader.
    pub async fn ready(&self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            wait::until(&format!("node {} to be ready", node.number()), READY_TIMEOUT, || async {
                let (status, body) = http::get(&node.http_address(), "/readyz?verbose").await?;
                ensure!(status == 200, "/readyz answers {status}: {body}");
                Ok(())
            })
            .await?;
        }
        wait::until("every shard to have a leader", READY_TIMEOUT, || async {
            let mut admin = self.admin().await?;
            ensure!(!admin.shards("default").await?.is_empty(), "the default keyspace has no shards yet");
            for listing in admin.shards("").await? {
                let shard = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
                let leaders = listing.replicas.iter().filter(|replica| replica.role == "leader").count();
                ensure!(leaders == 1, "shard {shard} has {leaders} leaders");
                // The controller starts no action on a shard that the catalog still lists as being created.
                let creating = listing.shard.as_ref().is_some_and(|shard| shard.creating);
                ensure!(!creating, "the catalog does not know yet that shard {shard} has a leader");
            }
            Ok(())
        })
        .await
    }

    /// Waits until every shard, including the catalog's, has `wanted` voters. A new shard starts with fewer.
    pub async fn voters(&self, wanted: usize) -> Result<()> {
        wait::until(&format!("every shard to have {wanted} voters"), READY_TIMEOUT, || async {
            for listing in self.admin().await?.shards("").await? {
                let shard = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
                // The Raft group's own membership and the catalog's record must both have the count.
                let leader = listing.replicas.iter().find(|replica| replica.role == "leader").context("no leader")?;
                let in_catalog = listing.shard.iter().flat_map(|shard| &shard.replicas);
                let in_catalog = in_catalog.filter(|replica| replica.role() == ReplicaRole::Voter).count();
                let voters = (leader.voter_replica_ids.len(), in_catalog);
                ensure!(voters == (wanted, wanted), "shard {shard} has {voters:?}");
            }
            Ok(())
        })
        .await
    }

    /// Connects to the admin service of the first node that responds.
    pub async fn admin(&self) -> Result<Admin> {
        let mut last = anyhow::anyhow!("no node is started");
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            match Admin::to(&node.address()).await {
                Ok(admin) => return Ok(admin),
                Err(reason) => last = reason,
            }
        }
        Err(last)
    }

    /// The addresses of all nodes, whether they are running or not.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(NodeProcess::advertised).collect()
    }

    /// The cluster's secret and credentials, if it is secure.
    #[must_use]
    pub fn secured(&self) -> Option<ClusterCredentials> {
        self.nodes.first().and_then(|node| secured::of(&node.address()))
    }

    /// The byte counts of a breakable network.
    pub fn traffic(&self) -> Result<&Traffic> {
        Ok(self.network().context("only a breakable network counts its traffic")?.traffic())
    }

    /// The sum of a counter without labels over all running nodes.
    pub async fn counter_total(&self, name: &str) -> Result<u64> {
        let mut sum = 0;
        for node in self.nodes().filter(|node| node.is_started()) {
            sum += self.counter_of_node(node.number(), name).await?;
        }
        Ok(sum)
    }

    /// Returns how many requests the rate limits have rejected on node `number`.
    pub async fn rate_limited_requests(&self, number: usize) -> Result<u64> {
        let (_, metrics) = http::get(&self.node(number).http_address(), "/metrics").await?;
        Ok(Exposition::parse(&metrics)?
            .samples("kv_requests_rate_limited_total")
            .map(|sample| sample.value as u64)
            .sum())
    }

    /// Returns a counter without labels of node `number`. Counters restart at 0 with each start of the node.
    pub async fn counter_of_node(&self, number: usize, name: &str) -> Result<u64> {
        let (_, metrics) = http::get(&self.node(number).http_address(), "/metrics").await?;
        Ok(metrics.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok()).sum())
    }

    /// Connects a new client with all nodes as its endpoints.
    pub async fn client(&self) -> Result<Client> {
        let mut client = Client::builder().endpoints(self.endpoints()).timeout(kv_tier::limit(CLIENT_TIMEOUT));
        if let Some(secured) = self.secured() {
            client = client.tls(secured.operator);
        }
        Ok(client.connect().await?)
    }

    /// Ends a test: checks the logs, stops the nodes gracefully, checks the logs again, and removes all files.
    pub async fn finish(mut self) -> Result<()> {
        self.check_logs()?;
        let stops = self.nodes.iter_mut().filter(|node| node.is_started()).map(|node| async {
            let number = node.number();
            let status = node.stop().await?;
            ensure!(status.success(), "node {number} stopped with {status}");
            Ok(())
        });
        try_join_all(stops).await?;
        self.check_logs()?;
        self.images.clear();
        self.directory = None;
        Ok(())
    }

    /// Ends a fault test. Warnings and errors in the logs are expected, but a panic fails the test.
    pub async fn finish_storm(mut self) -> Result<()> {
        for node in &self.nodes {
            ensure!(!logs::contains(&node.log(), "panicked")?, "node {} panicked", node.number());
        }
        let stops = self.nodes.iter_mut().filter(|node| node.is_started()).map(|node| async {
            let number = node.number();
            let status = node.stop().await?;
            ensure!(status.success(), "node {number} stopped with {status}");
            Ok(())
        });
        try_join_all(stops).await?;
        self.disks.clear();
        self.images.clear();
        self.directory = None;
        Ok(())
    }

    /// Kills the nodes and removes all files, without checking the logs.
    pub async fn discard(mut self) -> Result<()> {
        self.kill_all().await?;
        self.disks.clear();
        self.images.clear();
        self.directory = None;
        Ok(())
    }

    fn check_logs(&self) -> Result<()> {
        let mut unexpected_lines = Vec::new();
        for node in &self.nodes {
            let lines = logs::unexpected(&node.log(), &self.settings.expected)?;
            unexpected_lines.extend(lines.into_iter().map(|line| format!("node {}: {line}", node.number())));
        }
        if !unexpected_lines.is_empty() {
            unexpected_lines.sort();
            unexpected_lines.truncate(20);
            bail!("lines of WARN or ERROR that this test does not expect:\n{}", unexpected_lines.join("\n"));
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(directory) = self.directory.take() {
            eprintln!("the test did not finish: data and logs are kept in {}", directory.keep().display());
        }
    }
}
