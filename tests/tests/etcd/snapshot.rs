//! Maintenance.Snapshot streams one state of a store, in a file that kv's own import reads.
//!
//! Not here: etcd's tools, and a real etcd that starts from the file (`tests/etcd/test_migration.py`).

use std::io::Cursor;

use anyhow::{Result, ensure};
use kv_dumps::etcd::Reader;
use kv_proto::etcd::LEASE_SECONDS_MAX;
use kv_proto::levels::ETCD_COPIES;
use kv_tests::cluster::Cluster;
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::request_op::Request;
use kv_workloads::etcd::{EtcdClient, SnapshotStream, pb, revision_of};
use tokio::time::timeout;
use tonic::Code;

use super::support::{
    LEASE, STORE, anonymous, connect, create, deletion, denied, fill, largest_value, one_node, prints, range, run,
};
use super::users::{create_user, log_in};

type SnapshotReader = Reader<Cursor<Vec<u8>>>;

/// Receives the rest of a file, and checks the announced sizes and the checksum.
async fn receive_rest(first: pb::SnapshotResponse, mut stream: SnapshotStream) -> Result<SnapshotReader> {
    let mut file = first.blob.to_vec();
    let length = file.len() as u64 + first.remaining_bytes;
    while file.len() as u64 <= length {
        let part = timeout(HANG_TIMEOUT, stream.receive()).await??;
        file.extend_from_slice(&part.blob);
        ensure!(part.remaining_bytes == length.saturating_sub(file.len() as u64));
    }
    let reader = Reader::new(Cursor::new(file))?;
    ensure!(reader.summary().has_checksum && reader.revision() == revision_of(first.header));
    Ok(reader)
}

async fn save(etcd: &EtcdClient) -> Result<SnapshotReader> {
    let mut stream = timeout(HANG_TIMEOUT, etcd.snapshot()).await??;
    receive_rest(timeout(HANG_TIMEOUT, stream.receive()).await??, stream).await
}

/// Requires exactly these keys, in the order of their revisions.
fn check_keys(mut file: SnapshotReader, mut expected: pb::RangeResponse) -> Result<()> {
    ensure!(file.revision() == revision_of(expected.header), "the file has revision {}", file.revision());
    expected.kvs.sort_by_key(|kv| kv.mod_revision);
    for kv in expected.kvs.into_iter().rev() {
        let found = file.next_key()?.map(|found| {
            (found.key, found.value, found.create_revision, found.version, found.lease.map_or(0, |lease| lease.id))
        });
        let expected = (kv.key, kv.value, kv.create_revision, kv.version, kv.lease);
        ensure!(found == Some(expected), "a key of revision {} differs", kv.mod_revision);
    }
    ensure!(file.next_key()?.is_none(), "the file has further keys");
    Ok(())
}

