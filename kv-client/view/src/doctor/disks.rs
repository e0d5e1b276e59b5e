//! The rule about disks without room. Nodes that share a disk are one finding.
//!
//! Not here: other rules about nodes that answer (nodes).

use kv_proto::pb::admin::v1::NodeStatus;

use super::{Finding, Picture, Severity, finding};
use crate::human;

/// Times what a node needs free to take writes: with less than this it is about to refuse them.
const NEAR: u64 = 2;

/// A disk with less than a tenth free is worth a hint; the node itself goes by what it needs.
const USED_FRACTION: u64 = 10;

/// Nodes on one disk are asked at almost the same time: what they see free differs by less than this part of the disk.
const SAME_FRACTION: u64 = 100;

/// Time to order a disk or a machine.
const DAYS_AHEAD: u32 = 14;

/// How short of room a node is.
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
        } else if total > 0 && free < status.disk_free_min_bytes.saturating_mul(NEAR) {
            Some(Self::Near)
        } else {
            (total > 0 && free < total / USED_FRACTION).then_some(Self::MostlyUsed)
        }
    }
}

/// Nodes with the same shortage of one disk.
struct Short<'a> {
    shortage: Shortage,
    host: &'a str,
    status: &'a NodeStatus,
    ids: Vec<u64>,
    folders: Vec<&'a str>,
}

pub(super) fn findings(picture: &Picture<'_>) -> Vec<Finding> {
    let mut all: Vec<Short<'_>> = Vec::new();
    for (&id, &(node, status)) in &picture.nodes {
        let Some(status) = status else { continue };
        let Some(shortage) = Shortage::of(status) else { continue };
        let host = node.address.rsplit_once(':').map_or("", |(host, _)| host);
        let is_same = |short: &&mut Short<'_>| {
            (short.shortage, short.host) == (shortage, host) && is_one_disk(short.status, status)
        };
        match all.iter_mut().find(is_same) {
            Some(short) => {
                short.ids.push(id);
                short.folders.push(&status.data_dir);
            }
            None => all.push(Short { shortage, host, status, ids: vec![id], folders: vec![&status.data_dir] }),
        }
    }
    all.iter().map(|short| finding_of(picture, short)).collect()
}

/// Disks that have room today, and will not for long.
pub(super) fn filling(picture: &Picture<'_>) -> Vec<Finding> {
    let found = picture.nodes.iter().filter_map(|(&id, &(_, status))| {
        let status = status.filter(|status| !status.read_only)?;
        let forecast =
            status.disk_forecast.filter(|forecast| forecast.days_min.is_some_and(|days| days <= DAYS_AHEAD))?;
        let daily = human::size(forecast.bytes_per_day.unsigned_abs());
        let when = crate::nodes::forecast(status);
        let what = format!("the disk of {} fills by {daily} a day, and is {when}", picture.name(id));
        let found = finding(Severity::Warning, "disk-filling", "", what).of_nodes(&[id]);
        Some(found.help("see what is large", "kvctl shard list").help("add a node", picture.add_node()))
    });
    found.collect()
}

fn is_one_disk(one: &NodeStatus, other: &NodeStatus) -> bool {
    let total = one.disk_total_bytes;
    total == other.disk_total_bytes && one.disk_free_bytes.abs_diff(other.disk_free_bytes) <= total / SAME_FRACTION
}

fn finding_of(picture: &Picture<'_>, Short { shortage, status, ids, folders, .. }: &Short<'_>) -> Finding {
    let is_alone = ids.len() == 1;
    let folder = if status.data_dir.is_empty() { "its data folder" } else { &status.data_dir };
    let place = if is_alone { format!(" in {folder}") } else { String::new() };
    // 0 of a node that sets no limit, or does not tell: then nothing says that it is about to act.
    let needed = match status.disk_free_min_bytes {
        0 => String::new(),
        needed => format!("; writes need {}", human::size(needed)),
    };
    let free = human::size(status.disk_free_bytes);
    let total = human::size(status.disk_total_bytes);
    let space = format!("{free} of {total} free{place}{needed}");
    let names = picture.names(ids);
    // Disks of one size that are as full may still be several.
    let look = format!("df -h {}", if folders.contains(&"") { ".".to_owned() } else { folders.join(" ") });
    let found = match shortage {
        Shortage::Refuses => {
            let refuse = if is_alone { "refuses writes, because its" } else { "refuse writes, because their" };
            finding(Severity::Critical, "disk-full", "", format!("{names} {refuse} disk is full: {space}"))
                .help("free space on its machine; writes go on by themselves", look)
        }
        Shortage::Near => {
            let what = format!("{names} will soon refuse writes for lack of disk space: {space}");
            finding(Severity::Warning, "disk-low", "", what).help("free space on its machine", look)
        }
        Shortage::MostlyUsed => {
            let what = format!("the disk of {names} is mostly used: {space}");
            return finding(Severity::Note, "disk-low", "", what).of_nodes(ids).help("see what uses it", look);
        }
    };
    let found = found.of_nodes(ids);
    match ids.as_slice() {
        [only] => found.help("or move its replicas to other nodes", format!("kvctl node drain {only}")),
        _ => found,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, names, status, text};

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
