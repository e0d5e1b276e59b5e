//! The evidence and the remedies of a finding, in words.
//!
//! Not here: when a rule applies (`rules`).

use kv_proto::pb::admin::v1::{QueryGroup, QueryKind};
use kv_proto::redis_rows::database;

use super::rules::{Finding, Rule};
use crate::human::{count, grouped, percent, size};
use crate::text::{shorten, show};

const KEY_CHARACTERS_MAX: usize = 64;

fn is_redis(group: &QueryGroup) -> bool {
    database(&group.keyspace).is_some()
}

/// Names the group's key, which is called `noun`, and its pattern.
fn subject(group: &QueryGroup, noun: &str) -> String {
    if group.hidden {
        return format!("a {noun} that you may not read");
    }
    let parts = [(noun, &group.key), ("pattern", &group.pattern)].into_iter().filter(|(_, name)| !name.is_empty());
    let parts: Vec<_> =
        parts.map(|(noun, name)| format!("{noun} {}", shorten(&show(name), KEY_CHARACTERS_MAX))).collect();
    if parts.is_empty() { format!("an empty {noun}") } else { parts.join(" and ") }
}

pub(super) fn evidence(finding: &Finding<'_>) -> String {
    let group = finding.group;
    let requests = grouped(group.requests);
    match finding.rule {
        Rule::WastefulScan => format!(
            "scans examined {} entries in {} and returned {}; the costliest had {}",
            grouped(group.cost),
            count(usize::try_from(group.requests).unwrap_or(usize::MAX), "request"),
            grouped(group.returned),
            subject(group, if is_redis(group) { "key" } else { "prefix" })
        ),
        Rule::LargeValue => format!(
            "{requests} requests read or wrote very large values, which delay other requests; the largest had {}, at {}",
            size(group.cost_max),
            subject(group, "key")
        ),
        Rule::Conflicts => {
            format!(
                "{requests} writes failed a comparison, or waited too long for a lock, on {}",
                subject(group, "key")
            )
        }
        Rule::CrossShardBatch if group.kind() == QueryKind::BulkBatch => format!(
            "{requests} batches of up to {} keys used two-phase commit although they had no conditions; the largest had {}",
            grouped(group.cost_max),
            subject(group, "prefix")
        ),
        Rule::CrossShardBatch => format!(
            "{requests} batches used two-phase commit although all keys of each share an id, such as {}",
            subject(group, "prefix")
        ),
        Rule::HotKey => format!(
            "{} got about {requests} requests ({} per second, {} writes): {} of the keyspace's requests, all on one \
             shard's leader",
            subject(group, "key"),
            grouped(finding.rate()),
            percent(group.writes as f64 / group.requests as f64),
            percent(finding.share())
        ),
    }
}

pub(super) fn remedies(finding: &Finding<'_>) -> &'static [&'static str] {
    let group = finding.group;
    match (finding.rule, is_redis(group)) {
        (Rule::WastefulScan, true) => &[
            "keep the wanted names in a set of their own (SADD), and read that set instead of matching a pattern",
            "or, for KEYS and SCAN, begin the keys and the pattern with a hash tag, as in {user:7}:*, to read one slot",
        ],
        (Rule::WastefulScan, false) if finding.traffic.hashed => &[
            "begin the keys with a hash tag and scan that prefix, as in {user:7}:, which reads one hash slot instead of all",
            "or store the keys in a range keyspace (kvctl keyspace create NAME --range), and scan a prefix there",
        ],
        (Rule::WastefulScan, false) => {
            &["a pattern only filters: put the part that you search for at the start of the key, or of a second index \
             key, and scan that prefix"]
        }
        (Rule::LargeValue, true) => &[
            "store the parts of a large string as fields of a hash, and access only those that you need",
            "read a large collection in pages, with HSCAN, SSCAN, or short ranges of LRANGE and ZRANGE",
        ],
        (Rule::LargeValue, false) => &[
            "compress the value, or divide it into keys of at most 64 KiB and access only those that you need",
            "or keep the value in an object store, and only its name here",
        ],
        (Rule::Conflicts, true) => &[
            "replace WATCH with one command such as INCRBY, or with a script (EVAL): the shard's leader runs these in turn",
        ],
        (Rule::Conflicts, false) => &[
            "for a counter, use increment (kvctl incr), which does not conflict",
            "for balances or stock, replace the transaction with a batch of bounded adds under one hash tag: \
             see the ledger in docs/develop/cookbook.md",
            "otherwise give each writer a key of its own, or let the writers take turns with a lock (kvctl lock)",
        ],
        (Rule::CrossShardBatch, _) if group.kind() == QueryKind::RelatedBatch => &[
            "make the shared part a hash tag, as in {user:7}:name and {user:7}:mail, which keeps the keys on one shard",
        ],
        (Rule::CrossShardBatch, true) => {
            &["give the keys of each MSET or MULTI one hash tag, as in {import:7}:a, which keeps them on one shard"]
        }
        (Rule::CrossShardBatch, false) => {
            &["unless the writes must be atomic, send them as concurrent puts, or as one batch per shard: \
             batch.spread() in Rust, or kvctl batch without --atomic"]
        }
        (Rule::HotKey, _) if group.writes > group.requests / 2 => &[
            "divide the key into many, such as total:0 to total:15; write one at random, and read them all",
            "but keep a balance with a minimum or maximum in one key, because a bound cannot span several",
        ],
        (Rule::HotKey, true) => &["cache the value in the client; CLIENT TRACKING reports when it changes"],
        (Rule::HotKey, false) => &[
            "read with bounded staleness (--consistency stale:1s), which every replica serves",
            "or cache the value in the client, and watch the key for changes",
        ],
    }
}
