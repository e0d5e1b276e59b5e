//! Three nodes that know each other by DNS names and share one port, as pods do. Each has its own loopback address.
//!
//! Invariants: DNS changes only when the caller changes it, so it is stale once a node has moved. The caller reaches
//! the nodes by IP address.
//!
//! Not here: nodes that advertise IP addresses (cluster).

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use kv_tier::HANG_TIMEOUT;
use tempfile::TempDir;

use crate::faults::dns::Dns;
use crate::ports::free_port;
use crate::servers::node::NodeProcess;
use crate::{http, wait};

/// The numbers of the nodes. A node's id may differ from its number.
pub const NUMBERS: [usize; 3] = [1, 2, 3];

/// The nodes and their name server.
#[derive(Debug)]
pub struct NamedCluster {
    nodes: Vec<NodeProcess>,
    /// The name server of the nodes.
    pub dns: Dns,
    lines: Vec<String>,
    hosts_used: u8,
    // Declared last, so that it is removed after the nodes were killed.
    directory: TempDir,
}

fn host_name(number: usize) -> String {
    format!("kv{number}.test")
}

impl NamedCluster {
    /// Configures the nodes with these lines and publishes their addresses, but starts none.
    pub fn prepare(mut lines: Vec<String>) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kv-test-").tempdir()?;
        let ports = [free_port()?, free_port()?];
        let names = NUMBERS.map(|number| format!("{}:{}", host_name(number), ports[0]));
        lines.extend(["bootstrap = true".to_owned(), format!("join = {names:?}"), "default_shards = 1".to_owned()]);
        let mut cluster = Self { nodes: Vec::new(), dns: Dns::new(directory.path())?, lines, hosts_used: 0, directory };
        for (number, name) in NUMBERS.into_iter().zip(names) {
            let mut node = NodeProcess::new(number, cluster.directory.path(), &[])?;
            node.move_to(Some(ports))?;
            node.advertise(name);
            node.preload(Some(cluster.dns.library()));
            cluster.nodes.push(node);
            cluster.move_to_new_host(number)?;
        }
        cluster.publish()?;
        Ok(cluster)
    }

    /// Starts the nodes, and waits until they serve and remember each other's addresses.
    pub async fn start(lines: Vec<String>) -> Result<Self> {
        let mut cluster = Self::prepare(lines)?;
        cluster.start_missing().await?;
        cluster.settled().await?;
        Ok(cluster)
    }

    /// The node with this number.
    #[must_use]
    pub fn node(&self, number: usize) -> &NodeProcess {
        self.nodes.get(number - 1).expect("there are three nodes")
    }

    /// Like [`NamedCluster::node`], but mutable, for starting and stopping the node.
    pub fn node_mut(&mut self, number: usize) -> &mut NodeProcess {
        self.nodes.get_mut(number - 1).expect("there are three nodes")
    }

    /// Gives a node another IP address from its next start on.
    pub fn move_to_host(&mut self, number: usize, host: Ipv4Addr) -> Result<()> {
        self.node_mut(number).set_host(host);
        self.node(number).configure(&self.lines)
    }

    /// Gives a node an IP address that no node has had, from its next start on.
    pub fn move_to_new_host(&mut self, number: usize) -> Result<()> {
        self.hosts_used += 1;
        self.move_to_host(number, Ipv4Addr::new(127, 0, 72, self.hosts_used))
    }

    /// Makes DNS answer with the nodes' current addresses.
    pub fn publish(&self) -> Result<()> {
        self.dns.serve(self.nodes.iter().map(|node| (host_name(node.number()), node.host())))
    }

    /// Concurrently starts all nodes that are not running.
    pub async fn start_missing(&mut self) -> Result<()> {
        try_join_all(self.nodes.iter_mut().filter(|node| !node.is_started()).map(NodeProcess::start)).await.map(drop)
    }

    /// Sends one write to a node, which forwards it to the leader.
    pub async fn write(&self, number: usize) -> Result<()> {
        let address = self.node(number).http_address();
        let response = http::send(&address, "PUT", "/v1/keyspaces/default/keys/key", r#"{"value": "value"}"#).await?;
        ensure!((200..300).contains(&response.status), "PUT answered {}: {}", response.status, response.body);
        Ok(())
    }

    /// Waits until every node has rejoined, accepts writes, and has saved the current addresses of the others.
    pub async fn settled(&self) -> Result<()> {
        for node in &self.nodes {
            let number = node.number();
            wait::until(&format!("node {number} to rejoin and find the others"), HANG_TIMEOUT, || async {
                let (status, body) = http::get(&node.http_address(), "/readyz?rejoined").await?;
                ensure!(status == 200, "{body}");
                self.write(number).await?;
                let saved = fs::read_to_string(node.data_dir().join("addresses.json"))?;
                let is_saved =
                    |other: &NodeProcess| saved.contains(&format!("{:?}: {:?}", other.advertised(), other.address()));
                ensure!(
                    self.nodes.iter().filter(|other| other.number() != number).all(is_saved),
                    "it has saved {saved}"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
