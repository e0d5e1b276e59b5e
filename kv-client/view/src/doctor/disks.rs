//! Doctor rules for disks that are full or filling up. Nodes that share a disk share one finding.
//!
//! Not here: other rules for reachable nodes (`nodes`).

use kv_proto::levels::DISK_USAGE;
use kv_proto::limits::disk_resume_level;
use kv_proto::pb::admin::v1::{NodeStatus, ShardListing};

use super::{ClusterState, Finding, Help, Severity, drain, finding, help, old_versions, replicas_of, shared_finding};
use crate::assessment::read_only_shards;
use crate::human;

/// Doctor warns when free space is below this multiple of the minimum that a node needs to accept writes.
const LOW_SPACE_FACTOR: u64 = 2;

/// A disk with less than a tenth free gets a note. The node itself acts only on its configured minimum.
const USED_FRACTION: u64 = 10;

/// Nodes are queried at almost the same time, so on a shared disk their free space differs by at most a hundredth of
/// its size.
const SAME_FRACTION: u64 = 100;

/// How early a filling disk is reported: enough time to order a disk or a machine.
const DAYS_AHEAD: u32 = 14;

/// How low a node's disk space is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shortage {
    Refuses,
    Near,
    MostlyUsed,
}

impl Shortage {
    fn of(status: &NodeStatus) -> Option<Self> {
        let free = status.disk_free_bytes;
        let total = status.disk_total_bytes;
        if status.read_only {
            Some(Self::Refuses)
        } else if total > 0 && free < status.disk_free_min_bytes.saturating_mul(LOW_SPACE_FACTOR) {
            Some(Self::Near)
        } else {
            (total > 0 && free < total / USED_FRACTION).then_some(Self::MostlyUsed)
        }
    }
}

/// Nodes that share a disk and have the same shortage.
struct LowDisk<'a> {
    shortage: Shortage,
    host: &'a str,
    status: &'a NodeStatus,
    ids: Vec<u64>,
}

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut all: Vec<LowDisk<'_>> = Vec::new();
    for (&id, &(node, status)) in &cluster.nodes {
        let Some(status) = status else { continue };
        let Some(shortage) = Shortage::of(status) else { continue };
        let host = node.address.rsplit_once(':').map_or("", |(host, _)| host);
        let is_same = |disk: &&mut LowDisk<'_>| {
            (disk.shortage, disk.host) == (shortage, host) && is_one_disk(disk.status, status)
        };
        match all.iter_mut().find(is_same) {
            Some(disk) => disk.ids.push(id),
            None => all.push(LowDisk { shortage, host, status, ids: vec![id] }),
        }
    }
    all.iter().map(|disk| shared_finding(&disk.ids, |ids| finding_of(cluster, disk, ids))).collect()
}

/// Reports disks that are forecast to be full soon.
pub(super) fn filling(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let found = cluster.nodes.iter().filter_map(|(&id, &(_, status))| {
        let status = status.filter(|status| !status.read_only)?;
        let forecast =
            status.disk_forecast.filter(|forecast| forecast.days_min.is_some_and(|days| days <= DAYS_AHEAD))?;
        let daily = human::size(forecast.bytes_per_day.unsigned_abs());
        let when = crate::nodes::forecast(status);
        let what = format!("the disk of {} fills by {daily} a day, and is {when}", cluster.name(id));
        let found =
            finding(Severity::Warning, "disk-filling", "", what).of_nodes(&[id]).help_all(usage_steps(cluster, &[id]));
        Some(found.help("find the largest shards", "kvctl shard list").help("add a node", cluster.add_node()))
    });
    found.collect()
}

fn is_one_disk(one: &NodeStatus, other: &NodeStatus) -> bool {
    let total = one.disk_total_bytes;
    total == other.disk_total_bytes && one.disk_free_bytes.abs_diff(other.disk_free_bytes) <= total / SAME_FRACTION
}

/// Returns the commands that show and reclaim the space of these nodes, unless a node's build lacks them.
fn usage_steps(cluster: &ClusterState<'_>, ids: &[u64]) -> Vec<Help> {
    if ids.iter().filter_map(|id| cluster.status(*id)).any(|status| status.known_feature_level < DISK_USAGE) {
        return Vec::new();
    }
    let nodes = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    vec![
        help("see what uses the disk", format!("kvctl disk --node {nodes}")),
        help("reclaim the garbage and shrink the log now", format!("kvctl compact --node {nodes}")),
    ]
}

/// Describes deleted values that still occupy a full disk.
fn pending(garbage_bytes: u64) -> String {
    if garbage_bytes == 0 {
        return String::new();
    }
    format!("; deleted values still take {}", human::size(garbage_bytes))
}

/// Names the shards of these full nodes that no other node keeps writable.
fn blocked_writes(cluster: &ClusterState<'_>, ids: &[u64]) -> String {
    let is_affected = |listing: &&ShardListing| replicas_of(listing).any(|replica| ids.contains(&replica.node_id));
    let mut shards = read_only_shards(cluster.facts.shards.iter().filter(is_affected), &cluster.facts.nodes);
    shards.sort_unstable();
    if shards.is_empty() {
        return String::new();
    }
    format!("; writes to {} are blocked, because too few voters run and have space", human::shards(&shards))
}

