//! A node's identity belongs to its current data directory, not to its address.
//!
//! The cluster rejects a node that was rolled back to an older copy of its data directory, and a second process that
//! runs on a copy. Nodes keep their identities when their addresses change or are swapped.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::Client;
use kv_proto::pb::admin::v1::{NodeState, ReplicaRole};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::kvctl;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::copy_directory;
use kv_tests::gate::eventually;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::limit;
use tempfile::TempDir;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes with the same seed list, and any clones of them.
struct Cluster {
    nodes: Vec<NodeProcess>,
    directory: TempDir,
}

impl Cluster {
    /// Starts the nodes, and waits until each has a voter of every shard.
    async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let nodes =
            (1..=3).map(|number| NodeProcess::new(number, directory.path(), &[])).collect::<Result<Vec<_>>>()?;
        let mut cluster = Self { nodes, directory };
        cluster.configure_addresses()?;
        try_join_all(cluster.nodes.iter_mut().map(NodeProcess::start)).await?;
        cluster.await_voters(3).await?;
        Ok(cluster)
    }

    fn addresses(&self) -> Vec<String> {
        self.nodes.iter().take(3).map(NodeProcess::address).collect()
    }

    /// Configures every node with the current addresses of the first three as its seed list.
    fn configure_addresses(&self) -> Result<()> {
        let list: Vec<String> = self.addresses().iter().map(|address| format!("{address:?}")).collect();
        let lines =
            ["bootstrap = true".to_owned(), format!("join = [{}]", list.join(", ")), "default_shards = 1".to_owned()];
        let lines = lines.into_iter().fold(Settings::default(), Settings::line).node_lines();
        self.nodes.iter().try_for_each(|node| node.configure(&lines))
    }

    fn node(&mut self, number: usize) -> &mut NodeProcess {
        self.nodes.get_mut(number - 1).expect("tests name nodes they started")
    }

    fn node_ref(&self, number: usize) -> &NodeProcess {
        self.nodes.get(number - 1).expect("tests name nodes they started")
    }

    /// Replaces a node's data directory with a copy.
    fn restore_data_dir(&self, number: usize, copy: &Path) -> Result<()> {
        let node = self.node_ref(number);
        node.wipe()?;
        copy_directory(copy, &node.data_dir())
    }

    /// Adds a stopped node with a copy of this node's data directory. Returns its number.
    fn clone_node(&mut self, number: usize) -> Result<usize> {
        let copy = NodeProcess::new(self.nodes.len() + 1, self.directory.path(), &[])?;
        copy_directory(&self.node_ref(number).data_dir(), &copy.data_dir())?;
        self.nodes.push(copy);
        self.configure_addresses()?;
        Ok(self.nodes.len())
    }

    /// Waits until a running node's catalog shows this many voters in each shard, all on reachable nodes.
    async fn await_voters(&self, voters: usize) -> Result<()> {
        wait::until(&format!("{voters} reachable voters in every shard"), WAIT_TIMEOUT, || async {
            let node = self.nodes.iter().find(|node| node.is_started()).context("no node is running")?;
            let mut admin = Admin::to(&node.address()).await?;
            let shards = admin.shards("").await?;
            ensure!(shards.len() > 1, "the default keyspace does not exist yet");
            for listing in shards {
                let shard = listing.shard.context("a shard")?;
                let is_up = |replica: &kv_proto::pb::admin::v1::Replica| {
                    let status = listing.replicas.iter().find(|status| status.replica_id == replica.replica_id);
                    replica.role() == ReplicaRole::Voter && status.is_some_and(|status| status.role != "down")
                };
                let up = shard.replicas.iter().filter(|replica| is_up(replica)).count();
                ensure!(
                    up == voters && shard.replicas.len() == voters,
                    "shard {}: {:?}",
                    shard.shard_id,
                    listing.replicas
                );
            }
            Ok(())
        })
        .await
    }

    async fn client(&self) -> Result<Client> {
        Ok(Client::builder().endpoints(self.addresses()).timeout(limit(Duration::from_secs(10))).connect().await?)
    }

    /// Writes some keys, so that the log of every running voter grows.
    async fn write(&self, key: &str) -> Result<()> {
        let client = self.client().await?;
        for round in 0..5 {
            client.put(format!("{key}{round}"), "value").await?;
        }
        Ok(())
    }

    /// Waits until the peers reject this process, and its `/readyz`, its log and `kvctl doctor` all report that.
    async fn await_rejection(&mut self, number: usize) -> Result<()> {
        let node = self.node_ref(number);
        wait::until(&format!("process {number} to be refused"), WAIT_TIMEOUT, || async {
            let (status, body) = http::get(&node.http_address(), "/readyz").await?;
            ensure!(
                status == 503 && body.contains("refused by node") && body.contains("empty data directory"),
                "{status}: {body}"
            );
            Ok(())
        })
        .await?;
        let error = wait::until("the process to log its rejection", WAIT_TIMEOUT, || async {
            ensure!(logs::contains(&node.log(), "this process is excluded from the cluster")?, "no such line");
            Ok(())
        });
        error.await?;
        let endpoints: Vec<String> = self
            .nodes
            .iter()
            .filter(|other| other.is_started() && other.number() != number)
            .map(NodeProcess::address)
            .collect();
        eventually("doctor to name the refused process", || async {
            let found = kvctl(&endpoints, &["doctor", "--quick"]).await?.stdout;
            ensure!(found.contains("claims to be node") && found.contains(&node.address()), "doctor's output: {found}");
            Ok(())
        })
        .await
    }

    /// The states of nodes 1 to 3 in the catalog.
    async fn states(&self) -> Result<Vec<NodeState>> {
        let node = self.nodes.iter().find(|node| node.is_started()).context("no node is running")?;
        let nodes = Admin::to(&node.address()).await?.catalog().await?.nodes;
        Ok(nodes.iter().take(3).map(kv_proto::pb::admin::v1::Node::state).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_rolled_back_to_an_older_copy_is_rejected_until_it_is_wiped() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // Copies all files of the running process at one point in time, as a snapshot of a virtual machine does.
    let copy = cluster.directory.path().join("copy");
    cluster.node(3).pause()?;
    copy_directory(&cluster.node(3).data_dir(), &copy)?;
    cluster.node(3).resume()?;
    cluster.await_voters(3).await?;
    cluster.write("late").await?;
    // The peers learn node 3's log position from its hellos, ten a second, and no RPC reports that knowledge. An
    // interval counts only once every node has answered after it, so that a stalled process does not miss all of them.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for address in cluster.addresses() {
            Admin::to(&address).await?.node_status().await?;
        }
    }
    cluster.node(3).kill().await?;
    cluster.restore_data_dir(3, &copy)?;
    cluster.node(3).start().await?;
    cluster.await_rejection(3).await?;
    cluster.write("without it").await?;

    // The rejection survives a restart of all nodes, even if the stale node starts first.
    for node in &mut cluster.nodes {
        node.kill().await?;
    }
    for number in [3, 1, 2] {
        cluster.node(number).start().await?;
    }
    cluster.await_rejection(3).await?;
    cluster.write("after all restarted").await?;

    cluster.node(3).stop().await?;
    cluster.node(3).wipe()?;
    cluster.node(3).start().await?;
    cluster.await_voters(3).await?;
    let active = cluster.states().await?.into_iter().filter(|state| *state == NodeState::Active).count();
    ensure!(active == 2, "{active} of the first three node IDs are active, but the wiped node must give up its ID");
    ensure!(cluster.client().await?.get("late0").await?.is_some(), "the key is lost");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_process_on_copies_of_a_data_directory_is_accepted() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.node(3).stop().await?;
    let copy = cluster.clone_node(3)?;
    cluster.node(3).start().await?;
    cluster.await_voters(3).await?;
    cluster.node(copy).start().await?;
    cluster.await_rejection(copy).await?;
    cluster.await_voters(3).await?;
    cluster.write("beside the copy").await?;
    cluster.node(copy).kill().await?;

    // The reverse order: the copy starts first and continues from the node's state, so the original is rejected.
    cluster.node(2).stop().await?;
    let copy = cluster.clone_node(2)?;
    cluster.node(copy).start().await?;
    cluster.await_voters(3).await?;
    cluster.write("on the copy").await?;
    cluster.node(2).start().await?;
    cluster.await_rejection(2).await?;
    cluster.write("beside the original").await?;
    ensure!(cluster.states().await? == [NodeState::Active; 3], "a node is no longer active");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_nodes_all_have_new_addresses_serves_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.write("kept").await?;
    for node in &mut cluster.nodes {
        node.send_sigterm()?;
    }
    for node in &mut cluster.nodes {
        node.stopped().await?;
        node.move_to(None)?;
    }
    cluster.configure_addresses()?;
    try_join_all(cluster.nodes.iter_mut().map(NodeProcess::start)).await?;
    cluster.await_voters(3).await?;
    ensure!(cluster.client().await?.get("kept0").await?.is_some(), "the key is lost");
    wait::until("the catalog to have the new addresses", WAIT_TIMEOUT, || async {
        let nodes = Admin::to(&cluster.nodes[0].address()).await?.catalog().await?.nodes;
        let addresses: Vec<String> = nodes.into_iter().map(|node| node.address).collect();
        let now = cluster.addresses();
        ensure!(addresses.iter().all(|address| now.contains(address)), "{addresses:?}, not {now:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_swap_addresses_keep_their_identities() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let [second, third] = [cluster.node(2).ports(), cluster.node(3).ports()];
    cluster.node(3).stop().await?;
    cluster.node(2).stop().await?;
    cluster.node(2).move_to(Some(third))?;
    // The original seed list still names every address.
    cluster.node(3).move_to(Some(second))?;
    cluster.configure_addresses()?;
    cluster.node(2).start().await?;
    wait::until("writes to succeed with two nodes", WAIT_TIMEOUT, || async { cluster.write("two").await }).await?;
    cluster.node(3).start().await?;
    cluster.await_voters(3).await?;
    ensure!(cluster.states().await? == [NodeState::Active; 3], "a node is no longer active");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_to_start_with_the_catalog_file_of_another_cluster() -> Result<()> {
    let start = || kv_tests::cluster::Cluster::start(Settings::default().nodes(1).shards(1));
    let (mut ours, mut theirs) = (start().await?, start().await?);
    ours.client().await?.put("key", "value").await?;
    ours.node_mut(1).stop().await?;
    theirs.node_mut(1).stop().await?;
    let file = ours.node(1).data_dir().join("catalog.bin");
    let original = std::fs::read(&file)?;
    std::fs::copy(theirs.node(1).data_dir().join("catalog.bin"), &file)?;

    let (status, output) = ours.node_mut(1).start_refused().await?;
    ensure!(!status.success() && output.contains("belongs to another node or cluster"), "{status}: {output}");
    ensure!(output.contains("catalog.bin"), "{output}");

    std::fs::write(&file, original)?;
    ours.restart(1).await?;
    ensure!(ours.client().await?.get("key").await?.is_some(), "the refused start lost a key");
    theirs.discard().await?;
    ours.discard().await
}
