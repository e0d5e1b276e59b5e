//! The commands that doctor and the console suggest to restart, add or inspect a node, on its platform.

use std::net::SocketAddr;

use kv_proto::pb::admin::v1::NodeStatus;

use super::platform::{Platform, Pod};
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
        match self.platform(address) {
            Platform::Script(number) => ("start it again", format!("scripts/cluster start {number}")),
            Platform::Kubernetes(pod) => (
                "Kubernetes restarts it; see why its pod is not running",
                pod.kubectl(&format!("describe pod {}", pod.name)),
            ),
            Platform::Compose(service) => ("start it again", format!("docker compose up --detach {service}")),
            Platform::Docker => ("start its container again", "docker start CONTAINER".to_owned()),
            Platform::Machine => (
                "restart it on its machine, with the same data directory and flags",
                format!("kv-node --data-dir DIR {}", self.flags(address, http)),
            ),
        }
    }

    /// Returns the command that ends a node's process, even if its shutdown hangs.
    pub(super) fn kill(&self, node: u64) -> String {
        match self.platform_of(node) {
            Platform::Kubernetes(pod) => pod.kubectl(&format!("delete pod {} --grace-period 1", pod.name)),
            Platform::Compose(service) => format!("docker compose kill {service}"),
            Platform::Docker => "docker kill CONTAINER".to_owned(),
            Platform::Script(number) => format!("scripts/cluster kill {number}"),
            Platform::Machine => "systemctl stop kv-node  # on its machine".to_owned(),
        }
    }

    /// Returns the command that shows why a node's previous process ended.
    pub(super) fn last_exit(&self, node: u64) -> String {
        let events = "docker events --since 24h --until 0s --filter event=oom --filter event=die";
        match self.platform_of(node) {
            Platform::Kubernetes(pod) => pod.kubectl(&format!("describe pod {}", pod.name)),
            Platform::Compose(_) | Platform::Docker => events.to_owned(),
            Platform::Script(number) => format!("scripts/cluster logs {number}"),
            Platform::Machine => "journalctl --since -24h --grep 'kv-node|panicked'".to_owned(),
        }
    }

    /// Returns the command that shows the log of a node's previous process, unless [`Self::last_exit`] shows it.
    pub(super) fn previous_log(&self, node: u64) -> Option<String> {
        match self.platform_of(node) {
            Platform::Kubernetes(pod) => Some(pod.kubectl(&format!("logs --previous {}", pod.name))),
            Platform::Compose(service) => Some(format!("docker compose logs --since 24h {service}")),
            Platform::Docker => Some("docker logs --since 24h CONTAINER".to_owned()),
            Platform::Script(_) | Platform::Machine => None,
        }
    }

    /// Returns a command that runs `command` where a node's files are.
    pub(super) fn beside(&self, node: u64, command: &str) -> String {
        match self.platform_of(node) {
            Platform::Kubernetes(pod) => pod.kubectl(&format!("exec {} -- {command}", pod.name)),
            Platform::Compose(service) => format!("docker compose exec {service} {command}"),
            Platform::Docker => format!("docker exec CONTAINER {command}"),
            Platform::Script(_) | Platform::Machine => command.to_owned(),
        }
    }

    /// Returns the command that recovers a stopped survivor from the loss of these nodes.
    pub(super) fn recover(&self, lost: &str) -> String {
        let survivor = self.nodes.keys().find(|node| self.is_alive(**node));
        match survivor.map_or(Platform::Machine, |node| self.platform_of(*node)) {
            // The manual's procedure creates this copy of the survivor's pod.
            Platform::Kubernetes(pod) => {
                pod.kubectl(&format!("exec -it rescue -- kv-node unsafe-recover --lost-nodes {lost}"))
            }
            Platform::Compose(service) => {
                format!("docker compose run --rm {service} unsafe-recover --lost-nodes {lost}")
            }
            Platform::Docker => format!(
                "docker run --rm -it --volumes-from CONTAINER IMAGE unsafe-recover --lost-nodes {lost} --advertise \
                 {ADDRESS_PLACEHOLDER}{}",
                self.secret_flag()
            ),
            Platform::Script(_) | Platform::Machine => {
                format!("kv-node unsafe-recover --lost-nodes {lost} --data-dir DIR{}", self.secret_flag())
            }
        }
    }

    /// Returns the command that adds a node.
    pub(super) fn add_node(&self) -> String {
        if !self.facts.script_nodes.is_empty() {
            return "scripts/cluster add-node".to_owned();
        }
        let platforms = self.nodes.keys().map(|node| self.platform_of(*node));
        let pods =
            platforms.filter_map(|platform| if let Platform::Kubernetes(pod) = platform { Some(pod) } else { None });
        match pods.max_by_key(|pod| pod.ordinal) {
            Some(last @ Pod { stateful_set, ordinal, .. }) => {
                let replicas = u64::from(ordinal) + 2;
                last.kubectl(&format!(
                    "scale statefulset {stateful_set} --replicas {replicas}  # or raise `replicas` in Helm"
                ))
            }
            None if self.any(|status| status.container == "compose") => {
                "docker compose up --detach NEW-SERVICE".to_owned()
            }
            None => self.join(ADDRESS_PLACEHOLDER, ADDRESS_PLACEHOLDER),
        }
    }

    /// Returns the command that starts a new node with an empty data directory at these addresses.
    pub(super) fn join(&self, address: &str, http: &str) -> String {
        let living = self.nodes.values().filter(|(_, status)| status.is_some()).map(|(node, _)| node.address.as_str());
        let members: Vec<&str> = living.filter(|member| *member != address).take(JOIN_ADDRESSES_MAX).collect();
        let members = members.join(",");
        // Without a secret, a new node refuses to listen on the network unless it has this flag.
        let open = if self.any(|status| status.is_open && !status.is_secured) { " --open-to-the-network" } else { "" };
        // A rejected copy may advertise the address of a healthy node, whose volume must stay.
        let is_in_use = self.nodes.values().any(|(node, status)| node.address == address && status.is_some());
        match if is_in_use { Platform::Machine } else { self.platform(address) } {
            Platform::Kubernetes(pod) => pod.kubectl(&format!("delete pvc/data-{0} pod/{0}", pod.name)),
            Platform::Compose(service) => format!(
                "docker compose rm --stop --force {service} && docker volume rm PROJECT_{service} && docker compose up \
                 --detach {service}"
            ),
            Platform::Docker => {
                // A single container's default address would lead the new container to itself.
                let (members, first) = if members.starts_with("127.0.0.1:") {
                    ("FIRST:7001", "  # after running the first container with --advertise FIRST:7001")
                } else {
                    (members.as_str(), "")
                };
                format!(
                    "docker run --detach --network NETWORK --volume NEW-VOLUME:/var/lib/kv IMAGE --advertise {} --join \
                     {members}{}{open}{first}",
                    shell_word(address),
                    self.secret_flag()
                )
            }
            Platform::Script(_) | Platform::Machine => {
                format!("kv-node --data-dir EMPTY-DIR {} --join {members}{open}", self.flags(address, http))
            }
        }
    }

    /// Returns the platform of a node.
    pub(super) fn platform_of(&self, node: u64) -> Platform<'_> {
        self.platform(self.nodes.get(&node).map_or(ADDRESS_PLACEHOLDER, |(node, _)| &node.address))
    }

    /// Returns the platform of the node at an address. An unreachable node is assumed to run like the others.
    fn platform<'a>(&self, address: &'a str) -> Platform<'a> {
        if let Some(number) = self.facts.script_nodes.get(address) {
            return Platform::Script(*number);
        }
        let reporting = || self.nodes.values().filter_map(|(node, status)| Some((node, (*status)?)));
        let reporter = reporting().find(|(node, _)| node.address == address).or_else(|| reporting().next());
        Platform::of(address, reporter.map_or("", |(_, status)| &status.container))
    }

    /// Returns the flags for a node's advertised addresses, and for the cluster secret if the cluster has one.
    fn flags(&self, address: &str, http: &str) -> String {
        let secret = self.secret_flag();
        format!("{} {}{secret}", address_flags("--", address), address_flags("--http-", http))
    }

    /// Returns the flag for the cluster secret after a space, or nothing if the cluster has no secret.
    fn secret_flag(&self) -> &'static str {
        if self.any(|status| status.is_secured) { " --cluster-secret-file FILE" } else { "" }
    }

    /// Returns whether the status of any reachable node has a property.
    pub(super) fn any(&self, has: impl Fn(&NodeStatus) -> bool) -> bool {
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
    use super::super::tests::{healthy, kill, text};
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

    /// Returns a cluster whose node N is at the host `host(N - 1)`, and whose node 3 is down.
    fn in_containers(container: &str, host: impl Fn(usize) -> String) -> Facts {
        let mut facts = healthy();
        facts.script_nodes.clear();
        for (ordinal, listing) in facts.nodes.iter_mut().enumerate() {
            listing.node.as_mut().unwrap().address = format!("{}:7001", host(ordinal));
            listing.status.as_mut().unwrap().container = container.to_owned();
        }
        kill(&mut facts, 3);
        facts
    }

    #[test]
    fn pods_get_kubectl_commands() {
        let facts = in_containers("docker", |ordinal| format!("my-kv-{ordinal}.my-kv-nodes.shop.svc"));
        let expected = ["describe pod my-kv-2", "delete pvc/data-my-kv-2 pod/my-kv-2"];
        assert_eq!(text(&facts, "node-down").1, expected.map(|rest| format!("kubectl --namespace shop {rest}")));
        let cluster = ClusterState::new(&facts);
        assert_eq!(cluster.beside(1, "df"), "kubectl --namespace shop exec my-kv-0 -- df");
        assert_eq!(cluster.previous_log(1).unwrap(), "kubectl --namespace shop logs --previous my-kv-0");
        assert!(add_node(&facts).contains("scale statefulset my-kv --replicas 4 "));
        assert!(!cluster.join("my-kv-0.my-kv-nodes.shop.svc:7001", "").contains("delete"), "that pod is healthy");
    }

    #[test]
    fn containers_get_docker_commands() {
        let facts = in_containers("compose", |ordinal| format!("kv-{}", ordinal + 1));
        assert_eq!(text(&facts, "node-down").1[0], "docker compose up --detach kv-3");
        let recover = ClusterState::new(&facts).recover("2,3");
        assert_eq!(recover, "docker compose run --rm kv-1 unsafe-recover --lost-nodes 2,3");
        let facts = in_containers("docker", |ordinal| format!("db{ordinal}"));
        assert_eq!(text(&facts, "node-down").1[0], "docker start CONTAINER");
        assert!(add_node(&facts).ends_with("IMAGE --advertise HOST:PORT --join db0:7001,db1:7001"));
        let facts = in_containers("docker", |_| "127.0.0.1".to_owned());
        assert!(add_node(&facts).contains("--join FIRST:7001  # after"));
    }
}
