//! Range deletions that are too large to be atomic, and so use range tombstones.
//!
//! They delete exactly their range and keep reserved keys. Watches, snapshots and leases stay correct, a retried step
//! counts once, and the disk space is reclaimed automatically.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::{Entry, Event, Keyspace};
use kv_proto::levels::RANGE_TOMBSTONES;
use kv_proto::pb::v1::{DeleteRangeRequest, DeleteRangeResponse, RequestHeader};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::timeout;

use super::{expect_refusal, fill, in_session};
use crate::combinations::site::{HOUR, Site, await_deleted, content, events};

/// More keys than an atomic deletion or any batch deletes.
const MANY: usize = 4200;

/// Returns the most events that have the same commit.
fn largest_commit(events: &[Event]) -> usize {
    let mut sizes = BTreeMap::<_, usize>::new();
    for event in events {
        *sizes.entry(event.version()).or_default() += 1;
    }
    sizes.into_values().max().unwrap_or(0)
}

/// Each shard has one replica, so tombstones are forwarded.
#[tokio::test(flavor = "multi_thread")]
async fn tombstones_delete_exactly_their_range_and_keep_watches_snapshots_and_leases_correct() -> Result<()> {
    let site = Site::start(Settings::default().secure().shards(1)).await?;
    let keyspace = site.keyspace("sorted", "--range --split k/00100 --split k/04300 --replicas 1").await?;
    let owner = site.user("owner", "sorted", &["read,write:sorted:k/"]).await?.client.keyspace("sorted");
    let keys = fill(&keyspace, "k/", MANY + 200).await?;
    let lease = keyspace.lease(HOUR).grant().await?;
    keyspace.batch().put("k", "v").put_leased("k/00200", "v", lease).put_leased("k0", "v", lease).await?;
    keyspace.put("k/00300", "v").ttl(HOUR).await?;
    let snapshot = keyspace.snapshot().keep(HOUR).await?;
    let mut watch = keyspace.watch().prefix("k").await?;

    expect_refusal(owner.delete_range("k/", "k1").await, "may not")?;
    let result = owner.delete_prefix("k/").await?;
    ensure!(result.deleted == keys.len() as u64 && !result.atomic, "{result:?}");
    ensure!(
        content(&keyspace, "k").await?.into_keys().eq(["k", "k0"]),
        "the remaining keys are not exactly the two neighbours"
    );
    let events = events(&mut watch, keys.len()).await?;
    let mut deleted: Vec<&Bytes> = events.iter().filter(|event| event.value().is_none()).map(Event::key).collect();
    deleted.sort();
    ensure!(deleted.into_iter().eq(&keys), "the watch saw other changes");
    ensure!(largest_commit(&events) == MANY, "the middle shard took several commits");
    let old: Vec<Entry> = snapshot.scan().prefix("k/").stream().try_collect().await?;
    ensure!(old.iter().map(|entry| &entry.key).eq(&keys) && old.iter().all(|entry| entry.value == "v"));

    // The lease no longer owns the key that was deleted.
    keyspace.put("k/00200", "new").await?;
    keyspace.revoke_lease(lease).await?;
    await_deleted(&keyspace, "k0").await?;
    ensure!(content(&keyspace, "k").await?.into_keys().eq(["k", "k/00200"]));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_keep_reserved_keys_and_delete_the_keys_between_them() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let keyspace = site.keyspace("sorted", "--range").await?;
    let lease = keyspace.lease(HOUR).grant().await?;
    let lock = keyspace.lock("job").ttl(HOUR).await?;
    keyspace
        .batch()
        .put("consumer:{group}", "1 ")
        .put("consumer:{group}:part:0", "v")
        .put("replicate:state", "v")
        .await?;
    let reserved = content(&keyspace, "").await?;

    fill(&keyspace, "a/", MANY).await?;
    keyspace.put("a/expired", "v").ttl(Duration::from_millis(1)).await?;
    await_deleted(&keyspace, "a/expired").await?;
    let between: [&[u8]; 7] = [b"consumer:", b"d", b"lease;", b"locker", b"replicate:state2", b"z", b"\xff\xff"];
    for lookalikes in [&[][..], &["lease:car", "consumer:{42}", "lock:{7}:battery"][..]] {
        let keys = between.into_iter().chain(lookalikes.iter().copied().map(str::as_bytes));
        keys.clone().fold(keyspace.batch(), |batch, key| batch.put(key.to_vec(), "v")).await?;
        let result = keyspace.delete_all().await?;
        ensure!(result.deleted == (MANY + keys.count()) as u64, "{result:?}");
        let left = content(&keyspace, "").await?;
        ensure!(left.keys().eq(reserved.keys()), "{left:?}");
        fill(&keyspace, "a/", MANY).await?;
    }

    // The request that nodes send to each other is refused if its range includes reserved keys.
    let mut kv = raw::kv(&site.cluster.node(1).address()).await?;
    expect_refusal(kv.delete_range(tombstone("a", "z")).await, "cursor")?;
    ensure!(keyspace.renew_lease(lease).await? == Some(HOUR), "the lease has ended");
    ensure!(lock.guard(keyspace.batch().put("guarded", "v")).await?.applied(), "the lock is lost");
    lock.release().await?;
    site.cluster.finish().await
}

