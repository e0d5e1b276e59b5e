//! The etcd ports of a test cluster's nodes, which [`Settings::etcd_port`](super::settings::Settings::etcd_port) enables.
//!
//! Invariants: a port stays the same across restarts. Its connections bypass the proxies of a breakable network.

use anyhow::Result;
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_workloads::etcd::EtcdClient;

use super::Cluster;
use crate::ports::free_port;

impl Cluster {
    /// Reserves the etcd ports of a new node, and returns the line of its configuration file if it has any.
    pub(super) fn reserve_etcd_ports(&mut self, number: usize) -> Result<Option<String>> {
        let mut listeners = Vec::new();
        for keyspace in &self.settings.etcd_keyspaces {
            let address = format!("127.0.0.1:{}", free_port()?);
            let suffix = if keyspace == DEFAULT_KEYSPACE { String::new() } else { format!("={keyspace}") };
            listeners.push(format!("{address}{suffix}"));
            self.etcd_addresses.insert((number, keyspace.clone()), address);
        }
        Ok((!listeners.is_empty()).then(|| format!("etcd_listen = {listeners:?}")))
    }

    /// Gives the nodes of a cluster without etcd ports a port for each keyspace, from their next start on.
    pub fn add_etcd_ports(&mut self, keyspaces: &[&str]) -> Result<()> {
        self.settings.etcd_keyspaces = keyspaces.iter().map(ToString::to_string).collect();
        for number in 1..=self.nodes.len() {
            if let Some(line) = self.reserve_etcd_ports(number)? {
                self.node(number).add_line(line)?;
            }
        }
        Ok(())
    }

    /// The address at which node `number` serves an etcd keyspace.
    #[must_use]
    pub fn etcd_address(&self, number: usize, keyspace: &str) -> String {
        self.etcd_addresses.get(&(number, keyspace.to_owned())).expect("the settings have this etcd port").clone()
    }

    /// Connects to an etcd port of node `number`. In a secure cluster the client has an operator's certificate.
    pub async fn etcd_client(&self, number: usize, keyspace: &str) -> Result<EtcdClient> {
        let tls = self.secured().map(|secured| secured.operator);
        EtcdClient::connect(&self.etcd_address(number, keyspace), tls.as_ref()).await
    }
}
