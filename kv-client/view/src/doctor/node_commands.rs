//! The `kv-node` commands that doctor and the console suggest to restart or add a node.

use std::net::SocketAddr;

use kv_proto::pb::admin::v1::NodeStatus;

use super::{ADDRESS_PLACEHOLDER, ClusterState, Facts};
use crate::text::shell_word;

/// The most member addresses in a suggested `--join`. One reachable member is enough.
const JOIN_ADDRESSES_MAX: usize = 5;

/// Returns the command that adds a node to this cluster.
#[must_use]
pub fn add_node(facts: &Facts) -> String {
    ClusterState::new(facts).add_node()
}

impl ClusterState<'_> {
    /// Returns the advice and the command for restarting a node.
    pub(super) fn start(&self, node: u64) -> (&'static str, String) {
        let (address, http) = self.nodes.get(&node).map_or((ADDRESS_PLACEHOLDER, ADDRESS_PLACEHOLDER), |(node, _)| {
            (
                node.address.as_str(),
                if node.http_address.is_empty() { ADDRESS_PLACEHOLDER } else { node.http_address.as_str() },
            )
        });
        match self.facts.script_nodes.get(address) {
            Some(number) => ("start it again", format!("scripts/cluster start {number}")),
            None => (
                "restart it on its machine, with the same data directory and flags",
                format!("kv-node --data-dir DIR {}", self.flags(address, http)),
            ),
        }
    }

    /// Returns the command that adds a node.
    pub(super) fn add_node(&self) -> String {
        if !self.facts.script_nodes.is_empty() {
            return "scripts/cluster add-node".to_owned();
        }
        self.join(ADDRESS_PLACEHOLDER, ADDRESS_PLACEHOLDER)
    }

    /// Returns the command that starts a new node at these addresses.
    pub(super) fn join(&self, address: &str, http: &str) -> String {
        let living = self.nodes.values().filter(|(_, status)| status.is_some()).map(|(node, _)| node.address.as_str());
        let members: Vec<&str> = living.filter(|member| *member != address).take(JOIN_ADDRESSES_MAX).collect();
        let members = members.join(",");
        // Without a secret, a new node refuses to listen on the network unless it has this flag.
        let open = if self.any(|status| status.is_open && !status.is_secured) { " --open-to-the-network" } else { "" };
        format!("kv-node --data-dir EMPTY-DIR {} --join {members}{open}", self.flags(address, http))
    }

    /// Returns the flags for a node's advertised addresses, and for the cluster secret if the cluster has one.
    fn flags(&self, address: &str, http: &str) -> String {
        let secret = self.secret_flag();
        format!("{} {}{secret}", address_flags("--", address), address_flags("--http-", http))
    }

    /// Returns the flag for the cluster secret after a space, or nothing if the cluster has no secret.
    pub(super) fn secret_flag(&self) -> &'static str {
        if self.any(|status| status.is_secured) { " --cluster-secret-file FILE" } else { "" }
    }

    fn any(&self, has: impl Fn(&NodeStatus) -> bool) -> bool {
        self.nodes.values().filter_map(|(_, status)| *status).any(has)
    }
}

/// A node can advertise a host name, but listens only on an IP address.
fn address_flags(prefix: &str, address: &str) -> String {
    let is_name = address != ADDRESS_PLACEHOLDER && address.parse::<SocketAddr>().is_err();
    match address.rsplit_once(':').filter(|_| is_name) {
        Some((_, port)) => format!("{prefix}listen IP:{port} {prefix}advertise {address}"),
        None => format!("{prefix}listen {}", shell_word(address)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::healthy;
    use super::*;

    #[test]
    fn node_commands_fit_the_addresses_and_security_of_the_cluster() {
        let mut facts = healthy();
        facts.script_nodes.clear();
        facts.nodes[0].status.as_mut().unwrap().is_open = true;
        assert!(add_node(&facts).ends_with(" --open-to-the-network"));
        facts.nodes[0].status.as_mut().unwrap().is_secured = true;
        assert!(add_node(&facts).contains("--cluster-secret-file") && !add_node(&facts).contains("--open"));
        let node = facts.nodes[2].node.as_mut().unwrap();
        (node.address, node.http_address) = ("kv-2.kv:7001".into(), "[::]:7101".into());
        assert_eq!(
            ClusterState::new(&facts).start(3).1,
            "kv-node --data-dir DIR --listen IP:7001 --advertise kv-2.kv:7001 --http-listen '[::]:7101' \
             --cluster-secret-file FILE"
        );
    }
}
