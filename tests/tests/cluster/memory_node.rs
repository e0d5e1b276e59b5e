//! A memory node serves every protocol, uses no file, stays out of durable clusters, and survives being filled.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::{PipelineCall, PipelineRequest};
use kv_tests::clients::{kvctl, raw};
use kv_tests::command_output::CommandOutput;
use kv_tests::files::files_below;
use kv_tests::servers::dev_node::DevNode;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use redis::Commands as _;

/// The smallest budget. It leaves 32 MiB for data, or 128 of [`large_value`].
const SMALL_BUDGET: &str = "--memory-budget=128MiB";

/// Returns 256 KiB that cannot be compressed.
fn large_value() -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(1);
    (0..32 << 10).flat_map(|_| random.random::<u64>().to_le_bytes()).collect()
}

fn redis_connection(node: &DevNode) -> Result<redis::Connection> {
    let connection = redis::Client::open(format!("redis://{}", node.redis))?.get_connection()?;
    connection.set_read_timeout(Some(HANG_TIMEOUT))?;
    Ok(connection)
}

async fn output_of(node: &DevNode, arguments: &[&str]) -> Result<String> {
    kvctl::expect_without_secret(std::slice::from_ref(&node.grpc), &[], arguments, 0).await
}

fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    files_below(directory)?.into_iter().map(|file| Ok((file.clone(), std::fs::read(file)?))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dev_node_serves_every_protocol_and_says_that_nothing_is_kept() -> Result<()> {
    let node = DevNode::start(&mut DevNode::command()?).await?;
    ensure!(node.ready_line.contains("up to 128.0 MiB: nothing is kept"), "{}", node.ready_line);
    output_of(&node, &["put", "key", "value"]).await?;
    ensure!(node.client().await?.get("key").await?.context("the key is missing")?.value == "value");
    let mut redis = redis_connection(&node)?;
    redis.set::<_, _, ()>("key", "other")?;
    ensure!(redis.get::<_, String>("key")? == "other");

    wait::until("the tools to describe a healthy memory node", HANG_TIMEOUT, || async {
        for arguments in [&["status"][..], &["node", "status", "1"], &["doctor"]] {
            let text = output_of(&node, arguments).await?;
            ensure!(text.contains("nothing is kept") && !text.contains("--join"), "{text}");
        }
        let (_, page) = http::get(&node.http, "/console/overview").await?;
        ensure!(page.contains("nothing is kept"), "{page}");
        Ok(())
    })
    .await?;

    let second = CommandOutput::of(DevNode::command()?.args(["--redis-listen", node.redis.as_str()])).await?;
    ensure!(second.code == Some(1) && second.stderr.contains("address in use"), "{second:?}");
    ensure!(second.stderr.contains("pass --redis-listen"), "{second:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_memory_node_ignores_a_data_directory_and_starts_empty_each_time() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut durable = NodeProcess::new(1, directory.path(), &["bootstrap = true".to_owned()])?;
    durable.start().await?;
    let endpoints = [durable.address()];
    wait::until("a durable write", HANG_TIMEOUT, || kvctl::expect(&endpoints, &["put", "key", "durable"], 0)).await?;
    durable.stop().await?;
    let before = contents(directory.path())?;

    for _ in 0..2 {
        let mut command = DevNode::command()?;
        command.arg("--data-dir").arg(durable.data_dir()).current_dir(directory.path()).env("TMPDIR", directory.path());
        let node = DevNode::start(&mut command).await?;
        let client = node.client().await?;
        ensure!(client.get("key").await?.is_none());
        client.put("key", "volatile").await?;
        client.close().await;
        ensure!(node.stop().await?.success());
        ensure!(contents(directory.path())? == before, "the memory node changed a file");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_memory_node_joins_no_cluster_and_admits_no_node() -> Result<()> {
    let node = DevNode::start(&mut DevNode::command()?).await?;
    let joiner = CommandOutput::of(DevNode::command()?.args(["--join", node.grpc.as_str()])).await?;
    ensure!(joiner.code == Some(2) && joiner.stderr.contains("always runs alone"), "{joiner:?}");

    for is_seed_list in [false, true] {
        let directory = tempfile::tempdir()?;
        let settings = [format!("join = {:?}", node.grpc), format!("bootstrap = {is_seed_list}")];
        let (_, log) = NodeProcess::new(1, directory.path(), &settings)?.start_refused().await?;
        ensure!(log.contains("is a memory node"), "{log}");
    }
    ensure!(output_of(&node, &["status"]).await?.contains("Nodes      1"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_memory_node_refuses_writes_until_a_keyspace_is_deleted() -> Result<()> {
    let node = DevNode::start(DevNode::command()?.arg(SMALL_BUDGET)).await?;
    let mut redis = redis_connection(&node)?;
    let value = large_value();
    let refusal = (0..512).find_map(|key: u32| redis.set::<_, _, ()>(key, value.as_slice()).err());
    let refusal = refusal.context("the node stored as much as its whole budget")?.to_string();
    ensure!(refusal.contains("memory node has filled its 32 MiB"), "{refusal}");
    ensure!(redis.get::<_, Vec<u8>>("0")? == value);

    wait::until("the deletion", HANG_TIMEOUT, || output_of(&node, &["keyspace", "delete", "redis0", "--yes"])).await?;
    let client = node.client().await?;
    // These overwrites exceed the space too, so they succeed only if garbage is collected.
    for number in 0..160 {
        client.put(format!("key{}", number % 32), value.clone()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_memory_node_accepts_deletions_and_gets_their_space_back() -> Result<()> {
    let node = DevNode::start(DevNode::command()?.arg(SMALL_BUDGET)).await?;
    let client = node.client().await?;
    let mut redis = redis_connection(&node)?;
    let value = large_value();
    // The writes that must succeed add up to more than the node's space.
    for round in 0..4 {
        let mut set = |key: u32| redis.set::<_, _, ()>(format!("{round}:{key}"), value.as_slice());
        for key in 0..36 {
            wait::until("free space", HANG_TIMEOUT, || std::future::ready(set(key).context("SET failed"))).await?;
        }
        let refusal = (36..512).find_map(|key| set(key).err()).context("the node never became full")?;
        ensure!(refusal.to_string().contains("delete keys"), "{refusal}");
        ensure!(redis.del::<_, u32>(format!("{round}:0"))? == 1);
        client.delete("key").await?;
        redis::cmd("FLUSHALL").query::<()>(&mut redis)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: waits for the sweep of expired Redis values"]
async fn a_memory_node_that_is_full_of_expired_values_gets_their_space_back() -> Result<()> {
    let node = DevNode::start(DevNode::command()?.arg(SMALL_BUDGET)).await?;
    let mut redis = redis_connection(&node)?;
    let mut random = StdRng::seed_from_u64(1);
    let value: Vec<u8> = (0..256 << 10).flat_map(|_| random.random::<u64>().to_le_bytes()).collect();
    let mut set = |key: u32| redis.pset_ex::<_, _, ()>(key, value.as_slice(), 1000).context("SET failed");
    // These values have pages, and add up to more than the node's space.
    for key in 0..20 {
        wait::until("free space", 2 * HANG_TIMEOUT, || std::future::ready(set(key))).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_of_countless_empty_elements_is_refused_before_it_is_decoded() -> Result<()> {
    let node = DevNode::start(&mut DevNode::command()?).await?;
    let calls = vec![PipelineCall::default(); 20_000];
    let mut kv = raw::kv(&node.grpc).await?;
    let mut replies =
        kv.pipeline(tokio_stream::iter([PipelineRequest { calls, ..Default::default() }])).await?.into_inner();
    let refusal = replies.message().await.err().context("the calls were answered one by one")?;
    ensure!(refusal.message().contains("more than 16384 elements in a list"), "{refusal}");
    Ok(())
}
