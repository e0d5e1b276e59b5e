//! Small requests over large values or many tombstones do bounded work.
//!
//! Overwrites, deletions, expiry changes, failed conditions and watches use bounded memory, and a scan page ends after
//! a bounded number of bytes or tombstones.

mod paused_watchers;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{CasResult, Entry, Keyspace, TimeToLive};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchWriteRequest, ExpireOperation, Expiry, RequestHeader, StartWatch, WatchPosition, WatchRequest, WatchResponse,
    WriteOperation,
};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;
use tonic::Streaming;

use super::fill;
use crate::combinations::site::{HOUR, Site, events};

const MIB: u64 = 1 << 20;

/// The most large values that one page reads, and that one batch of a non-atomic deletion or of a lease deletes.
const VALUES_PER_STEP: usize = 16;

/// The number of small commands that each name a large value, and the memory that they may add together.
const COMMANDS: usize = 400;
const ADDED_MIB_MAX: u64 = 160;

/// The tests write many times the size of these nodes' memtables, so flushes may fall behind.
fn small_nodes(count: usize) -> Settings {
    Settings::default().nodes(count).shards(1).line("memory_budget = \"128MiB\"").expect("cannot keep up")
}

fn large_value() -> Bytes {
    vec![7; 1 << 20].into()
}

/// Writes `count` values of 1 MiB below `doc/`, and returns their keys.
async fn fill_large(keyspace: &Keyspace, count: usize) -> Result<Vec<String>> {
    let keys: Vec<String> = (0..count).map(|number| format!("doc/{number:03}")).collect();
    let value = large_value();
    for key in &keys {
        keyspace.put(key, value.clone()).await?;
    }
    Ok(keys)
}

/// Returns the highest resident memory of the node's process so far, in MiB.
fn peak_mib(node: &NodeProcess) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().context("the node is stopped")?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok((line.trim().trim_end_matches(" kB").parse::<u64>()? << 10) / MIB)
}

