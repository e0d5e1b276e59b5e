//! Formats a recovery plan, its risks and the next steps for the operator. Pure.
//!
//! Not here: deciding the plan (`plan`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::datetime::format_unix_millis;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::words::{list, nodes};

use super::plan::{Plan, Verdict};

/// Formats the plan. The text is the same on every survivor.
pub(super) fn plan(plan: &Plan<'_>) -> String {
    let survivors: Vec<&u64> = plan.survivors.keys().collect();
    let width = plan.shards.keys().map(|shard| keyspace(plan, *shard).len()).fold("KEYSPACE".len(), usize::max);
    let mut lines = vec![
        format!("Surviving: {}. Lost: {}.\n", nodes(&survivors), nodes(&plan.lost_nodes)),
        format!("SHARD  {:width$}  PLAN", "KEYSPACE"),
    ];
    for (shard, verdict) in &plan.shards {
        let action = match verdict {
            Verdict::HasQuorum => "unchanged: it has a quorum".to_owned(),
            Verdict::Lost => "LOST: no survivor has a replica".to_owned(),
            Verdict::Recover { node, replica } => match replica.last_write_ms {
                0 => format!("recover on node {node}, which has received no write"),
                ms => format!("recover on node {node}, with the writes up to {}", format_unix_millis(ms)),
            },
        };
        lines.push(format!("{shard:>5}  {:width$}  {action}", keyspace(plan, *shard)));
    }
    let risks = [recovery_risks(plan), losses(plan)].concat();
    if !risks.is_empty() {
        lines.push("\nWhat may be lost:".to_owned());
        lines.extend(risks.iter().map(|risk| format!("- {risk}")));
    }
    lines.join("\n")
}

fn recovery_risks(plan: &Plan<'_>) -> Vec<String> {
    if plan.recoveries().next().is_none() {
        return Vec::new();
    }
    let mut risks = vec![
        "Acknowledged writes after these times, also parts of cross-shard transactions.".to_owned(),
        format!(
            "The data of {}: a lost node can rejoin only as a new node, without its data.",
            nodes(&plan.lost_nodes)
        ),
        "The positions of watches and consumers in the recovered keyspaces.".to_owned(),
    ];
    if plan.survivors.len() > 1 {
        let stale = "The newer writes of a survivor that has run since its report. Each survivor can check only its \
                     own report, so use --dry-run on all of them first.";
        risks.push(stale.to_owned());
    }
    let mut transactions = BTreeMap::<String, Vec<u64>>::new();
    for (shard, _, replica) in plan.recoveries() {
        transactions.extend(replica.transactions.clone());
        if replica.is_quarantined {
            risks.push(format!("The replica of shard {shard} failed a consistency check: restore its keyspace."));
        }
        if plan.is_behind_catalog(shard, replica) {
            risks.push(if shard == SYSTEM_SHARD.0 {
                "The newest catalog changes, which shard 1 lacks: export new keyspaces first.".to_owned()
            } else {
                format!("Shard {shard} has missed a split or merge: restore its keyspace.")
            });
        }
    }
    risks.extend(transactions.iter().map(|(id, shards)| {
        format!("Transaction {id} is unresolved in shards {}: check its writes afterwards.", list(shards))
    }));
    risks
}

/// Describes the shards without a surviving replica, by keyspace.
fn losses(plan: &Plan<'_>) -> Vec<String> {
    let lost = plan.shards_with(Verdict::Lost);
    if lost.contains(&SYSTEM_SHARD.0) {
        let advice = "The catalog is lost, so this cluster can never be changed again: move the data to a new one.";
        return vec![advice.to_owned()];
    }
    let keyspaces: BTreeSet<&str> = lost.iter().map(|shard| keyspace(plan, *shard)).collect();
    let advise = |name: &str| {
        format!("Keyspace {name} has lost shards: delete it before you remove the lost nodes, and restore a backup.")
    };
    keyspaces.into_iter().map(advise).collect()
}

/// Formats the result on this node, and the steps that remain.
pub(super) fn next_steps(plan: &Plan<'_>, own: u64, recovered: usize) -> String {
    let others: Vec<&u64> = plan.survivors.keys().filter(|node| **node != own).collect();
    let noun = if recovered == 1 { "shard" } else { "shards" };
    let mut lines = vec![format!("Recovered {recovered} {noun} on node {own}. Next:")];
    lines.push(if others.is_empty() {
        "- Start this node.".to_owned()
    } else {
        format!("- Once this command has also run on {}, start all survivors.", nodes(&others))
    });
    lines.extend(losses(plan).iter().map(|loss| format!("- {loss}")));
    if plan.shards.get(&SYSTEM_SHARD.0) != Some(&Verdict::Lost) {
        lines.push("- Remove the lost nodes:".to_owned());
        let members = plan.lost_nodes.iter().filter(|node| plan.catalog.members.contains(*node));
        lines.extend(members.map(|node| format!("    kvctl node remove {node} --force not-drained --no-wait")));
        lines.push("- Add new nodes, on which the shards regain their replicas.".to_owned());
    }
    lines.join("\n")
}

fn keyspace<'a>(plan: &Plan<'a>, shard: u64) -> &'a str {
    plan.catalog.shards.get(&shard).map_or("-", |listed| listed.keyspace.as_str())
}
