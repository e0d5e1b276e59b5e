//! Counters are atomic, and a retried increment or add is applied exactly once, even after a failover, split or merge.
//!
//! Both hold in plain and in encrypted keyspaces. An increment keeps the key's expiry, and refuses overflows and values
//! that are not integers.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::{Keyspace, Outcome, ServiceError, TimeToLive};
use kv_proto::limits::BATCH_ADDS_MAX;
use kv_proto::pb::v1::{BatchWriteRequest, IncrementRequest};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};

use super::adds::add;
use super::in_session;
use crate::combinations::site::{HOUR, Site, await_deleted, events, keys, report};

/// The names and kvctl options of a plain and an encrypted keyspace.
pub(super) const KEYSPACES: [(&str, &str); 2] = [("plain", ""), ("encrypted", " --tenant acme")];

pub(super) fn settings() -> Settings {
    Settings::default().secure().shards(1).line("flush_interval = \"500ms\"")
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_are_atomic_and_keep_their_expiry_with_and_without_encryption() -> Result<()> {
    let site = Site::start(settings()).await?;
    site.run("tenant create acme --sealed").await?;
    let mut results = Vec::new();
    for (name, options) in KEYSPACES {
        let keyspace = site.keyspace(name, &format!("--shards 2{options}")).await?;
        let aged = site.keyspace(&format!("{name}-aged"), &format!("--shards 1 --max-age 1h{options}")).await?;
        let scenarios = [
            a_hot_key_gives_consecutive_values(&keyspace).await.context("hot key"),
            other_values_and_overflows_are_refused(&keyspace).await.context("refusals"),
            the_first_expiry_stays(&keyspace).await.context("TTLs and leases"),
            the_maximum_age_applies(&aged).await.context("maximum age"),
            other_writes_are_ordered_with_increments(&keyspace).await.context("transactions and puts"),
        ];
        results.push(report(scenarios).context(name));
    }
    results.push(no_file_holds_an_encrypted_counter(&site).await);
    report(results)?;
    site.cluster.finish().await
}

fn number(value: &[u8]) -> Result<i64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}

async fn a_hot_key_gives_consecutive_values(keyspace: &Keyspace) -> Result<()> {
    let count = choose(300, 3000);
    let mut watch = keyspace.watch().key("hot").await?;
    let mut results = try_join_all((0..count).map(|_| keyspace.increment("hot", 1).into_future())).await?;
    results.sort_by_key(|result| result.version);
    ensure!(results.iter().map(|result| result.value).eq(1..=count), "{results:?}");
    for (event, result) in events(&mut watch, results.len()).await?.iter().zip(&results) {
        let value = number(event.value().context("a put")?)?;
        ensure!((value, event.version()) == (result.value, result.version), "{event:?} for {result:?}");
    }
    Ok(())
}

async fn other_values_and_overflows_are_refused(keyspace: &Keyspace) -> Result<()> {
    let others = ["", "text", "1.5", " 1", "1\n", "0x1", "-", "9223372036854775808"].map(|value| (value, -1));
    let overflows = [("9223372036854775807", 1), ("-9223372036854775808", -1), ("-1", i64::MIN)];
    for (value, delta) in others.into_iter().chain(overflows) {
        let version = keyspace.put("refused", value).await?;
        let error =
            keyspace.increment("refused", delta).await.err().with_context(|| format!("{value:?} was incremented"))?;
        ensure!(matches!(error.service(), Some(ServiceError::Refused { .. })), "{value:?}: {error}");
        ensure!(error.outcome() == Outcome::NotApplied, "{value:?}: {error}");
        ensure!(keyspace.get("refused").await?.is_some_and(|entry| entry.version == version), "{value:?} changed");
    }
    for (delta, expected) in [(i64::MIN, i64::MIN), (i64::MAX, -1), (1, 0), (i64::MAX, i64::MAX), (0, i64::MAX)] {
        ensure!(keyspace.increment("extreme", delta).await?.value == expected);
    }
    Ok(())
}