/// Writes 12 MB of key names, which need several passes, in another order than that of the names.
async fn put_long_keys(etcd: &EtcdClient) -> Result<()> {
    for batch in 0..30 {
        let put = |number| {
            let put = pb::PutRequest { key: format!("/{number}/{batch:-<4000}").into(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        etcd.call(pb::TxnRequest { success: (0..100).map(put).collect(), ..Default::default() }).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_snapshot_holds_little_memory_and_keeps_its_state_through_writes_and_compaction() -> Result<()> {
    let cluster = Cluster::start(one_node().line("memory_budget = \"128MiB\"")).await?;
    let etcd = create(&cluster, "--retention 1s").await?;
    let large = largest_value(1);
    for number in 0..16 {
        etcd.put(&format!("/large/{number}"), large.clone()).await?;
    }
    put_long_keys(&etcd).await?;
    fill(&etcd).await?;
    etcd.call(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    etcd.call(deletion("/7/")).await?;
    let expected = etcd.call(range("/")).await?;

    let mut stream = connect(&cluster, 1).await?.snapshot().await?;
    let first = timeout(HANG_TIMEOUT, stream.receive()).await??;
    etcd.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    etcd.call(pb::LeaseGrantRequest { id: 8, ttl: 600 }).await?;
    etcd.call(deletion("/9")).await?;
    let revision = etcd.put("/small", "later").await?;
    wait::until("the retention to pass the snapshot", HANG_TIMEOUT, || async {
        etcd.put("/new", "v").await?;
        let read = etcd.call(pb::RangeRequest { revision, ..range("/small") }).await;
        ensure!(read.is_err_and(|status| status.code() == Code::OutOfRange));
        Ok(())
    })
    .await?;
    wait::until("the pin to be listed", HANG_TIMEOUT, || prints(&cluster, "disk", 0, "etcd snapshot")).await?;
    let metrics = Exposition::parse(&http::get(&cluster.node(1).http_address(), "/metrics").await?.1)?;
    let held = metrics.value("kv_memory_account_bytes", &[("class", "responses")])?;
    ensure!((1e6..10e6).contains(&held), "the snapshot holds {held} bytes");

    let file = receive_rest(first, stream).await?;
    let mut leases: Vec<_> = file.leases().map(|(id, ttl)| (id, ttl.as_secs().cast_signed())).collect();
    leases.sort_unstable();
    ensure!(leases == [(LEASE, LEASE_SECONDS_MAX), (7, 600)], "{leases:?}");
    check_keys(file, expected)?;
    wait::until("the pin to end", HANG_TIMEOUT, || async {
        ensure!(!run(&cluster, "disk", 0).await?.contains("etcd snapshot"));
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_an_encrypted_store_needs_read_on_all_keys_and_is_audited() -> Result<()> {
    let cluster = Cluster::start(one_node().secure().encrypted()).await?;
    let operator = create(&cluster, "--audit writes").await?;
    create_user(&cluster, "ann", &["read:store"]).await?;
    create_user(&cluster, "bob", &["read:store:/", "write:store"]).await?;
    let anonymous = anonymous(&cluster, STORE).await?;
    ensure!(anonymous.snapshot().await.is_err());
    denied("a snapshot", log_in(&anonymous, "bob").await?.snapshot().await)?;

    let ann = log_in(&anonymous, "ann").await?;
    check_keys(save(&ann).await?, operator.call(range("/")).await?)?;
    fill(&operator).await?;
    check_keys(save(&ann).await?, operator.call(range("/")).await?)?;
    for user in ["ann", "bob"] {
        let query = format!("audit query {user} --word --only store");
        wait::until("the audit event", HANG_TIMEOUT, || prints(&cluster, &query, 0, "etcd_snapshot")).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_serves_a_snapshot() -> Result<()> {
    let cluster = Cluster::start(one_node().nodes(3)).await?;
    let etcd = create(&cluster, "--replicas 1").await?;
    fill(&etcd).await?;
    for node in 1..=3 {
        check_keys(save(&connect(&cluster, node).await?).await?, etcd.call(range("/")).await?)?;
    }
    cluster.finish().await
}

/// An older leader cannot serve the read that makes the snapshot include every acknowledged write.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_refused_below_its_feature_level() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(ETCD_COPIES - 1));
    cluster.restart(1).await?;
    let etcd = create(&cluster, "").await?;
    let refusal = save(&etcd).await.err().map(|error| error.to_string());
    ensure!(refusal.as_ref().is_some_and(|text| text.contains("kvctl upgrade finish")), "{refusal:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_counts_as_one_operation_of_a_rate_limit() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    etcd.put("/small", "v").await?;
    run(&cluster, "tenant update shop --ops 1", 0).await?;
    wait::until("one of two snapshots to be refused", HANG_TIMEOUT, || async {
        let (first, second) = tokio::join!(save(&etcd), save(&etcd));
        let refusal = first.err().xor(second.err());
        ensure!(refusal.as_ref().is_some_and(|error| error.to_string().contains("too many requests")), "{refusal:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_repeated_scans_of_a_snapshot_wait_for_a_rate_limit() -> Result<()> {
    let cluster = Cluster::start(one_node().line("memory_budget = \"128MiB\"")).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    put_long_keys(&etcd).await?;
    fill(&etcd).await?;
    let expected = etcd.call(range("/")).await?;
    let mut stream = etcd.snapshot().await?;
    let first = timeout(HANG_TIMEOUT, stream.receive()).await??;
    run(&cluster, "tenant update shop --ops 1", 0).await?;
    let lift_limit = async {
        wait::until("a scan to reach the limit", HANG_TIMEOUT, || async {
            ensure!(cluster.rate_limited_requests(1).await? > 0);
            Ok(())
        })
        .await?;
        run(&cluster, "tenant update shop --ops 0", 0).await
    };
    let (file, _) = tokio::try_join!(receive_rest(first, stream), lift_limit)?;
    check_keys(file, expected)?;
    cluster.finish().await
}
