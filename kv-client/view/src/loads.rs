//! JSON documents for the load on shards and nodes, hot keys, and the balancer's plan.

use kv_proto::pb::admin::v1::{BalanceStep, GetBalanceResponse, KeyLoad, NodeLoad, ShardLoad};

use crate::document::document;
use crate::text::{binary, utf8};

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
