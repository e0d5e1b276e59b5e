//! A shard whose majority needs a node with a full disk refuses requests with that cause, and its status says so.

use anyhow::{Context as _, Result, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::DiskLevel;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, GetRequest, PutOperation, PutRequest, RequestHeader, WriteOperation};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw::{self, header};
use kv_tests::wait;
use serde_json::{Value, json};

use super::{Nodes, TIMEOUT};

const CAUSE: &str = "cannot commit, because node 2 has a full disk, and node 3 does not answer";

async fn run(address: &str, line: &str, code: i32) -> Result<String> {
    Ok(expect(&[address.to_owned()], &line.split(' ').collect::<Vec<_>>(), code).await?.stdout)
}

/// A short timeout, because a request that arrives before the node has noticed the cause still waits.
fn header_in(keyspace: &str) -> Option<RequestHeader> {
    header().map(|header| RequestHeader { keyspace: keyspace.to_owned(), timeout_ms: 3000, ..header })
}

fn check_cause(error: &ServiceError, reason: &str) -> Result<()> {
    ensure!(error.reason() == reason && error.to_string().contains(CAUSE), "{error:?}");
    Ok(())
}

/// Checks that a shard's requests are served or refused as its state says, and returns the state.
async fn confirmed_state(address: &str, shard: u64) -> Result<String> {
    let described: Value = serde_json::from_str(&run(address, &format!("-o json shard describe {shard}"), 0).await?)?;
    ensure!(described.pointer("/shard/full_nodes") == Some(&json!([2])), "{described}");
    let state = described.pointer("/shard/state").and_then(Value::as_str).context("the shard has no state")?;
    let mut kv = raw::kv(address).await?;
    let put = PutRequest { header: header_in("one"), key: "refused".into(), ..Default::default() };
    check_cause(&raw::refusal(kv.put(put).await)?, "READ_ONLY")?;
    let read = kv.get(GetRequest { header: header_in("one"), key: "key".into(), read: None }).await;
    if state == "read-only" {
        ensure!(read?.into_inner().entry.is_some(), "the key is missing");
    } else {
        ensure!(state == "no quorum", "{described}");
        check_cause(&raw::refusal(read)?, "NOT_READY")?;
    }
    Ok(state.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_one_node_dead_and_one_full_requests_and_status_name_the_full_disk() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let Some(mut nodes) = Nodes::start(directory.path()).await? else { return Ok(()) };
    // The nodes get their ids in the order in which their joins commit.
    if Admin::to(&nodes.nodes[1].address()).await?.node_status().await?.node_id != 2 {
        nodes.nodes.swap(1, 2);
        nodes.disks.swap(1, 2);
    }
    let (first, full) = (nodes.nodes[0].address(), nodes.nodes[1].address());
    run(&first, "--timeout 60s keyspace create one --shards 1 --replicas 3", 0).await?;
    let shard = Admin::to(&first).await?.first_shard("one").await?;
    let transfer = format!("shard transfer-leader {shard} --to 1");
    wait::until("node 1 to lead", TIMEOUT, || run(&first, &transfer, 0)).await?;
    nodes.disks[1].fill_until_free(40)?;
    wait::until("node 2 to refuse entries", TIMEOUT, || async {
        let status = Admin::to(&full).await?.node_status().await?;
        ensure!(status.disk_level() == DiskLevel::Critical && !status.replicas.iter().any(super::leads), "{status:?}");
        let health = run(&first, "health", 0).await?;
        ensure!(health.contains("but the disk of node 2 is full"), "{health}");
        Ok(())
    })
    .await?;
    // Node 2 lacks this entry, so it cannot be elected.
    nodes.client().await?.keyspace("one").put("key", "value").timeout(TIMEOUT).await?;

    nodes.nodes[2].kill().await?;
    for address in [&first, &full] {
        wait::until("writes to be refused", TIMEOUT, || confirmed_state(address, shard)).await?;
    }
    wait::until("a batch across shards to be refused", TIMEOUT, || async {
        let put = |key: u8| PutOperation { key: vec![key].into(), ..Default::default() };
        let operations = (1..20).map(|key| WriteOperation { operation: Some(Operation::Put(put(key))) }).collect();
        let batch = BatchWriteRequest { header: header_in("default"), operations, conditions: Vec::new() };
        check_cause(&raw::refusal(raw::kv(&first).await?.batch_write(batch).await)?, "READ_ONLY")
    })
    .await?;

    // In its next term, node 1 cannot commit its first entry.
    nodes.nodes[0].kill().await?;
    nodes.nodes[0].start().await?;
    wait::until("reads to be refused, and all tools to name the cause", TIMEOUT, || async {
        ensure!(confirmed_state(&first, shard).await? == "no quorum");
        for (line, code, cause) in [
            ("shard list", 0, "# its disk is full"),
            ("health", 5, "no quorum (full disk on node 2)"),
            ("doctor --quick", 5, "no quorum, because the disk of node 2"),
        ] {
            let shown = run(&first, line, code).await?;
            ensure!(shown.contains(cause), "{shown}");
        }
        Ok(())
    })
    .await?;

    nodes.disks[1].empty()?;
    nodes.client().await?.keyspace("one").put("key", "later").timeout(TIMEOUT).await?;
    nodes.nodes.truncate(2);
    nodes.stop().await
}
