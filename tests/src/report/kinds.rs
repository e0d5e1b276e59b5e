//! The kinds of runs, and their titles on the page.

/// The storms on real clusters.
pub(super) const STORMS: &[&str] = &[
    "cluster",
    "secure",
    "standby",
    "scheduled",
    "encryption",
    "languages",
    "redis",
    "redis-cluster",
    "redis-large",
    "data-calls",
    "etcd",
];

/// The title of a kind's row.
pub(super) fn title(kind: &str) -> &str {
    match kind {
        "cluster" => "storm: full load",
        "secure" => "storm: TLS, encryption and limited roles",
        "standby" => "storm: with a standby cluster",
        "scheduled" => "storm: fixed schedules",
        "encryption" => "storm: encryption at rest",
        "languages" => "storm: clients of all languages",
        "redis" => "storm: Redis port",
        "redis-cluster" => "storm: Redis Cluster port",
        "redis-large" => "storm: large Redis values",
        "data-calls" => "storm: counters and range deletions",
        "etcd" => "storm: etcd API",
        "disk" => "disk faults",
        "power-cut" => "power cuts",
        "pressure" => "bulk operations under pressure",
        "bulk-load" => "bulk loads",
        "leaks" => "leak check",
        _ => kind,
    }
}