async fn the_first_expiry_stays(keyspace: &Keyspace) -> Result<()> {
    let expiry = async |key: &str| {
        anyhow::Ok(keyspace.batch_get([key]).in_full().await?.pop().flatten().context("the counter")?.expires_ms)
    };
    keyspace.increment("timed", 1).ttl(HOUR).await?;
    let first = expiry("timed").await?;
    keyspace.increment("timed", 1).ttl(2 * HOUR).await?;
    keyspace.increment("timed", 1).await?;
    keyspace.batch().add("timed", 1, ..).await?;
    ensure!(first != 0 && expiry("timed").await? == first, "the expiry time has changed");
    keyspace.expire("timed", Duration::from_millis(1)).await?;
    await_deleted(keyspace, "timed").await?;
    ensure!(keyspace.increment("timed", 1).await?.value == 1, "an expired counter kept its value");
    keyspace.increment("timed", 1).ttl(HOUR).await?;
    ensure!(expiry("timed").await? == 0, "an existing counter got a TTL");

    let lease = keyspace.lease(HOUR).grant().await?;
    keyspace.put("attached", "5").lease(lease).await?;
    ensure!(keyspace.increment("attached", 1).await?.value == 6);
    ensure!(keyspace.batch().add("attached", 1, ..).with_values().await?.values == [7]);
    ensure!(keyspace.revoke_lease(lease).await?);
    await_deleted(keyspace, "attached").await
}

async fn the_maximum_age_applies(keyspace: &Keyspace) -> Result<()> {
    for _ in 0..2 {
        keyspace.increment("unlimited", 1).await?;
        keyspace.increment("longer", 1).ttl(2 * HOUR).await?;
        keyspace.batch().add("added", 1, ..).await?;
        for key in ["unlimited", "longer", "added"] {
            let ttl = keyspace.ttl(key).await?;
            ensure!(matches!(ttl, Some(TimeToLive::Left(left)) if left <= HOUR), "{key}: {ttl:?}");
        }
    }
    Ok(())
}

/// Puts and cross-shard batches reset the counter. In version order, each increment must continue the previous write.
async fn other_writes_are_ordered_with_increments(keyspace: &Keyspace) -> Result<()> {
    const RESET_STEP: usize = 1000;
    let rounds = choose(20, 200);
    let mut watch = keyspace.watch().key("mixed").await?;
    let mut increments = Vec::new();
    for round in 1..=rounds {
        let others = keys("other/").iter().fold(keyspace.batch(), |batch, key| batch.put(key, "v"));
        let batch = others.put("mixed", (2 * round * RESET_STEP).to_string()).into_future();
        let put = keyspace.put("mixed", ((2 * round + 1) * RESET_STEP).to_string()).into_future();
        let increment = async {
            for _ in 0..3 {
                increments.push(keyspace.increment("mixed", 1).await?);
            }
            Ok::<(), kv_client::Error>(())
        };
        tokio::try_join!(batch, increment, put)?;
    }
    let mut previous = 0;
    for event in events(&mut watch, 2 * rounds + increments.len()).await? {
        let value = number(event.value().context("a put")?)?;
        match increments.iter().find(|result| result.version == event.version()) {
            Some(result) => ensure!(value == previous + 1 && result.value == value, "{result:?} after {previous}"),
            None => ensure!(usize::try_from(value)?.is_multiple_of(RESET_STEP), "no client wrote {event:?}"),
        }
        previous = value;
    }
    let read = keyspace.get("mixed").await?.context("the counter")?;
    keyspace.increment("mixed", 1).await?;
    let stale = keyspace.batch().require_version("mixed", read.version).put("mixed", "0").await?;
    ensure!(!stale.applied(), "a transaction overwrote an increment that it had not read");
    Ok(())
}

