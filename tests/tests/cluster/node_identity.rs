//! Who a node is: not an address, not an older copy of its data folder, and never two processes at once.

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
use kv_tests::files::copy_folder;
use kv_tests::gate::eventually;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::limit;
use tempfile::TempDir;

const WITHIN: Duration = Duration::from_secs(60);

/// Three nodes of one list, and copies of them.
struct Cluster {
    nodes: Vec<NodeProcess>,
    folder: TempDir,
}

impl Cluster {
    /// Serves, with a voter of each shard on every node.
    async fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let nodes = (1..=3).map(|number| NodeProcess::new(number, folder.path(), &[])).collect::<Result<Vec<_>>>()?;
        let mut cluster = Self { nodes, folder };
        cluster.tell_addresses()?;
        try_join_all(cluster.nodes.iter_mut().map(NodeProcess::start)).await?;
        cluster.settled(3).await?;
        Ok(cluster)
    }

    fn addresses(&self) -> Vec<String> {
        self.nodes.iter().take(3).map(NodeProcess::address).collect()
    }

    /// Gives each node the list of where all are now.
    fn tell_addresses(&self) -> Result<()> {
        let list: Vec<String> = self.addresses().iter().map(|address| format!("{address:?}")).collect();
        let lines =
            ["bootstrap = true".to_owned(), format!("join = [{}]", list.join(", ")), "default_shards = 1".to_owned()];
        let lines = lines.into_iter().fold(Settings::default(), Settings::line).node_lines();
        self.nodes.iter().try_for_each(|node| node.configure(&lines))
    }

    fn node(&mut self, number: usize) -> &mut NodeProcess {
        self.nodes.get_mut(number - 1).expect("tests name nodes they started")
    }

    fn look_at(&self, number: usize) -> &NodeProcess {
        self.nodes.get(number - 1).expect("tests name nodes they started")
    }

    /// Puts a folder in the place of a node's.
    fn put_back(&self, number: usize, copy: &Path) -> Result<()> {
        let node = self.look_at(number);
        node.wipe()?;
        copy_folder(copy, &node.data_dir())
    }

    /// One more node, on a copy of this one's folder; not started.
    fn clone_node(&mut self, number: usize) -> Result<usize> {
        let copy = NodeProcess::new(self.nodes.len() + 1, self.folder.path(), &[])?;
        copy_folder(&self.look_at(number).data_dir(), &copy.data_dir())?;
        self.nodes.push(copy);
        self.tell_addresses()?;
        Ok(self.nodes.len())
    }

    /// Waits until the catalog, as any of the nodes tells, has so many voters in each shard, all on nodes that answer.
    async fn settled(&self, voters: usize) -> Result<()> {
        wait::until(&format!("{voters} living voters in every shard"), WITHIN, || async {
            let node = self.nodes.iter().find(|node| node.is_started()).context("none runs")?;
            let mut admin = Admin::to(&node.address()).await?;
            let shards = admin.shards("").await?;
            ensure!(shards.len() > 1, "no keyspace for data yet");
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

    /// Writes, so that every voter that is there has more in its log.
    async fn write(&self, key: &str) -> Result<()> {
        let client = self.client().await?;
        for round in 0..5 {
            client.put(format!("{key}{round}"), "value").await?;
        }
        Ok(())
    }

    /// Waits until the others do not take the process for its node, as it says itself, and as `doctor` names it.
    async fn refused(&mut self, number: usize) -> Result<()> {
        let node = self.look_at(number);
        wait::until(&format!("process {number} to be refused"), WITHIN, || async {
            let (status, said) = http::get(&node.http_address(), "/readyz").await?;
            ensure!(
                status == 503 && said.contains("refused by node") && said.contains("empty data directory"),
                "{status}: {said}"
            );
            Ok(())
        })
        .await?;
        let error = wait::until("its error", WITHIN, || async {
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
            ensure!(found.contains("claims to be node") && found.contains(&node.address()), "doctor says: {found}");
            Ok(())
        })
        .await
    }

    /// The states of nodes 1 to 3 in the catalog.
    async fn states(&self) -> Result<Vec<NodeState>> {
        let node = self.nodes.iter().find(|node| node.is_started()).context("none runs")?;
        let nodes = Admin::to(&node.address()).await?.catalog().await?.nodes;
        Ok(nodes.iter().take(3).map(kv_proto::pb::admin::v1::Node::state).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_put_back_to_an_older_copy_takes_part_in_nothing_until_its_folder_is_emptied() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // As a snapshot of the machine does: all files of one moment, while the process runs.
    let copy = cluster.folder.path().join("copy");
    cluster.node(3).pause()?;
    copy_folder(&cluster.node(3).data_dir(), &copy)?;
    cluster.node(3).resume()?;
    cluster.settled(3).await?;
    cluster.write("late").await?;
    // The peers learn node 3's log position from its hellos, ten a second, and no call shows what they have learned. An interval
    // counts only once every node has answered after it, so that a stalled process does not miss all of them.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for address in cluster.addresses() {
            Admin::to(&address).await?.node_status().await?;
        }
    }
    cluster.node(3).kill().await?;
    cluster.put_back(3, &copy)?;
    cluster.node(3).start().await?;
    cluster.refused(3).await?;
    cluster.write("without it").await?;

    // It is no matter of memory alone, nor of who starts first.
    for node in &mut cluster.nodes {
        node.kill().await?;
    }
    for number in [3, 1, 2] {
        cluster.node(number).start().await?;
    }
    cluster.refused(3).await?;
    cluster.write("after all restarted").await?;

    cluster.node(3).stop().await?;
    cluster.node(3).wipe()?;
    cluster.node(3).start().await?;
    cluster.settled(3).await?;
    let active = cluster.states().await?.into_iter().filter(|state| *state == NodeState::Active).count();
    ensure!(active == 2, "of the first three ids its own is given up, not {active} of them kept");
    ensure!(cluster.client().await?.get("late0").await?.is_some(), "the key is lost");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn of_several_processes_on_copies_of_one_folder_the_first_is_the_node() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.node(3).stop().await?;
    let copy = cluster.clone_node(3)?;
    cluster.node(3).start().await?;
    cluster.settled(3).await?;
    cluster.node(copy).start().await?;
    cluster.refused(copy).await?;
    cluster.settled(3).await?;
    cluster.write("beside the copy").await?;
    cluster.node(copy).kill().await?;

    // The other way round: whoever comes first went on from what the node had, and the node's own process comes too late.
    cluster.node(2).stop().await?;
    let copy = cluster.clone_node(2)?;
    cluster.node(copy).start().await?;
    cluster.settled(3).await?;
    cluster.write("on the copy").await?;
    cluster.node(2).start().await?;
    cluster.refused(2).await?;
    cluster.write("beside the original").await?;
    ensure!(cluster.states().await? == [NodeState::Active; 3], "nobody is lost");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_nodes_all_have_new_addresses_serves_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.write("kept").await?;
    for node in &mut cluster.nodes {
        node.ask_to_stop()?;
    }
    for node in &mut cluster.nodes {
        node.stopped().await?;
        node.move_to(None)?;
    }
    cluster.tell_addresses()?;
    try_join_all(cluster.nodes.iter_mut().map(NodeProcess::start)).await?;
    cluster.settled(3).await?;
    ensure!(cluster.client().await?.get("kept0").await?.is_some(), "the key is lost");
    wait::until("the catalog to follow", WITHIN, || async {
        let nodes = Admin::to(&cluster.nodes[0].address()).await?.catalog().await?.nodes;
        let addresses: Vec<String> = nodes.into_iter().map(|node| node.address).collect();
        let now = cluster.addresses();
        ensure!(addresses.iter().all(|address| now.contains(address)), "{addresses:?}, not {now:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_swap_their_addresses_stay_who_they_are() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let [second, third] = [cluster.node(2).place(), cluster.node(3).place()];
    cluster.node(3).stop().await?;
    cluster.node(2).stop().await?;
    cluster.node(2).move_to(Some(third))?;
    // As it was given, the list still names all places.
    cluster.node(3).move_to(Some(second))?;
    cluster.tell_addresses()?;
    cluster.node(2).start().await?;
    wait::until("writes to go on with two nodes", WITHIN, || async { cluster.write("two").await }).await?;
    cluster.node(3).start().await?;
    cluster.settled(3).await?;
    ensure!(cluster.states().await? == [NodeState::Active; 3], "nobody is lost");
    Ok(())
}
