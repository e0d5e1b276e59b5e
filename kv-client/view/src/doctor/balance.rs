//! Doctor rules for the balancer's report: the replica moves that remain, and the imbalances that it cannot correct.
//!
//! Not here: paused balancing (`leaders`), shards that would lose their quorum with one zone (`shards`).

use kv_proto::pb::admin::v1::{Imbalance, ImbalanceKind};

use super::{ClusterState, Finding, Severity, finding};
use crate::loads::remaining_work;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let Some(balance) = cluster.facts.balance.as_ref().filter(|balance| !balance.paused) else { return Vec::new() };
    // Leader transfers alone take seconds.
    let moving = balance.progress.as_ref().filter(|progress| progress.replica_moves > 0).map(|progress| {
        let what = format!("the cluster is rebalancing. Remaining: {}", remaining_work(progress));
        finding(Severity::Note, "rebalancing", "cluster", what).help("see the next steps", "kvctl balance plan")
    });
    let lasting = balance.imbalances.iter().filter(|imbalance| imbalance.kind() != ImbalanceKind::Zones);
    moving.into_iter().chain(lasting.map(uncorrectable)).collect()
}

fn uncorrectable(imbalance: &Imbalance) -> Finding {
    let subject = match (imbalance.node_id, imbalance.shard_id) {
        (0, 0) => "cluster".to_owned(),
        (0, shard) => format!("shard {shard}"),
        (node, _) => format!("node {node}"),
    };
    let what = format!("{}, which balancing cannot correct: {}", imbalance.description, imbalance.reason);
    let found = finding(Severity::Note, "imbalance", subject, what).help("compare the nodes", "kvctl balance plan");
    if imbalance.kind() == ImbalanceKind::Cpu {
        found.help("see the hot shards and keys", "kvctl shard top")
    } else {
        found
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{BalanceProgress, GetBalanceResponse};

    use super::super::tests::{healthy, names, text};
    use super::*;

    #[test]
    fn remaining_moves_and_lasting_imbalances_are_notes() {
        let mut facts = healthy();
        let progress = BalanceProgress { leader_moves: 1, ..BalanceProgress::default() };
        facts.balance = Some(GetBalanceResponse { progress: Some(progress), ..Default::default() });
        assert_eq!(names(&facts), [""; 0]);

        let progress = BalanceProgress { replica_moves: 9, running_moves: 2, remaining_seconds: Some(40), ..progress };
        let imbalance = Imbalance {
            kind: ImbalanceKind::Cpu.into(),
            node_id: 3,
            description: "node 3 is busy".into(),
            reason: "shard 2 has a hot key".into(),
            ..Imbalance::default()
        };
        let imbalances = vec![imbalance];
        facts.balance = Some(GetBalanceResponse { progress: Some(progress), imbalances, ..Default::default() });
        let mut found = names(&facts);
        found.sort();
        assert_eq!(found, ["note imbalance node 3", "note rebalancing cluster"]);
        let (remaining, _) = text(&facts, "rebalancing");
        assert!(
            remaining.contains("9 replica moves (2 running") && remaining.contains("transfer, about 40"),
            "{remaining}"
        );
        assert!(text(&facts, "imbalance").0.ends_with("cannot correct: shard 2 has a hot key"));
    }
}
