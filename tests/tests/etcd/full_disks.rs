//! The old versions of deleted values never fill a disk: a deletion is refused, or its replica waits for the space.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use kv_tests::clients::kvctl::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, logs};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, pb};

use super::support::{LEASE, STORE, connect, create, deletion, largest_value, one_node, range, run};

const PREFIX: &str = "/gone/";
const WAITING_REPLICAS: &str = "kv_disk_waiting_replicas";

/// The number of values in the store whose replica must wait.
const WAITING_VALUES: u64 = 20;

/// Starts nodes on small disks, whose logs hold no space that a purge could free. Returns `None` after reporting a skip.
async fn start(settings: Settings, free_min_mib: u64) -> Result<Option<Cluster>> {
    let lines = ["disk_check_interval = \"100ms\"", "log_bytes_kept = \"1MiB\"", "flush_interval = \"1s\""];
    let settings = lines.into_iter().fold(settings, Settings::line).breakable();
    let settings = settings.line(format!("disk_free_min = \"{free_min_mib}MiB\""));
    let cluster = Cluster::start(settings.expect("WARN").expect("ERROR*the node*refuses")).await?;
    if cluster.disk(1).is_none() {
        kv_tier::skip("a full disk needs permission to mount a tmpfs")?;
        cluster.finish().await?;
        return Ok(None);
    }
    Ok(Some(cluster))
}

/// Attaches `count` values of 1.5 MiB to the lease.
async fn put_values(etcd: &EtcdClient, count: u64) -> Result<()> {
    for number in 0..count {
        let key = format!("{PREFIX}{number}").into();
        let put = pb::PutRequest { key, value: largest_value(number), lease: LEASE, ..Default::default() };
        wait::until("a put", HANG_TIMEOUT, || async { Ok(etcd.call(put.clone()).await?) }).await?;
    }
    Ok(())
}

async fn leave_free(cluster: &Cluster, free_mib: u64) -> Result<()> {
    run(cluster, "compact", 0).await?;
    (1..=cluster.nodes().count()).try_for_each(|node| cluster.disk(node).context("a disk")?.fill_until_free(free_mib))
}

/// Waits until the local replica of the client's node has this many values.
async fn await_values(etcd: &EtcdClient, count: u64) -> Result<()> {
    wait::until("the expected number of values", HANG_TIMEOUT, || async {
        let found = etcd.call(pb::RangeRequest { count_only: true, serializable: true, ..range(PREFIX) }).await?.count;
        ensure!(found.cast_unsigned() == count, "{found} instead of {count}");
        Ok(())
    })
    .await
}

async fn await_gauge(cluster: &Cluster, name: &str, expected: u64) -> Result<()> {
    wait::until(name, HANG_TIMEOUT, || async {
        let found = cluster.counter_total(name).await?;
        ensure!(found == expected, "{found} instead of {expected}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_deletions_and_revocations_are_refused_unless_they_fit_together() -> Result<()> {
    const STORES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    const VALUES: u64 = 10;
    let settings = STORES.into_iter().fold(Settings::default().shards(1), Settings::etcd_port);
    let Some(cluster) = start(settings, 64).await? else { return Ok(()) };
    cluster.client().await?.put("unrelated", "value").await?;
    let mut stores = Vec::new();
    for name in STORES {
        run(&cluster, &format!("keyspace create {name} --etcd"), 0).await?;
        let etcd = cluster.etcd_client(1, name).await?;
        wait::until("the store to serve", HANG_TIMEOUT, || async { Ok(etcd.get("any").await?) }).await?;
        etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: 3600 }).await?;
        stores.push(etcd);
    }
    try_join_all(stores.iter().map(|etcd| put_values(etcd, VALUES))).await?;
    for name in STORES {
        for node in 1..=3 {
            await_values(&cluster.etcd_client(node, name).await?, VALUES).await?;
        }
    }
    // Each store needs 15 MiB, and all of them 90 MiB.
    leave_free(&cluster, 76).await?;

    let results = join_all(stores.iter().enumerate().map(|(number, etcd)| async move {
        if number % 2 == 0 {
            etcd.call(deletion(PREFIX)).await.map(drop)
        } else {
            etcd.call(pb::LeaseRevokeRequest { id: LEASE }).await.map(drop)
        }
    }))
    .await;
    ensure!(results.iter().any(Result::is_ok) && results.iter().any(Result::is_err), "{results:?}");
    for (name, result) in STORES.into_iter().zip(&results) {
        ensure!(result.as_ref().err().is_none_or(|refusal| refusal.message().contains("space")), "{result:?}");
        for node in 1..=3 {
            await_values(&cluster.etcd_client(node, name).await?, if result.is_ok() { 0 } else { VALUES }).await?;
        }
    }
    await_gauge(&cluster, "kv_disk_reserved_bytes", 0).await?;
    ensure!(cluster.client().await?.get("unrelated").await?.is_some());
    cluster.finish().await
}

/// Starts one node, and grants the lease of its store.
async fn start_one_store(ttl: i64) -> Result<Option<(Cluster, EtcdClient)>> {
    let settings = one_node().expect("ERROR*a replica stays behind for lack of disk space");
    let Some(cluster) = start(settings, 4).await? else { return Ok(None) };
    let etcd = create(&cluster, "").await?;
    etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl }).await?;
    Ok(Some((cluster, etcd)))
}

