use bytes::Bytes;
use futures::FutureExt as _;
use kv_proto::pb::admin::v1::QueryKind::{BulkBatch, Conflict, Key, LargeValue, RelatedBatch, Scan, Unspecified};
use kv_proto::pb::admin::v1::{KeyspaceTraffic, MergeSuggestion, NodeLoad};

use super::*;

fn group(kind: QueryKind, requests: u64) -> QueryGroup {
    QueryGroup { kind: kind.into(), keyspace: "shop".into(), requests, active_seconds: 10, ..Default::default() }
}

fn stats(groups: Vec<QueryGroup>) -> GetQueryStatsResponse {
    let traffic =
        |name: &str, shards, hashed| KeyspaceTraffic { keyspace: name.into(), requests: 100_000, shards, hashed };
    let keyspaces = vec![traffic("shop", 8, true), traffic("sorted", 50, false)];
    GetQueryStatsResponse { window_seconds: 600, groups, keyspaces, node_ids: vec![1], ..Default::default() }
}

#[test]
fn each_rule_applies_from_its_threshold_on() {
    let scan = |pages, cost, returned| QueryGroup { cost, returned, ..group(Scan, pages) };
    let written = |writes| QueryGroup { writes, ..group(Key, writes) };
    let sorted = |group| QueryGroup { keyspace: "sorted".into(), ..group };
    let table = [
        (vec![scan(1, 10_000, 100)], "wasteful-scan"),
        (vec![scan(1, 10_000, 101)], ""),
        (vec![scan(1, 9_999, 0)], ""),
        (vec![scan(1000, 10_000, 0)], "wasteful-scan"),
        (vec![scan(50_000, 50_000, 0)], ""),
        (vec![group(LargeValue, 10)], "large-value"),
        (vec![group(LargeValue, 9)], ""),
        (vec![group(Conflict, 50), written(500)], "conflicts"),
        (vec![group(Conflict, 50), written(510)], ""),
        (vec![group(Conflict, 49)], ""),
        (vec![group(Conflict, 40_000), written(50_000)], "conflicts"),
        (vec![group(Conflict, 50), written(50_000)], "hot-key"),
        (vec![group(Conflict, 50), QueryGroup { id: 7, ..written(50_000) }], "conflicts hot-key"),
        (vec![group(BulkBatch, 99), group(RelatedBatch, 99)], ""),
        (vec![group(RelatedBatch, 100)], "cross-shard-batch"),
        (vec![sorted(group(RelatedBatch, 100))], ""),
        (vec![sorted(group(BulkBatch, 100))], "cross-shard-batch"),
        (vec![group(Key, 20_000)], "hot-key"),
        (vec![group(Key, 19_999)], ""),
        (vec![sorted(group(Key, 8000))], "hot-key"),
        (vec![sorted(group(Key, 7999))], ""),
        (vec![QueryGroup { active_seconds: 210, ..group(Key, 100_000) }], ""),
        (vec![group(Unspecified, u64::MAX)], ""),
    ];
    for (groups, expected) in table {
        let stats = stats(groups);
        let rules: Vec<_> = AdviceReport::of(&stats).advice.into_iter().map(|advice| advice.rule).collect();
        assert_eq!(rules.join(" "), expected, "{:?}", stats.groups);
    }
}

#[test]
fn a_suggested_merge_is_advised_for_a_redis_database_in_use() {
    let report = |requests, balance: Option<GetBalanceResponse>| {
        let keyspaces = vec![KeyspaceTraffic { keyspace: "redis0".into(), requests, shards: 3, hashed: true }];
        let stats = GetQueryStatsResponse { keyspaces, ..stats(vec![]) };
        AdviceReport::with_merges(&stats, async { balance }).now_or_never().unwrap()
    };
    let balance = |keyspace: &str| {
        let merge = MergeSuggestion { keyspace: keyspace.into(), first_shard_id: 5, shards: 3, bytes: 1 << 30 };
        let nodes = vec![NodeLoad::default()];
        Some(GetBalanceResponse { nodes, merge_suggestions: vec![merge], ..Default::default() })
    };
    let advice = report(10_000, balance("redis0")).advice.remove(0);
    assert_eq!(advice.rule, "redis-shards");
    assert!(advice.what.starts_with("about 10,000 requests went to 3 shards"), "{}", advice.what);
    assert!(advice.remedies[0].starts_with("run `kvctl shard merge 5` 2 times"), "{:?}", advice.remedies);
    for silent in [report(9999, balance("redis0")), report(10_000, balance("redis1")), report(9999, None)] {
        assert!(silent.advice.is_empty() && silent.gaps.is_empty(), "{silent:?}");
    }
    for unknown in [None, Some(GetBalanceResponse::default())] {
        assert_eq!(report(10_000, unknown).gaps, ["the shards of Redis databases (no report from the controller)"]);
    }
}

#[test]
fn hostile_binary_and_hidden_keys_are_named_safely() {
    let table: [(&'static [u8], bool, &str); 3] = [
        (b"a\x1b[2J\n", false, r#"key "a\u{1b}[2J\n""#),
        (b"\xff\x00", false, "key hex:ff00"),
        (b"", true, "a key that you may not read"),
    ];
    for (key, hidden, expected) in table {
        let conflicts = QueryGroup { key: Bytes::from_static(key), hidden, ..group(Conflict, 50) };
        let advice = AdviceReport::of(&stats(vec![conflicts])).advice.remove(0);
        assert!(advice.what.ends_with(expected), "{}", advice.what);
    }
}

#[test]
fn a_report_without_advice_lists_the_checks_that_ran_and_those_that_did_not() {
    let stats = GetQueryStatsResponse { unreached_node_ids: vec![2], older_node_ids: vec![3], ..stats(vec![]) };
    let report = AdviceReport::of(&stats);
    assert_eq!(report.examined, "the last 10m on 1 node: about 200,000 requests in 2 keyspaces");
    assert_eq!(
        report.gaps,
        ["requests to node 2 (no response)", "requests to node 3 (older build without query statistics)"]
    );
}

#[test]
fn the_sampled_total_does_not_contradict_the_evidence() {
    let examined = |groups, keyspaces| AdviceReport::of(&GetQueryStatsResponse { keyspaces, ..stats(groups) }).examined;
    let sampled = |requests| vec![KeyspaceTraffic { requests, ..Default::default() }];
    assert_eq!(examined(vec![group(Scan, 1)], vec![]), "the last 10m on 1 node: at least 1 request");
    assert_eq!(examined(vec![group(Conflict, 400)], sampled(320)), "the last 10m on 1 node: at least 400 requests");
    for keyspaces in [vec![], sampled(64)] {
        assert!(examined(vec![], keyspaces).ends_with("too few requests to count, as only 1 in 64 is sampled"));
    }
}
