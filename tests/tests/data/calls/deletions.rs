//! A range deletion deletes exactly its range. It is atomic within the documented limits, and complete beyond them.
//!
//! It terminates despite concurrent writers, and keeps leases, locks and consumers. A step that a client repeats or
//! alters deletes no other key.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_client::{Entry, Keyspace};
use kv_proto::pb::v1::{DeleteRangeRequest, ListRoutesRequest, RequestHeader};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use tokio::time::timeout;
use tonic::Code;

use super::{expect_refusal, fill, in_session};
use crate::combinations::site::{HOUR, Site, content, events, report};

/// The documented limits of an atomic deletion.
const ATOMIC_KEYS_MAX: usize = 4095;
const ATOMIC_SHARDS_MAX: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn a_range_deletion_is_atomic_within_its_limits_and_complete_beyond_them() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1)).await?;
    let hashed = site.client.keyspace("default");
    let sorted = site.keyspace("sorted", "--range --split k/02000").await?;
    let splits: Vec<String> = (1..=ATOMIC_SHARDS_MAX).map(|number| format!("--split k/{number:05}")).collect();
    let wide = site.keyspace("wide", &format!("--range {}", splits.join(" "))).await?;
    let mut results = Vec::new();
    for (keyspace, limit) in [(&hashed, ATOMIC_KEYS_MAX), (&sorted, ATOMIC_KEYS_MAX), (&wide, ATOMIC_SHARDS_MAX)] {
        for count in [limit, limit + 1, 3 * limit] {
            let result = deletes_exactly(keyspace, count, count <= limit).await;
            results.push(result.with_context(|| format!("{count} keys in {}", keyspace.name())));
        }
    }
    report(results)?;

    // One key is left, but a serializable deletion would have to lock the empty shards too.
    let sparse = wide.delete_prefix("k/").await?;
    ensure!(sparse.deleted == 1 && !sparse.atomic, "{sparse:?}");
    for keyspace in [&hashed, &sorted] {
        let empty = keyspace.delete_range("k/", "k/03").await?;
        ensure!(empty.deleted == 0 && empty.atomic && empty.version.0 == 0, "{empty:?}");
    }
    site.cluster.finish().await
}

