//! Doctor rules for nodes that run but cannot do their work: a hung disk, connections that work in one direction only, and
//! a node that does not report its status.
//!
//! Invariants: no rule suggests removing such a node, or draining one that could not complete the drain.
//!
//! Not here: deciding that a node is sick (`assessment`); slow disks (`storage`); nodes that are down (`unreachable`).

use std::time::Duration;

use kv_proto::pb::admin::v1::{UnfitCause, Unfitness};

use super::{ClusterState, Finding, Severity, finding, unreachable};
use crate::assessment::{NodeHealth, Sickness, witnesses};
use crate::human;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let finding_of = |(&id, health): (&u64, &NodeHealth)| {
        let found = match *health {
            NodeHealth::Sick(Sickness::Unfit(unfitness)) => unfit(cluster, id, unfitness)?,
            NodeHealth::Sick(Sickness::Unresponsive) => unresponsive(cluster, id),
            NodeHealth::Recovering(probation_ms) => recovering(cluster, id, probation_ms),
            NodeHealth::Up | NodeHealth::Down | NodeHealth::Unknown => return None,
        };
        Some(found.of_nodes(&[id]))
    };
    cluster.assessment.nodes.iter().filter_map(finding_of).collect()
}

fn time(ms: u64) -> String {
    human::duration(Duration::from_millis(ms))
}

fn unfit(cluster: &ClusterState<'_>, id: u64, unfitness: Unfitness) -> Option<Finding> {
    let cause = unfitness.cause();
    let describe = |detail: String| {
        let effect = unreachable::effect(cluster, id);
        format!("{} is sick: {}{detail}{effect}", cluster.name(id), cause.description())
    };
    let found = match cause {
        UnfitCause::HungDisk => {
            let what = describe(format!(" (a sync has run for {})", time(unfitness.sync_ms)));
            finding(Severity::Critical, "disk-hung", "", what)
                .help("on its machine, look for a failed, detached or throttled volume", "dmesg --level err,warn")
        }
        UnfitCause::NoInboundLinks | UnfitCause::NoOutboundLinks => {
            let what = describe(format!(" (for {})", time(unfitness.duration_ms)));
            let check = if cause == UnfitCause::NoInboundLinks {
                "check the firewall rules for its port and its advertised address, then"
            } else {
                "check its outgoing firewall rules, routes and DNS, then"
            };
            finding(Severity::Critical, "node-cut-off", "", what).help(check, format!("kvctl node status {id}"))
        }
        UnfitCause::Unspecified => finding(Severity::Warning, "may-not-lead", "", describe(String::new()))
            .help("see the node's status", format!("kvctl node status {id}")),
        // A slow disk is reported whether or not it makes its node unfit.
        UnfitCause::SlowDisk => return None,
    };
    let when = "if it does not recover, stop it: doctor then shows how to replace it";
    Some(found.help_if(cause.is_out_of_service() && cluster.is_dispensable(id), when, cluster.kill(id)))
}

fn unresponsive(cluster: &ClusterState<'_>, id: u64) -> Finding {
    let others: Vec<u64> = witnesses(id, &cluster.facts.nodes).map(|(node, _)| node).take(3).collect();
    let what = format!(
        "{} is sick: {}{}. It is running, because it is still connected to {}",
        cluster.name(id),
        Sickness::Unresponsive.description(),
        unreachable::reason(cluster, id),
        human::nodes(&others)
    );
    finding(Severity::Warning, "node-unresponsive", "", what)
        .help("it may be starting or overloaded, or one connection to it is blocked; check again", "kvctl doctor")
        .help("on its machine, look for a hung disk or a lack of CPU or memory", "vmstat 1 5")
}

fn recovering(cluster: &ClusterState<'_>, id: u64, probation_ms: u64) -> Finding {
    let name = cluster.name(id);
    let what = format!("{name} was sick, and receives no leaders or replicas for {} more", time(probation_ms));
    finding(Severity::Note, "node-recovering", "", what).help("see its state", format!("kvctl node status {id}"))
}
