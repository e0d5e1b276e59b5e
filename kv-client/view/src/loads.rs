//! JSON documents for the load on shards and nodes, hot keys, and the balancer's plan, and the plan's progress in words.

use std::time::Duration;

use kv_proto::pb::admin::v1::{
    BalanceProgress, BalanceStep, GetBalanceResponse, Imbalance, ImbalanceKind, KeyLoad, NodeLoad, ShardLoad,
};

use crate::document::document;
use crate::human;
use crate::text::{binary, utf8};

/// Describes the balancer's remaining work, as in "12 replica moves (3 running, 1.0 GiB to copy), about 2m 0s".
#[must_use]
pub fn remaining_work(progress: &BalanceProgress) -> String {
    let mut parts = Vec::new();
    if progress.replica_moves > 0 {
        let moves = human::count(progress.replica_moves as usize, "replica move");
        parts.push(format!("{moves} ({} running, {} to copy)", progress.running_moves, human::size(progress.bytes)));
    }
    if progress.leader_moves > 0 || parts.is_empty() {
        parts.push(human::count(progress.leader_moves as usize, "leader transfer"));
    }
    let time = match progress.remaining_seconds {
        Some(seconds) => format!(", about {}", human::duration(Duration::from_secs(seconds.max(1)))),
        None if progress.replica_moves > 0 => ", with an estimate of the time after the first move".to_owned(),
        None => String::new(),
    };
    parts.join(" and ") + &time
}

fn kind_name(kind: ImbalanceKind) -> &'static str {
    match kind {
        ImbalanceKind::Cpu => "cpu",
        ImbalanceKind::Disk => "disk",
        ImbalanceKind::Replicas => "replicas",
        ImbalanceKind::Leaders => "leaders",
        ImbalanceKind::Zones => "zones",
        ImbalanceKind::Unspecified => "unknown",
    }
}

document! {
    /// The load of a shard on its leader during the last minute.
    ShardLoadView(shard: &ShardLoad) where load = shard.load.unwrap_or_default(); {
        shard: u64 = shard.shard_id,
        keyspace: String = shard.keyspace.clone(),
        leader_node: u64 = shard.leader_node_id,
        data_bytes: u64 = shard.data_bytes,
        advice: String = shard.advice.clone(),
        reads_per_second: f64 = load.reads,
        writes_per_second: f64 = load.writes,
        bytes_per_second: f64 = load.bytes,
        cores: f64 = load.cores,
        cores_over_ten_minutes: f64 = load.cores_long,
        keys: Vec<HotKeyView> = shard.keys.iter().map(HotKeyView::of).collect(),
    }

    /// A key with its share of a shard's reads and writes, from 0 to 1.
    HotKeyView(load: &KeyLoad) {
        share: f64 = load.share,
    }.optional {
        key: String = utf8(&load.key),
        key_base64: String = binary(&load.key),
    }

    /// The load of each node, and the balancer's next steps.
    BalanceView(found: &GetBalanceResponse) {
        paused: bool = found.paused,
        waiting: String = found.waiting.clone(),
        nodes: Vec<NodeLoadView> = found.nodes.iter().map(NodeLoadView::of).collect(),
        steps: Vec<StepView> = found.steps.iter().map(StepView::of).collect(),
        imbalances: Vec<ImbalanceView> = found.imbalances.iter().map(ImbalanceView::of).collect(),
    }.optional {
        progress: BalanceProgressView = found.progress.as_ref().map(BalanceProgressView::of),
    }

    /// The balancer's remaining work, including the moves that are running.
    BalanceProgressView(progress: &BalanceProgress) {
        replica_moves: u32 = progress.replica_moves,
        running_moves: u32 = progress.running_moves,
        leader_moves: u32 = progress.leader_moves,
        bytes: u64 = progress.bytes,
    }.optional {
        /// An estimate from the duration of recent moves.
        remaining_seconds: u64 = progress.remaining_seconds,
    }

    /// An imbalance that the balancer cannot correct.
    ImbalanceView(imbalance: &Imbalance) {
        /// cpu, disk, replicas, leaders or zones.
        kind: &'static str = kind_name(imbalance.kind()),
        description: String = imbalance.description.clone(),
        reason: String = imbalance.reason.clone(),
    }.optional {
        node: u64 = Some(imbalance.node_id).filter(|node| *node != 0),
        shard: u64 = Some(imbalance.shard_id).filter(|shard| *shard != 0),
    }

    /// The resource usage of a node.
    NodeLoadView(load: &NodeLoad) {
        node: u64 = load.node_id,
        r#use: f64 = load.r#use,
        cores_used: f64 = load.cores_used,
        cores: u32 = load.cores,
        disk_used_bytes: u64 = load.disk_used_bytes,
        disk_total_bytes: u64 = load.disk_total_bytes,
        replicas: u32 = load.replicas,
        leaders: u32 = load.leaders,
    }

    /// A step that the balancer plans, and its reason.
    StepView(step: &BalanceStep) {
        what: String = step.what.clone(),
        why: String = step.why.clone(),
    }
}