/// Deletes a range of `count` keys, which has a neighbour on each side.
async fn deletes_exactly(keyspace: &Keyspace, count: usize, is_atomic: bool) -> Result<()> {
    let mut keys = fill(keyspace, "k/", count + 1).await?;
    let end = keys.pop().context("a key")?;
    keyspace.put("k", "v").await?;
    let mut watch = keyspace.watch().await?;
    ensure!(keyspace.delete_range("k/", &end).dry_run().await?.deleted == count as u64);
    ensure!(keyspace.scan().start("k/").end(&end).count().await? == count as u64);
    let result = keyspace.delete_range("k/", &end).await?;
    ensure!(result.deleted == count as u64 && result.atomic == is_atomic, "{result:?}");
    ensure!(
        content(keyspace, "").await?.into_keys().eq(["k", end.as_str()]),
        "the remaining keys are not exactly the two neighbours"
    );

    let events = events(&mut watch, count).await?;
    let deleted: BTreeSet<&Bytes> =
        events.iter().filter(|event| event.value().is_none()).map(|event| event.key()).collect();
    ensure!(deleted.into_iter().eq(&keys), "the watch saw other changes");
    let in_last_commit = events.iter().filter(|event| event.version() == result.version).count();
    ensure!(in_last_commit >= if is_atomic { count } else { 1 }, "{in_last_commit} events belong to {result:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_deletion_terminates_despite_writers_and_counts_each_key_once() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let hashed = site.keyspace("hashed", "--shards 3 --retention 1h").await?;
    let sorted = site.keyspace("sorted", "--range --split k/m --retention 1h").await?;
    report([
        deletes_beside_a_writer(&sorted, "k/", true).await.context("range keyspace"),
        deletes_beside_a_writer(&hashed, "{tag}/", true).await.context("hash tag"),
        deletes_beside_a_writer(&hashed, "k/", false).await.context("hash keyspace"),
    ])?;
    site.cluster.finish().await
}

/// Two deleters compete while a writer creates pairs of keys.
async fn deletes_beside_a_writer(keyspace: &Keyspace, prefix: &str, is_serializable: bool) -> Result<()> {
    const OLD_KEYS: usize = 10;
    let rounds = choose(8, 80);
    let is_done = AtomicBool::new(false);
    let write = async {
        let mut written = 0;
        while !is_done.load(Ordering::Relaxed) {
            keyspace.batch().put(format!("{prefix}a{written}"), "v").put(format!("{prefix}z{written}"), "v").await?;
            written += 2;
        }
        anyhow::Ok(written)
    };
    let delete = async {
        let old = format!("{prefix}old/");
        let mut deleted = 0;
        for _ in 0..rounds {
            fill(keyspace, &old, OLD_KEYS).await?;
            let deleters = try_join_all((0..2).map(|_| keyspace.delete_prefix(prefix).into_future()));
            for result in timeout(HANG_TIMEOUT, deleters).await.context("a deletion does not end")?? {
                deleted += usize::try_from(result.deleted)?;
                if is_serializable && result.atomic && result.deleted > 0 {
                    let scan = keyspace.as_of(result.version).scan().prefix(prefix);
                    let left: Vec<Entry> = scan.stream().try_collect().await?;
                    ensure!(left.is_empty(), "{result:?} left {left:?}");
                }
            }
            ensure!(content(keyspace, &old).await?.is_empty(), "a key from before the deletion is left");
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(deleted)
    };
    let (written, deleted) = tokio::try_join!(write, delete)?;
    let left = content(keyspace, prefix).await?.len();
    ensure!(deleted + left == written + rounds * OLD_KEYS, "{written} written, {deleted} deleted, {left} left");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_or_altered_deletion_steps_spare_other_keys_leases_locks_and_consumers() -> Result<()> {
    let site = Site::start(Settings::default()).await?;
    let sorted = site.keyspace("sorted", "--range --split again/00005").await?;
    let mut results = Vec::new();
    for keyspace in [site.client.keyspace("default"), sorted] {
        let scenarios = [
            a_repeated_step_deletes_nothing_more(&site, &keyspace).await.context("repeated step"),
            a_cursor_reaches_no_key_outside_the_bounds(&site, &keyspace).await.context("altered cursor"),
            coordination_state_stays(&keyspace).await.context("leases, locks and consumers"),
        ];
        results.push(report(scenarios).context(keyspace.name().to_owned()));
    }
    report(results)?;
    site.cluster.finish().await
}

fn step(keyspace: &Keyspace, sequence: u64, prefix: &'static str, cursor: Bytes) -> DeleteRangeRequest {
    let header = in_session(keyspace.name(), sequence);
    DeleteRangeRequest { header, prefix: prefix.into(), cursor, ..DeleteRangeRequest::default() }
}

async fn a_repeated_step_deletes_nothing_more(site: &Site, keyspace: &Keyspace) -> Result<()> {
    let mut kv = raw::kv(&site.cluster.node(1).address()).await?;
    fill(keyspace, "again/", 10).await?;
    let listed = kv.delete_range(step(keyspace, 1, "again/", Bytes::new())).await?.into_inner();
    let request = step(keyspace, 2, "again/", listed.cursor);
    let first = kv.delete_range(request.clone()).await?.into_inner();
    ensure!(first.deleted == 10 && first.atomic && first.cursor.is_empty(), "{first:?}");

    fill(keyspace, "again/", 200).await?;
    for stage in ["unchanged", "split", "merged"] {
        match stage {
            "split" => site.split_all(keyspace.name()).await?,
            "merged" => site.merge_all(keyspace.name()).await?,
            _ => {}
        }
        for node in site.cluster.nodes() {
            let send = || async { Ok(raw::kv(&node.address()).await?.delete_range(request.clone()).await?) };
            let mut again = wait::until("the repeated step", HANG_TIMEOUT, send).await?.into_inner();
            again.header = first.header;
            ensure!(again == first, "{stage} shards: {again:?}, not {first:?}");
        }
    }

    // The remaining calls are not retried, and a node that has not learned of the last merge would refuse them.
    for node in site.cluster.nodes() {
        let has_one_route = || async {
            let request = ListRoutesRequest { header: request.header.clone() };
            let routes = raw::kv(&node.address()).await?.list_routes(request).await?.into_inner().shards;
            ensure!(routes.len() == 1, "{routes:?}");
            Ok(())
        };
        wait::until("every node to know of the merges", HANG_TIMEOUT, has_one_route).await?;
    }
    let header = request.header.map(|header| RequestHeader { session: None, ..header });
    let whole = kv.delete_range(DeleteRangeRequest { header, cursor: Bytes::new(), ..request }).await?.into_inner();
    ensure!(whole.deleted == 200 && whole.cursor.is_empty(), "one step without a session: {whole:?}");
    Ok(())
}

async fn a_cursor_reaches_no_key_outside_the_bounds(site: &Site, keyspace: &Keyspace) -> Result<()> {
    let mut kv = raw::kv(&site.cluster.node(1).address()).await?;
    // The prefixes differ in one bit.
    keyspace.batch().put("b/key", "v").put("c/key", "v").await?;
    let own = kv.delete_range(step(keyspace, 3, "b/", Bytes::new())).await?.into_inner().cursor;
    let foreign = kv.delete_range(step(keyspace, 4, "c/", Bytes::new())).await?.into_inner().cursor;
    expect_refusal(kv.delete_range(step(keyspace, 5, "b/", foreign)).await, "cursor")?;
    let altered = (0..own.len()).flat_map(|position| {
        let flip = |(index, byte): (usize, &u8)| byte ^ u8::from(index == position);
        [own.slice(..position), own.iter().enumerate().map(flip).collect()]
    });
    for (sequence, cursor) in (6..).zip(altered) {
        let result = kv.delete_range(step(keyspace, sequence, "b/", cursor.clone())).await;
        ensure!(!result.is_err_and(|status| status.code() == Code::Internal), "{cursor:?} is an internal error");
        ensure!(keyspace.get("c/key").await?.is_some(), "{cursor:?} deleted a key outside the prefix");
    }
    Ok(())
}

async fn coordination_state_stays(keyspace: &Keyspace) -> Result<()> {
    keyspace.delete_all().await?;
    let lease = keyspace.lease(HOUR).grant().await?;
    let lock = keyspace.lock("job").ttl(HOUR).await?;
    keyspace.batch().put_leased("attached", "v", lease).put("locker", "v").put("z", "v").await?;
    let consumer = keyspace.consumer("group").prefix("z").parts(1).lease(HOUR).await?;
    ensure!(keyspace.delete_all().dry_run().await?.deleted == 3);
    ensure!(keyspace.delete_all().await?.deleted == 3);

    ensure!(keyspace.renew_lease(lease).await? == Some(HOUR), "the lease has ended");
    ensure!(lock.guard(keyspace.batch().put("guarded", "v")).await?.applied(), "the lock is lost");
    let delivery = timeout(HANG_TIMEOUT, consumer.next()).await??;
    ensure!(matches!(delivery.events(), [event] if event.value().is_none()), "{delivery:?}");
    delivery.acknowledge().await?;
    consumer.leave().await;
    Ok(lock.release().await?)
}
