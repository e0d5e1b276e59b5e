//! Recognises what runs a node, from its address and the kind of container that it reports.
//!
//! Not here: the commands for each platform (`node_commands`).

/// What starts and stops a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Platform<'a> {
    /// scripts/cluster, which knows the node by this number.
    Script(u32),
    /// A `StatefulSet`.
    Kubernetes(Pod<'a>),
    /// The compose file, which has the node as this service.
    Compose(&'a str),
    /// Another container of the image.
    Docker,
    /// A service manager or a user.
    Machine,
}

/// A pod of a `StatefulSet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pod<'a> {
    pub(super) name: &'a str,
    pub(super) stateful_set: &'a str,
    pub(super) ordinal: u32,
    namespace: &'a str,
}

impl<'a> Platform<'a> {
    /// Returns the platform of the node that advertises `address`.
    pub(super) fn of(address: &'a str, container: &str) -> Self {
        // Parts of the name go into shell commands.
        let is_name = |host: &&str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let host = address.rsplit_once(':').map(|(host, _)| host).filter(is_name);
        match (host.and_then(Pod::of), host, container) {
            (Some(pod), _, _) => Self::Kubernetes(pod),
            (None, _, "") => Self::Machine,
            (None, Some(service), "compose") if !service.contains('.') => Self::Compose(service),
            (None, _, _) => Self::Docker,
        }
    }
}

impl<'a> Pod<'a> {
    /// Parses a name of the form `SET-ORDINAL.SERVICE.NAMESPACE.svc`, which a cluster domain may follow.
    fn of(host: &'a str) -> Option<Self> {
        let labels: Vec<&str> = host.split('.').collect();
        let &[name, _, namespace, "svc", ..] = labels.as_slice() else { return None };
        let (stateful_set, ordinal) = name.rsplit_once('-')?;
        Some(Self { name, stateful_set, ordinal: ordinal.parse().ok()?, namespace })
    }

    /// Returns a kubectl command for the pod's namespace.
    pub(super) fn kubectl(&self, arguments: &str) -> String {
        format!("kubectl --namespace {} {arguments}", self.namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_stateful_sets_pod_means_kubernetes() {
        let pod = Pod { name: "a-b-10", stateful_set: "a-b", ordinal: 10, namespace: "shop" };
        assert_eq!(Platform::of("a-b-10.nodes.shop.svc.cluster.local:7001", ""), Platform::Kubernetes(pod));
        for other in ["kv-2:7001", "kv-2.a.b.org:7001", "kv.a.b.svc:7001", "$(x)-1.a.b.svc:7001", "[::1]:7001", ""] {
            assert_eq!(Platform::of(other, ""), Platform::Machine, "{other}");
        }
        assert_eq!(Platform::of("10.0.0.1:7001", "compose"), Platform::Docker);
    }
}