/// Describes the shortage of `ids`, which are all or one of the disk's nodes.
fn finding_of(cluster: &ClusterState<'_>, disk: &LowDisk<'_>, ids: &[u64]) -> Finding {
    let statuses = || ids.iter().filter_map(|id| cluster.status(*id));
    let status = statuses().next().unwrap_or(disk.status);
    let directories: Vec<&str> = statuses().map(|status| status.data_dir.as_str()).collect();
    let is_alone = ids.len() == 1;
    let directory = if status.data_dir.is_empty() { "its data directory" } else { &status.data_dir };
    let location = if is_alone { format!(" in {directory}") } else { String::new() };
    // The minimum is 0 if the node has none or does not report it. Nothing then suggests that it will refuse writes.
    let needed = match status.disk_free_min_bytes {
        0 => String::new(),
        min if disk.shortage == Shortage::Refuses => format!("; writes need {}", human::size(disk_resume_level(min))),
        needed => format!("; writes need {}", human::size(needed)),
    };
    let free = human::size(status.disk_free_bytes);
    let total = human::size(status.disk_total_bytes);
    let space = format!("{free} of {total} free{location}{needed}");
    let names = cluster.names(ids);
    // List every directory: disks of equal size and usage may still be different disks.
    let paths: Vec<String> = directories.iter().copied().map(crate::text::shell_word).collect();
    let df_command = format!("df -h {}", if directories.contains(&"") { ".".to_owned() } else { paths.join(" ") });
    let df_command = cluster.beside(status.node_id, &df_command);
    let found = match disk.shortage {
        Shortage::Refuses => {
            let refuse = if is_alone { "refuses writes, because its" } else { "refuse writes, because their" };
            let garbage =
                statuses().filter_map(|status| status.storage).map(|storage| storage.blob_garbage_bytes).sum();
            finding(
                Severity::Critical,
                "disk-full",
                "",
                format!("{names} {refuse} disk is full: {space}{}{}", pending(garbage), blocked_writes(cluster, ids)),
            )
            .help("free disk space on its machine; writes resume automatically", df_command)
            .help_all(usage_steps(cluster, ids))
            .help("or delete keys or a keyspace; see the largest", "kvctl shard list")
        }
        Shortage::Near => {
            let what = format!("{names} will soon refuse writes for lack of disk space: {space}");
            finding(Severity::Warning, "disk-low", "", what)
                .help("free space on its machine", df_command)
                .help_all(usage_steps(cluster, ids))
        }
        Shortage::MostlyUsed => {
            let what = format!("the disk of {names} is mostly used: {space}");
            return finding(Severity::Note, "disk-low", "", what).help("check the disk usage", df_command);
        }
    };
    let found = old_versions::explain(cluster, ids, found);
    // On a shared disk, the replicas might move to a node with the same shortage.
    match disk.ids.as_slice() {
        [only] => found.help_all(drain::steps(cluster, *only, "or")),
        _ => found,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::StorageStatus;

    use super::super::tests::{healthy, names, status, text};

    #[test]
    fn a_full_disk_names_the_deleted_values_that_it_has_not_freed() {
        let mut facts = healthy();
        status(&mut facts, 2).read_only = true;
        assert!(!text(&facts, "disk-full").0.contains("deleted values"));
        assert!(!text(&facts, "disk-full").0.contains("blocked"), "the other voters have space");
        status(&mut facts, 2).storage = Some(StorageStatus { blob_garbage_bytes: 3 << 30, ..Default::default() });
        assert!(text(&facts, "disk-full").0.contains("deleted values still take 3.0 GiB"));
    }

    #[test]
    fn a_full_disk_suggests_disk_and_compact_if_the_node_has_them() {
        let mut facts = healthy();
        status(&mut facts, 2).read_only = true;
        status(&mut facts, 2).known_feature_level = super::DISK_USAGE;
        assert_eq!(text(&facts, "disk-full").1[1..3], ["kvctl disk --node 2", "kvctl compact --node 2"]);
        status(&mut facts, 2).known_feature_level -= 1;
        assert!(!text(&facts, "disk-full").1.concat().contains("compact"));
    }

    #[test]
    fn nodes_that_share_a_disk_are_one_finding_that_names_them() {
        let mut facts = healthy();
        for node in 1..=3 {
            status(&mut facts, node).disk_free_bytes = (9 << 30) - node as u64;
        }
        assert_eq!(names(&facts), ["note disk-low nodes 1, 2 and 3"]);
        let what = "the disk of node 1 (127.0.0.1:7001), node 2 (127.0.0.1:7002) and node 3 (127.0.0.1:7003) is mostly \
                    used: 9.0 GiB of 100.0 GiB free; writes need 256.0 MiB";
        assert_eq!(text(&facts, "disk-low"), (what.to_owned(), vec!["df -h /data/1 /data/2 /data/3".to_owned()]));
        status(&mut facts, 2).disk_free_bytes = 5 << 30;
        assert_eq!(names(&facts), ["note disk-low nodes 1 and 3", "note disk-low node 2"], "it has another disk");
        facts.nodes[2].node.as_mut().unwrap().address = "10.0.0.3:7001".into();
        assert_eq!(names(&facts).len(), 3, "each is on another one");
    }
}