/// Fails unless the node's peak memory is below `limit_mib`.
fn ensure_peak_below(node: &NodeProcess, limit_mib: u64, when: &str) -> Result<()> {
    let peak = peak_mib(node)?;
    println!("{when}, the peak is {peak} MiB, with a limit of {limit_mib}");
    ensure!(peak < limit_mib, "{when}, the peak is {peak} MiB, not below {limit_mib}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_retained_large_values_uses_bounded_memory_even_after_a_restart() -> Result<()> {
    const VALUES: usize = 100;
    let mut site = Site::start(small_nodes(1).line("flush_interval = \"1h\"")).await?;
    let retained = site.keyspace("retained", "--range --retention 1h").await?;
    let pinned = site.keyspace("pinned", "--range --split doc/090").await?;
    let keys = fill_large(&retained, VALUES).await?;
    fill_large(&pinned, VALUES).await?;
    let old_states = [retained.snapshot().keep(HOUR).await?, pinned.snapshot().keep(HOUR).await?];
    let limit = peak_mib(site.cluster.node(1))? + VALUES as u64;

    let deleted = retained.delete_prefix("doc/").await?;
    ensure!(deleted.deleted == VALUES as u64 && deleted.atomic, "{deleted:?}");
    // A cross-shard transaction of small puts.
    keys.iter().fold(pinned.batch(), |batch, key| batch.put(key, "small")).await?;
    ensure_peak_below(site.cluster.node(1), limit, "after the requests")?;

    site.cluster.kill_all().await?;
    site.cluster.start_all().await?;
    ensure!(retained.scan().count().await? == 0);
    ensure!(pinned.get("doc/000").await?.is_some_and(|entry| entry.value == "small"));
    ensure_peak_below(site.cluster.node(1), limit, "after the restart")?;
    for state in old_states {
        let sizes: Vec<usize> = state.scan().stream().map_ok(|entry| entry.value.len()).try_collect().await?;
        ensure!(sizes == [1 << 20; VALUES], "{sizes:?}");
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_expiry_changes_of_large_values_use_bounded_memory_even_after_a_restart() -> Result<()> {
    let mut site = Site::start(small_nodes(1).line("flush_interval = \"1h\"")).await?;
    let keyspace = site.keyspace("docs", "--range").await?;
    let keys = fill_large(&keyspace, 20).await?;
    let limit = peak_mib(site.cluster.node(1))? + ADDED_MIB_MAX;
    let changes = keys.iter().cycle().take(COMMANDS).map(|key| keyspace.expire(key, HOUR).into_future());
    ensure!(try_join_all(changes).await? == [true; COMMANDS]);
    ensure_peak_below(site.cluster.node(1), limit, "after the requests")?;

    site.cluster.kill_all().await?;
    site.cluster.start_all().await?;
    ensure_all_expire(&keyspace, &keys).await?;
    ensure_peak_below(site.cluster.node(1), limit, "after the restart")?;
    site.cluster.finish().await
}

/// Gives all `keys` of the keyspace `docs` a TTL with one batch.
async fn expire_all(node: &NodeProcess, keys: &[String]) -> Result<()> {
    let header = raw::header().map(|header| RequestHeader { keyspace: "docs".to_owned(), ..header });
    let expiry = Some(Expiry { when: Some(When::AfterMs(3_600_000)) });
    let expire = |key: &String| Operation::Expire(ExpireOperation { key: key.clone().into(), expiry });
    let operations = keys.iter().map(|key| WriteOperation { operation: Some(expire(key)) }).collect();
    let request = BatchWriteRequest { header, conditions: Vec::new(), operations };
    ensure!(raw::kv(&node.address()).await?.batch_write(request).await?.into_inner().succeeded);
    Ok(())
}

async fn ensure_all_expire(keyspace: &Keyspace, keys: &[String]) -> Result<()> {
    for key in keys {
        let ttl = keyspace.ttl(key).await?;
        ensure!(ttl.is_some_and(|ttl| ttl != TimeToLive::Forever), "{key}: {ttl:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_batch_changes_the_expiry_of_large_values_in_many_shards_in_bounded_memory() -> Result<()> {
    let mut site = Site::start(small_nodes(1)).await?;
    let keyspace = site.keyspace("docs", "--hash --shards 20").await?;
    let keys = fill_large(&keyspace, 320).await?;
    site.cluster.node_mut(1).stop().await?;
    site.cluster.restart(1).await?;
    let limit = peak_mib(site.cluster.node(1))? + ADDED_MIB_MAX;
    expire_all(site.cluster.node(1), &keys).await?;
    ensure_all_expire(&keyspace, &keys).await?;
    ensure_peak_below(site.cluster.node(1), limit, "after the batch")?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_node_applies_the_entry_of_a_large_leader_in_bounded_memory() -> Result<()> {
    let mut site = Site::start(small_nodes(1).line("flush_interval = \"1h\"").expect("memory limit")).await?;
    let keyspace = site.keyspace("docs", "--range").await?;
    let keys = fill_large(&keyspace, 200).await?;
    site.cluster.node_mut(1).stop().await?;
    site.cluster.node_mut(1).set_variables(vec![("KV_MEMORY_BUDGET", "8GiB".to_owned())]);
    site.cluster.restart(1).await?;
    let limit = peak_mib(site.cluster.node(1))? + ADDED_MIB_MAX;
    expire_all(site.cluster.node(1), &keys).await?;

    // The node replays its own entry with a smaller budget.
    site.cluster.kill_all().await?;
    site.cluster.node_mut(1).set_variables(Vec::new());
    site.cluster.start_all().await?;
    ensure_all_expire(&keyspace, &keys).await?;
    ensure_peak_below(site.cluster.node(1), limit, "after the restart")?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_changes_the_expiry_of_too_many_large_values_is_refused() -> Result<()> {
    let site = Site::start(small_nodes(1)).await?;
    let keyspace = site.keyspace("docs", "--range --split other").await?;
    let keys = fill_large(&keyspace, 20).await?;
    let node = site.cluster.node(1);
    let limit = peak_mib(node)? + ADDED_MIB_MAX;
    let written = keyspace.get(&keys[0]).await?;
    let persist = |count: usize, last_key: &'static str| {
        let header = raw::header().map(|header| RequestHeader { keyspace: "docs".to_owned(), ..header });
        let keys = keys.iter().cycle().take(count).map(|key| Bytes::from(key.clone())).chain([Bytes::from(last_key)]);
        let expire = |key| WriteOperation { operation: Some(Operation::Expire(ExpireOperation { key, expiry: None })) };
        BatchWriteRequest { header, conditions: Vec::new(), operations: keys.map(expire).collect() }
    };
    let mut service = raw::kv(&node.address()).await?;
    // The second batch spans two shards.
    for last_key in ["absent", "other"] {
        let response = service.batch_write(persist(COMMANDS, last_key)).await;
        ensure_peak_below(node, limit, "after the requests")?;
        let error = raw::refusal(response)?;
        let names_limit = error.to_string().contains("at most 32 MiB of values");
        ensure!(matches!(error, ServiceError::Invalid { .. }) && names_limit, "{last_key}: {error}");
    }
    ensure!(keyspace.get(&keys[0]).await? == written, "a refused batch changed a key");
    ensure!(service.batch_write(persist(32, "other")).await?.into_inner().succeeded);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_failed_conditions_on_large_values_take_bounded_memory() -> Result<()> {
    let site = Site::start(small_nodes(1)).await?;
    let keyspace = site.keyspace("docs", "--range").await?;
    let keys = fill_large(&keyspace, 20).await?;
    let limit = peak_mib(site.cluster.node(1))? + ADDED_MIB_MAX;
    let create = |key: &String| keyspace.compare_and_set(key).expect_absent().set("small").into_future();
    for result in try_join_all(keys.iter().cycle().take(COMMANDS).map(create)).await? {
        ensure!(matches!(result, CasResult::Refused { current: Some(current) } if current.value == large_value()));
    }
    ensure_peak_below(site.cluster.node(1), limit, "after the requests")?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_large_deletions_remove_few_large_values_per_commit() -> Result<()> {
    const VALUES: usize = 40;
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    // With retention, a large deletion consists of batches.
    let keyspace = site.keyspace("docs", "--range --retention 1h").await?;
    let lease = keyspace.lease(HOUR).grant().await?;
    for number in 0..VALUES {
        keyspace.batch().put_leased(format!("leased/{number}"), large_value(), lease).await?;
    }
    fill_large(&keyspace, VALUES).await?;
    let small = fill(&keyspace, "doc/small/", 4096).await?.len();
    for (prefix, count) in [("leased/", VALUES), ("doc/", VALUES + small)] {
        let mut watch = keyspace.watch().prefix(prefix).await?;
        if prefix == "leased/" {
            keyspace.revoke_lease(lease).await?;
        } else {
            ensure!(keyspace.delete_prefix(prefix).await?.deleted == count as u64);
        }
        let mut per_commit = BTreeMap::<_, usize>::new();
        for event in events(&mut watch, count).await?.iter().filter(|event| !event.key().starts_with(b"doc/small/")) {
            *per_commit.entry(event.version()).or_default() += 1;
        }
        ensure!(per_commit.values().all(|values| *values <= VALUES_PER_STEP), "{prefix}: {per_commit:?}");
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_end_by_bytes_read_and_by_tombstones_and_scans_continue() -> Result<()> {
    const VALUES: usize = 20;
    // Without a flush, no compaction removes the tombstones.
    let site = Site::start(Settings::default().nodes(1).shards(1).line("flush_interval = \"1h\"")).await?;
    let keyspace = site.keyspace("docs", "--range").await?;
    keyspace.batch().put("a", "v").put("z", "v").await?;
    let after_first = keyspace.scan().start("b").limit(1);
    let before_last = keyspace.scan().end("y").reverse().limit(1);
    for (scan, key) in [(after_first, "z"), (before_last, "a")] {
        // The keys are written for each direction, because the replica remembers the tombstones that a scan has passed.
        let gone = fill(&keyspace, "gone/", 36_000).await?;
        // A scan drains the write buffer, which would otherwise merge puts with their deletions. Each key then leaves
        // two rows to skip, which together exceed the limit of a page.
        ensure!(keyspace.scan().prefix("gone/").count().await? == gone.len() as u64);
        for part in gone.iter().fold(keyspace.batch(), |batch, key| batch.delete(key)).spread().await? {
            part.result?;
        }
        let page = scan.clone().page(None).await?;
        ensure!(page.entries.is_empty() && page.next.is_some(), "one page skipped all tombstones: {page:?}");
        let found: Vec<Entry> = scan.clone().stream().try_collect().await?;
        ensure!(found.iter().map(|entry| &entry.key).eq([key]), "{found:?}");
        let again = scan.page(None).await?;
        ensure!(again.entries.iter().map(|entry| &entry.key).eq([key]), "the tombstones were skipped again: {again:?}");
    }
    ensure!(keyspace.scan().count().await? == 2);
    ensure!(site.run("-k docs scan --start b --limit 1 --keys-only").await?.contains('z'));

    fill_large(&keyspace, VALUES).await?;
    let documents = keyspace.scan().prefix("doc/").keys_only();
    let listed = documents.clone().page(None).await?.entries.len();
    ensure!((1..=VALUES_PER_STEP).contains(&listed), "one page read {listed} large values");
    ensure!(documents.count().await? == VALUES as u64);
    site.cluster.finish().await
}

/// Watches the keyspace `docs` with previous values at one node. Also returns the positions at which the watch starts.
async fn watch_docs(
    node: &NodeProcess,
    after: &[WatchPosition],
) -> Result<(Streaming<WatchResponse>, Vec<WatchPosition>)> {
    wait::until("a watch to start", HANG_TIMEOUT, || async {
        let header = raw::header().map(|header| RequestHeader { keyspace: "docs".to_owned(), ..header });
        let start = StartWatch { header, after: after.to_vec(), previous: true, ..StartWatch::default() };
        let start = WatchRequest { watch_id: 1, request: Some(Request::Start(start)) };
        let requests = stream::iter([start]).chain(stream::pending());
        let mut watch = raw::kv(&node.address()).await?.watch(requests).await?.into_inner();
        let first = watch.message().await?.and_then(|message| message.response);
        let Some(Response::Started(started)) = first else { bail!("the first response is {first:?}") };
        Ok((watch, started.positions))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_relays_a_commit_with_large_previous_values_in_bounded_memory() -> Result<()> {
    const VALUES: usize = 80;
    const RESUMPTIONS_MAX: usize = 5;
    let site = Site::start(small_nodes(2)).await?;
    site.run("keyspace create docs --range --replicas 1 --retention 1h").await?;
    let keyspace = site.client.keyspace("docs");
    fill_large(&keyspace, VALUES).await?;
    let mut watches = Vec::new();
    // One of the two nodes has no replica.
    for node in site.cluster.nodes() {
        watches.push((node, watch_docs(node, &[]).await?));
    }
    let peaks = || site.cluster.nodes().map(peak_mib).collect::<Result<Vec<_>>>();
    let before = peaks()?;
    ensure!(keyspace.delete_prefix("doc/").await?.atomic);
    for (node, (mut watch, start)) in watches {
        let mut sizes = Vec::new();
        let mut resumptions = 0;
        while sizes.len() < VALUES {
            let message = timeout(HANG_TIMEOUT, watch.message()).await??.and_then(|message| message.response);
            let message = match message {
                Some(Response::Changes(message)) => message,
                // The relay ends if the other node misses a ping. A client then discards the partial commit and
                // resumes.
                Some(Response::Ended(failure)) if resumptions < RESUMPTIONS_MAX => {
                    let error = ServiceError::from_failure(failure);
                    ensure!(error.to_string().contains("in the middle of a large commit"), "the watch ended: {error}");
                    println!("the watch at node {} is resumed", node.number());
                    resumptions += 1;
                    sizes.clear();
                    watch = watch_docs(node, &start).await?.0;
                    continue;
                }
                other => bail!("the watch ended: {other:?}"),
            };
            sizes.extend(message.changes.iter().map(|change| change.previous.as_ref().map(|old| old.value.len())));
            ensure!(sizes.is_empty() || message.goes_on == (sizes.len() < VALUES), "the commit was divided");
        }
        ensure!(sizes == [Some(1 << 20); VALUES], "node {}: {sizes:?}", node.number());
    }
    let after = peaks()?;
    // The node that stores nothing has the lower peak.
    let (before, after) = before.into_iter().zip(after).min().context("a node")?;
    println!("the peak rose from {before} to {after} MiB");
    ensure!(after < before + VALUES as u64 / 2, "the peak rose from {before} to {after} MiB");
    site.cluster.finish().await
}