fn step(sequence: u64, cursor: Bytes) -> DeleteRangeRequest {
    let header = in_session("sorted", sequence);
    DeleteRangeRequest { header, prefix: "k/".into(), cursor, ..DeleteRangeRequest::default() }
}

fn tombstone(start: &'static str, end: &'static str) -> DeleteRangeRequest {
    let header = in_session("sorted", 1).map(|header| RequestHeader { maintenance: true, ..header });
    let cursor = "tombstone".into();
    DeleteRangeRequest { header, start: start.into(), end: end.into(), cursor, ..DeleteRangeRequest::default() }
}

/// Sends a step until it succeeds, and returns the response without its header.
async fn send(node: &NodeProcess, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    let attempt = || async { Ok(raw::kv(&node.address()).await?.delete_range(request.clone()).await?.into_inner()) };
    Ok(DeleteRangeResponse { header: None, ..wait::until("a step", HANG_TIMEOUT, attempt).await? })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_tombstone_counts_once_after_a_split_a_merge_and_a_failover() -> Result<()> {
    let mut site = Site::start(Settings::default().shards(1)).await?;
    let keyspace = site.keyspace("sorted", "--range").await?;
    fill(&keyspace, "k/", MANY).await?;
    let mut request = step(1, Bytes::new());
    let mut first = DeleteRangeResponse::default();
    for sequence in 1.. {
        request = step(sequence, first.cursor);
        first = send(site.cluster.node(1), &request).await?;
        if first.deleted > 0 || first.cursor.is_empty() {
            break;
        }
    }
    ensure!(first.deleted == MANY as u64, "{first:?}");

    fill(&keyspace, "k/", 200).await?;
    let mut admin = site.cluster.admin().await?;
    let shard = *admin.shard_ids("sorted").await?.first().context("a shard")?;
    for stage in ["unchanged", "split", "merged", "failed over"] {
        match stage {
            // The tombstone's first key moves to the new shard.
            "split" => drop(admin.split_and_wait(shard, "k").await?),
            "merged" => site.merge_all("sorted").await?,
            "failed over" => {
                let leader = admin.leader(shard).await?;
                site.cluster.node_mut(leader.try_into()?).kill().await?;
            }
            _ => {}
        }
        for node in site.cluster.nodes().filter(|node| node.is_started()) {
            let again = send(node, &request).await?;
            ensure!(again == first, "{stage}: {again:?}, not {first:?}");
        }
    }
    ensure!(keyspace.scan().count().await? == 200, "a repeated step deleted new keys");
    site.cluster.start_missing().await?;
    site.cluster.finish().await
}

/// Before every step, the writer appends a key, recreates the first one and overwrites an old key of the second shard.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_neither_prolongs_a_large_deletion_nor_saves_a_key_by_overwriting_it() -> Result<()> {
    const STEPS_MAX: u64 = 20;
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let keyspace = site.keyspace("sorted", "--range --split k/z").await?;
    fill(&keyspace, "k/", MANY).await?;
    keyspace.put("k/z", "v").await?;
    let mut cursor = Bytes::new();
    for sequence in 1.. {
        ensure!(sequence <= STEPS_MAX, "the deletion does not end");
        keyspace.batch().put("k/00000", "new").put(format!("k/new/{sequence:02}"), "new").await?;
        keyspace.batch().require_exists("k/z").put("k/z", "new").await?;
        cursor = send(site.cluster.node(1), &step(sequence, cursor)).await?.cursor;
        if cursor.is_empty() {
            break;
        }
    }
    let left = content(&keyspace, "").await?;
    ensure!(left.keys().all(|key| key == "k/00000" || key.starts_with(b"k/new/")), "{left:?}");

    let mut existing = left.len() + fill(&keyspace, "k/old/", MANY).await?.len();
    let is_done = AtomicBool::new(false);
    let write = async {
        while !is_done.load(Ordering::Relaxed) {
            keyspace.put(format!("k/p/{existing:09}"), "v").await?;
            existing += 1;
        }
        anyhow::Ok(())
    };
    let delete = async {
        let result = timeout(HANG_TIMEOUT, keyspace.delete_prefix("k/")).await.context("the deletion does not end")?;
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(result?.deleted)
    };
    let ((), deleted) = tokio::try_join!(write, delete)?;
    let left = keyspace.scan().count().await?;
    ensure!(deleted + left == existing as u64, "{existing} written, {deleted} deleted, {left} left");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_uses_batches_until_the_upgrade_is_finished() -> Result<()> {
    let mut site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    site.cluster.kill_all().await?;
    site.cluster.node(1).wipe()?;
    site.cluster.node_mut(1).set_known_level(Some(RANGE_TOMBSTONES - 1));
    site.cluster.restart(1).await?;
    site.cluster.node_mut(1).stop().await?;
    site.cluster.node_mut(1).set_known_level(None);
    site.cluster.restart(1).await?;
    site.client = site.cluster.client().await?;
    let keyspace = site.keyspace("sorted", "--range").await?;
    let takes_one_commit = async || {
        fill(&keyspace, "k/", MANY).await?;
        let mut watch = keyspace.watch().await?;
        ensure!(keyspace.delete_prefix("k/").await?.deleted == MANY as u64);
        Ok(largest_commit(&events(&mut watch, MANY).await?) == MANY)
    };
    ensure!(!takes_one_commit().await?, "a tombstone was sent before its feature level");
    let mut kv = raw::kv(&site.cluster.node(1).address()).await?;
    expect_refusal(kv.delete_range(tombstone("k", "l")).await, "kvctl upgrade finish")?;

    site.run("upgrade finish").await?;
    wait::until("a deletion to use a tombstone", HANG_TIMEOUT, || async {
        takes_one_commit().await?.then_some(()).context("the deletion took several commits")
    })
    .await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_after_a_large_deletion_finds_its_key_in_one_page() -> Result<()> {
    // This many point deletions would end a page (`bounded_work`). Without a flush, no compaction removes them.
    const KEYS: usize = 36_000;
    let site = Site::start(Settings::default().nodes(1).shards(1).line("flush_interval = \"1h\"")).await?;
    let keyspace = site.keyspace("sorted", "--range").await?;
    keyspace.batch().put("a", "v").put("z", "v").await?;
    fill(&keyspace, "gone/", KEYS).await?;
    let deleted = site.run("-k sorted del --start gone/ --end gone0 --yes -o json").await?;
    ensure!(serde_json::from_str::<serde_json::Value>(&deleted)?.get("deleted") == Some(&KEYS.into()), "{deleted}");
    for (scan, key) in [(keyspace.scan().start("b"), "z"), (keyspace.scan().end("y").reverse(), "a")] {
        let page = scan.limit(1).page(None).await?;
        ensure!(page.entries.iter().map(|entry| &entry.key).eq([key]), "{page:?}");
    }
    site.cluster.finish().await
}

/// Returns the total size of a node's files with this extension.
fn stored_bytes(node: &NodeProcess, extension: &str) -> Result<u64> {
    let files = files_below(&node.data_dir())?.into_iter().filter(|file| file.extension() == Some(extension.as_ref()));
    // Compactions delete files meanwhile.
    Ok(files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum())
}

/// Writes random values, which do not compress, below `k/`.
async fn fill_random(keyspace: &Keyspace, count: usize, value_bytes: usize) -> Result<()> {
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    let numbers: Vec<usize> = (0..count).collect();
    for numbers in numbers.chunks((1 << 20) / value_bytes) {
        let mut batch = keyspace.batch();
        for number in numbers {
            let mut value = vec![0_u8; value_bytes];
            random.fill(&mut value[..]);
            batch = batch.put(format!("k/{number:05}"), value);
        }
        batch.await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_disk_space_of_a_large_deletion_is_reclaimed_automatically() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1).line("flush_interval = \"500ms\"")).await?;
    let node = site.cluster.node(1);
    for (extension, count, value_bytes) in [("sst", 20_000, 1 << 10), ("blob", 5000, 8 << 10)] {
        let keyspace = site.keyspace(extension, "--range").await?;
        fill_random(&keyspace, count, value_bytes).await?;
        let written = (count * value_bytes) as u64;
        let await_size = async |goal: &str, is_reached: &dyn Fn(u64) -> bool| {
            wait::until(&format!("{extension} files to {goal}"), HANG_TIMEOUT, || async {
                let stored = stored_bytes(node, extension)?;
                ensure!(is_reached(stored), "they have {stored} bytes, and {written} were written");
                Ok(())
            })
            .await
        };
        await_size("hold the values", &|stored| stored >= written).await?;
        let kept = count / 10;
        let result = keyspace.delete_range("k/", format!("k/{:05}", count - kept)).await?;
        ensure!(result.deleted == (count - kept) as u64, "{result:?}");
        await_size("shrink", &|stored| stored < written / 3).await?;
        let left = content(&keyspace, "").await?;
        ensure!(left.len() == kept && left.values().all(|value| value.len() == value_bytes));
    }
    site.cluster.finish().await
}