/// Whether a file of node 1 holds the number in decimal, in eight bytes, or as a plain or zigzag varint.
fn is_on_disk(cluster: &Cluster, number: i64) -> Result<bool> {
    let mut forms = vec![number.to_string().into_bytes(), number.to_le_bytes().to_vec(), number.to_be_bytes().to_vec()];
    for unsigned in [number.unsigned_abs(), 2 * number.unsigned_abs()] {
        let mut varint = Vec::new();
        prost::encoding::encode_varint(unsigned, &mut varint);
        forms.push(varint);
    }
    for file in files_below(&cluster.node(1).data_dir())? {
        // A running node may delete a file after it was listed.
        let Ok(bytes) = fs::read(file) else { continue };
        // No form has a zero byte, so the search skips preallocated space.
        let mut runs = bytes.split(|byte| *byte == 0).filter(|run| !run.is_empty());
        if runs.any(|run| forms.iter().any(|form| run.windows(form.len()).any(|window| window == form))) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn no_file_holds_an_encrypted_counter(site: &Site) -> Result<()> {
    const DELTA: i64 = 0x1357_9bdf_2468_ace1;
    const CONTROL: i64 = 0x1122_3344_5566_7788;
    let keyspace = site.client.keyspace("encrypted");
    keyspace.increment("secret", DELTA).await?;
    site.run("tenant rotate acme").await?;
    ensure!(keyspace.increment("secret", DELTA).await?.value == 2 * DELTA);
    for keys in keys("secret/").chunks(BATCH_ADDS_MAX) {
        let across_shards = keys.iter().fold(keyspace.batch(), |batch, key| batch.add(key, DELTA, DELTA..));
        ensure!(across_shards.await?.applied());
    }
    site.client.increment("control", CONTROL).await?;
    wait::until("a file to hold the unencrypted counter", HANG_TIMEOUT, || async {
        ensure!(is_on_disk(&site.cluster, CONTROL)?);
        Ok(())
    })
    .await?;
    for secret in [DELTA, 2 * DELTA] {
        ensure!(!is_on_disk(&site.cluster, secret)?, "a file holds {secret} in plaintext");
    }
    Ok(())
}

/// Sends a transfer between keys on either side of the split point, and checks the balances in its response.
async fn send_transfer(address: &str, keyspace: &str, sequence: u64, expected: i64) -> Result<()> {
    let operations = vec![add("y", 5), add("a", -5)];
    let request = BatchWriteRequest { header: in_session(keyspace, sequence), conditions: Vec::new(), operations };
    let send = || async { Ok(raw::kv(address).await?.batch_write(request.clone()).await?.into_inner()) };
    let response = wait::until(&format!("a transfer in {keyspace}"), HANG_TIMEOUT, send).await?;
    ensure!(response.values == [expected, -expected], "transfer {sequence} in {keyspace}: {response:?}");
    Ok(())
}

/// Sends the same increment and transfer to each keyspace through each running node. Returns the increment's value and
/// version in each keyspace.
async fn send_increment(cluster: &Cluster) -> Result<Vec<(i64, u64)>> {
    let mut results = Vec::new();
    for (name, _) in KEYSPACES {
        let request = IncrementRequest { header: in_session(name, 1), key: "z".into(), delta: 2, expiry: None };
        let mut of_nodes = Vec::new();
        for node in cluster.nodes().filter(|node| node.is_started()) {
            let send = || async { Ok(raw::kv(&node.address()).await?.increment(request.clone()).await?.into_inner()) };
            let response = wait::until(&format!("an increment in {name}"), HANG_TIMEOUT, send).await?;
            send_transfer(&node.address(), name, 3, 5).await?;
            of_nodes.push((response.value, response.commit_timestamp));
        }
        of_nodes.dedup();
        ensure!(of_nodes.len() == 1, "the results in {name} differ: {of_nodes:?}");
        results.extend(of_nodes);
    }
    Ok(results)
}

/// Writes until no running node's log holds the shard's current entries.
async fn purge_log(cluster: &Cluster, keyspace: &Keyspace, shard: u64) -> Result<()> {
    let mut admin = cluster.admin().await?;
    let last =
        admin.shard(shard).await?.replicas.iter().map(|replica| replica.last_index).max().context("a replica")?;
    wait::until("the log to be purged", 3 * HANG_TIMEOUT, || async {
        for _ in 0..50 {
            keyspace.put("filler", "v").await?;
        }
        let replicas = admin.clone().shard(shard).await?.replicas;
        ensure!(replicas.iter().filter(|replica| replica.purged_index > last).count() == 2);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_increment_returns_its_first_result_after_overwrites_failovers_splits_and_merges() -> Result<()> {
    let mut site = Site::start(settings().line("log_entries_kept = 20")).await?;
    site.run("tenant create acme --sealed").await?;
    let mut admin = site.cluster.admin().await?;
    let mut shards = Vec::new();
    for (name, options) in KEYSPACES {
        let keyspace = site.keyspace(name, &format!("--range{options}")).await?;
        keyspace.put("z", "40").await?;
        shards.push((keyspace, admin.shard_ids(name).await?.pop().context("a shard")?));
    }
    site.cluster.voters(3).await?;
    site.cluster.node_mut(3).stop().await?;
    let first = send_increment(&site.cluster).await?;
    ensure!(first.iter().all(|(value, _)| *value == 42), "{first:?}");
    let repeat = async |cluster: &Cluster, after: &str| {
        let again = send_increment(cluster).await.with_context(|| format!("after {after}"))?;
        ensure!(again == first, "after {after}: {again:?}, not {first:?}");
        Ok(())
    };
    for value in ["text", "100"] {
        try_join_all(shards.iter().map(|(keyspace, _)| keyspace.put("z", value).into_future())).await?;
        repeat(&site.cluster, "an overwrite").await?;
    }

    try_join_all(shards.iter().map(|(keyspace, shard)| purge_log(&site.cluster, keyspace, *shard))).await?;
    site.cluster.restart(3).await?;
    wait::until("node 3 to lead", HANG_TIMEOUT, || async {
        let mut admin = admin.clone();
        admin.lead_all(3).await;
        for (_, shard) in &shards {
            ensure!(admin.leader(*shard).await? == 3);
        }
        Ok(())
    })
    .await?;
    repeat(&site.cluster, "a snapshot").await?;
    site.cluster.node_mut(3).kill().await?;
    repeat(&site.cluster, "a failover").await?;
    site.cluster.kill_all().await?;
    site.cluster.start_all().await?;
    repeat(&site.cluster, "a restart").await?;
    site.run("tenant rotate acme").await?;
    let mut admin = site.cluster.admin().await?;
    for (keyspace, shard) in &shards {
        admin.split_and_wait(*shard, "m").await?;
        repeat(&site.cluster, "a split").await?;
        // Only the new shard has this reply, so the merge must carry it over.
        let header = in_session(keyspace.name(), 2);
        let second = IncrementRequest { header, key: "z".into(), delta: 1, expiry: None };
        let address = site.cluster.node(1).address();
        let send = || async { Ok(raw::kv(&address).await?.increment(second.clone()).await?.into_inner().value) };
        ensure!(wait::until("an increment in the new shard", HANG_TIMEOUT, send).await? == 101);
        // Each shard stores one sum of this transfer.
        for _ in 0..2 {
            send_transfer(&address, keyspace.name(), 4, 10).await?;
        }
        admin.merge_and_wait(*shard).await?;
        send_transfer(&address, keyspace.name(), 4, 10).await?;
        ensure!(keyspace.get("y").await?.is_some_and(|entry| entry.value == "10"), "a retry changed a balance");
        repeat(&site.cluster, "a merge").await?;
        ensure!(wait::until("an increment in the merged shard", HANG_TIMEOUT, send).await? == 101);
        ensure!(keyspace.get("z").await?.is_some_and(|entry| entry.value == "101"), "a retry changed the counter");
    }
    site.cluster.finish_storm().await
}
