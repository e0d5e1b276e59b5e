//! The native API, kvctl, REST and the console read and write the keys of an etcd keyspace.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_proto::etcd::VALUE_BYTES_MAX;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb;
use serde_json::json;
use tokio::time::timeout;

use super::support::{STORE, create, deletion, expect_events, fill, largest_value, one_node, prints, run, watch};

#[tokio::test(flavor = "multi_thread")]
async fn native_writes_get_revisions_and_both_apis_watch_each_other() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let native = cluster.client().await?.keyspace(STORE);
    let mut live = watch(&etcd, "/", 0).await?;
    native.put("/a", "1").await?;
    native.batch().put("/a", "2").put("/b", "1").await?;
    native.delete("/absent").await?;
    native.delete("/b").await?;
    let lease = native.lease(HANG_TIMEOUT).await?;
    native.batch().put_leased("/c", "1", &lease).await?;
    ensure!(etcd.get("/c").await?.is_some_and(|kv| kv.lease != 0));
    lease.revoke().await?;
    let expected = ["PUT /a 2", "PUT /a 3", "PUT /b 3", "DELETE /b 4", "PUT /c 5", "DELETE /c 6"];
    expect_events(&mut live, &expected).await?;
    expect_events(&mut watch(&etcd, "/", 1).await?, &expected).await?;
    let kv = etcd.get("/a").await?.context("the key is missing")?;
    ensure!((kv.create_revision, kv.mod_revision, kv.version) == (2, 3, 2), "{kv:?}");

    let mut changes = native.watch().key("/a").await?;
    let version = native.get("/a").await?.context("the key is missing")?.version;
    ensure!(etcd.put("/a", largest_value(0)).await? == 7);
    let commit = timeout(HANG_TIMEOUT, changes.try_next()).await??.context("the watch has ended")?;
    ensure!(commit.events.len() == 1);
    let stale = native.compare_and_set("/a").expect_version(version).set("lost").await?;
    ensure!(matches!(stale, kv_client::CasResult::Refused { .. }));
    ensure!(etcd.put("/a", "3").await? == 8, "a refused write took a revision");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_rest_and_the_console_carry_the_largest_values_only_in_an_etcd_keyspace() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    fill(&etcd).await?;
    let directory = tempfile::tempdir()?;
    let files = directory.path().display();
    let text = "x".repeat(VALUE_BYTES_MAX);
    fs::write(format!("{files}/value"), &text)?;
    fs::write(format!("{files}/lines"), format!("put /text {text}\n"))?;
    for (command, refusal) in [
        (format!("put /text --value-file {files}/value"), "1048576"),
        (format!("batch {files}/lines"), "line 1: the value is 1572864 bytes; at most 1048576"),
        (format!("txn {files}/lines"), "line 1: the value is 1572864 bytes; at most 1048576"),
    ] {
        prints(&cluster, &command, 2, refusal).await?;
        run(&cluster, &format!("-k store {command}"), 0).await?;
    }
    let address = cluster.node(1).http_address();
    let body = json!({ "value": text }).to_string();
    for (keyspace, status) in [("default", 413), (STORE, 200)] {
        let response = http::send(&address, "PUT", &format!("/v1/keyspaces/{keyspace}/keys/%2Ftext"), &body).await?;
        ensure!(response.status == status, "{keyspace}: {}", response.body);
    }
    ensure!(etcd.get("/text").await?.is_some_and(|kv| kv.value == text && kv.version == 4));
    for command in ["get /text", "-o json scan"] {
        ensure!(run(&cluster, &format!("-k store {command}"), 0).await?.contains(&text), "{command} lacks the value");
    }
    for (path, part) in [
        ("/v1/keyspaces/store/keys/%2Ftext", text.as_str()),
        ("/console/keys?keyspace=store&key=%2Ftext", "1.5 MiB"),
        ("/console/leases?keyspace=store", "ffffffffffffffff"),
    ] {
        let (status, body) = http::get(&address, path).await?;
        ensure!(status == 200 && body.contains(part), "{path}: {status}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_shows_the_same_lock_as_its_primary() -> Result<()> {
    let (primary, standby) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let etcd = create(&primary, "").await?;
    for (lease, key, value) in [(2, "job/2", "holder"), (1, "job/1", "waiter")] {
        etcd.call(pb::LeaseGrantRequest { id: lease, ttl: 3600 }).await?;
        etcd.call(pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }).await?;
    }
    let queue = run(&primary, "-k store lock job", 0).await?;
    ensure!(queue.contains("holds  holder") && queue.contains("waits  waiter"), "{queue}");
    let from = primary.endpoints().join(",");
    let replicator = kvctl::start(&standby.endpoints(), &["replicate", "run", "--from", &from, "--only", STORE])?;
    wait::until("the standby to show the lock", HANG_TIMEOUT, || prints(&standby, "-k store lock job", 0, &queue))
        .await?;
    let (_, page) = http::get(&standby.node(1).http_address(), "/console/locks?keyspace=store").await?;
    ensure!(page.split_once(">holder<").is_some_and(|(_, rest)| rest.contains(">waiter<")), "{page}");
    kvctl::stop(replicator).await?;
    primary.finish().await?;
    standby.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_import_into_an_etcd_keyspace() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let directory = tempfile::tempdir()?;
    fill(&etcd).await?;
    for format in ["jsonl", "csv", "sqlite"] {
        let file = format!("{}/store.{format}", directory.path().display());
        run(&cluster, &format!("-k store export {file}"), 0).await?;
        etcd.call(deletion("/")).await?;
        prints(&cluster, &format!("import {file} --dry-run"), 2, "at most 1048576").await?;
        run(&cluster, &format!("-k store import {file} --no-expiry"), 0).await?;
        ensure!(etcd.get("/large").await?.is_some_and(|kv| kv.value == largest_value(0)), "{format}");
    }
    cluster.finish().await
}
