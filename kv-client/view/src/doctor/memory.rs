//! Doctor rules for a memory node. They replace the rules for disks, since such a node has no disk and no peers.

use super::{ClusterState, Finding, Severity, finding, old_versions};
use crate::nodes::memory_use;

/// Returns the one finding about a memory node; `None` in a durable cluster.
pub(super) fn finding_of(cluster: &ClusterState<'_>) -> Option<Finding> {
    let status = cluster.memory_node()?;
    let name = cluster.name(status.node_id);
    let used = memory_use(status);
    let (larger, durable) = if status.container.is_empty() {
        ("kv-node --dev --memory-budget SIZE", "kv-node --data-dir EMPTY-DIR --bootstrap")
    } else {
        (
            "docker run --memory SIZE IMAGE --dev --open-to-the-network",
            "docker run --volume NEW-VOLUME:/var/lib/kv IMAGE --bootstrap --open-to-the-network",
        )
    };
    let found = if status.read_only {
        let what = format!("{name} is a memory node and refuses writes: {used}");
        let found = finding(Severity::Critical, "memory-full", "", what)
            .help("if it stays full, delete keys or a keyspace", "kvctl keyspace delete NAME");
        old_versions::explain(cluster, &[status.node_id], found).help("or start an empty node with more memory", larger)
    } else {
        finding(
            Severity::Note,
            "memory-node",
            "",
            format!("{name} is a memory node ({used}): nothing is kept when it stops"),
        )
        .help("to keep data, run a durable node instead", durable)
    };
    Some(found.of_nodes(&[status.node_id]))
}
