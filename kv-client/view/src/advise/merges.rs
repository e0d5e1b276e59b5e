//! Advice to merge the shards of a Redis database that is in use.
//!
//! Not here: which databases would fit into one shard (kv-node's planner, `resize`).

use kv_proto::pb::admin::v1::{GetQueryStatsResponse, KeyspaceTraffic, MergeSuggestion};
use kv_proto::redis_rows::database;

use super::AdviceView;
use crate::human::{count, grouped, size_on_disk};

/// With fewer requests in the window, the speed of a database hardly matters.
const REQUESTS_MIN: u64 = 10_000;

/// Returns the traffic of the Redis databases that are in use and have several shards.
pub(super) fn candidates(stats: &GetQueryStatsResponse) -> impl Iterator<Item = &KeyspaceTraffic> {
    let is_candidate = |traffic: &&KeyspaceTraffic| {
        database(&traffic.keyspace).is_some() && traffic.shards > 1 && traffic.requests >= REQUESTS_MIN
    };
    stats.keyspaces.iter().filter(is_candidate)
}

/// Returns the advice for a suggested merge, if its database is in use.
pub(super) fn advice(stats: &GetQueryStatsResponse, merge: &MergeSuggestion) -> Option<AdviceView> {
    let traffic = candidates(stats).find(|traffic| traffic.keyspace == merge.keyspace)?;
    let groups = stats.groups.iter().filter(|group| group.keyspace == merge.keyspace);
    let latest = groups.min_by_key(|group| (group.idle_seconds, group.clients.is_empty()));
    let what = format!(
        "about {} requests went to {} shards, which are all on the same nodes and hold {}; pipelines and multi-key \
         commands are fastest on one shard",
        grouped(traffic.requests),
        merge.shards,
        size_on_disk(merge.bytes)
    );
    let times = count(merge.shards.saturating_sub(1) as usize, "time");
    let command = format!("kvctl shard merge {}", merge.first_shard_id);
    let remedies = vec![
        format!("run `{command}` {times}: each run merges the next shard into it"),
        "but keep the shards if the clients send single commands, and one node's CPUs could not serve them all"
            .to_owned(),
    ];
    Some(AdviceView {
        rule: "redis-shards".to_owned(),
        keyspace: merge.keyspace.clone(),
        what,
        remedies,
        requests: traffic.requests,
        idle_seconds: latest.map_or(0, |group| group.idle_seconds),
        clients: latest.map(|group| group.clients.clone()).unwrap_or_default(),
        key_hidden: false,
        key: None,
        key_base64: None,
        pattern: None,
        pattern_base64: None,
        keys_examined: None,
        keys_returned: None,
        largest_bytes: None,
        share: None,
    })
}