/// Stores 30 MiB of values, and leaves too little space for their old versions.
async fn fill_store(cluster: &Cluster, etcd: &EtcdClient) -> Result<()> {
    put_values(etcd, WAITING_VALUES).await?;
    leave_free(cluster, 20).await
}

/// Frees the disk, after which the waiting deletion must be applied.
async fn finish_deletion(cluster: Cluster) -> Result<()> {
    cluster.disk(1).context("a disk")?.empty()?;
    await_values(&connect(&cluster, 1).await?, 0).await?;
    await_gauge(&cluster, WAITING_REPLICAS, 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_deletion_without_space_stops_only_its_shard_even_across_a_restart() -> Result<()> {
    let Some((mut cluster, etcd)) = start_one_store(3600).await? else { return Ok(()) };
    fill_store(&cluster, &etcd).await?;
    // The leader reserves nothing for a native batch.
    let store = cluster.client().await?.keyspace(STORE);
    let batch = (0..WAITING_VALUES).fold(store.batch(), |batch, number| batch.delete(format!("{PREFIX}{number}")));
    let deletion = async { batch.await };
    tokio::select! {
        Ok(_) = deletion => bail!("the batch was applied without the space"),
        waits = await_gauge(&cluster, WAITING_REPLICAS, 1) => waits?,
    }
    cluster.client().await?.put("before", "the restart").await?;

    ensure!(cluster.node_mut(1).stop().await?.success());
    cluster.restart(1).await?;
    await_gauge(&cluster, WAITING_REPLICAS, 1).await?;
    ensure!(logs::contains(&cluster.node(1).log(), "too little disk space to replay the log")?);
    cluster.client().await?.put("after", "the restart").await?;
    finish_deletion(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: waits for a lease to expire, and for doctor to report the stall"]
async fn a_lease_that_expires_without_space_for_its_values_waits_and_doctor_names_the_cause() -> Result<()> {
    let Some((cluster, etcd)) = start_one_store(20).await? else { return Ok(()) };
    let renewals = async {
        loop {
            ensure!(etcd.keep_alive(LEASE).await?.receive().await?.ttl > 0, "the lease has expired early");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        filled = fill_store(&cluster, &etcd) => filled?,
        failed = renewals => return failed,
    }
    await_gauge(&cluster, WAITING_REPLICAS, 1).await?;
    wait::until("doctor to name the cause", HANG_TIMEOUT, || async {
        let report = kvctl(&cluster.endpoints(), &["doctor"]).await?.stdout;
        ensure!(report.contains("\"replication\"") && report.contains("MiB of free disk space"), "{report}");
        Ok(())
    })
    .await?;
    finish_deletion(cluster).await
}
