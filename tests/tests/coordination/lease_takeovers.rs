//! A write with a lease that has ended replaces no key of another owner.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::{BatchResult, Keyspace};
use kv_proto::errors::Outcome;
use kv_proto::ids::LeaseId;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;

const HOUR: Duration = Duration::from_secs(3600);

/// Key `a` is in the shard of the leases, and key `z` is not.
async fn create(cluster: &Cluster) -> Result<Keyspace> {
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", "app", "--range", "--split", "r"], 0).await?;
    Ok(cluster.client().await?.keyspace("app"))
}

fn expect_refusal<T>(result: kv_client::Result<T>, ended: LeaseId) -> Result<()> {
    let error = result.err().context("a write with an ended lease succeeded")?;
    ensure!(error.to_string().contains(&format!("lease {ended}, which has ended")), "{error}");
    ensure!(error.outcome() == Outcome::NotApplied, "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_with_an_ended_lease_replaces_no_other_key() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let app = create(&cluster).await?;
    let ended = app.lease(HOUR).grant().await?;
    let live = app.lease(HOUR).grant().await?;
    app.revoke_lease(ended).await?;
    app.put("a", "permanent").await?;
    app.put("z", "live").lease(live).await?;

    for key in ["a", "z"] {
        expect_refusal(app.put(key, "late").lease(ended).await, ended)?;
        expect_refusal(app.batch().put("b", "late").put("y", "late").put_leased(key, "late", ended).await, ended)?;
        expect_refusal(app.batch().add("counter", 1, ..).put_leased(key, "late", ended).await, ended)?;
        expect_refusal(app.batch().delete(ended.key()).put_leased(key, "late", ended).await, ended)?;
        // A condition decides first, as it does for any write.
        for guarded in [app.batch().require_absent(key), app.batch().require_exists(ended.key())] {
            ensure!(matches!(guarded.put_leased(key, "late", ended).await?, BatchResult::Refused { .. }));
        }
    }
    let found = app.batch_get(["a", "z", "b", "y", "counter"]).await?;
    let values: Vec<_> = found.into_iter().flatten().map(|entry| entry.value).collect();
    ensure!(values == ["permanent", "live"], "{values:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn live_leases_take_keys_over_from_each_other() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let app = create(&cluster).await?;
    let leases = try_join_all((0..16).map(|_| async { app.lease(HOUR).grant().await })).await?;
    try_join_all(leases.iter().map(async |lease| {
        app.put("z", "alone").lease(*lease).await?;
        app.batch().put_leased("a", "both", *lease).put_leased("z", "both", *lease).await.map(drop)
    }))
    .await?;

    // The batch's own lock on a lease must not block the read of that lease.
    for lease in leases.iter().skip(1) {
        app.put("z", "permanent").await?;
        app.batch().delete(lease.key()).put_leased("z", "last", *lease).await?;
    }

    // The batch writes the lease in one shard, and takes a key over for it in the other.
    let lease = *leases.first().context("a lease")?;
    app.revoke_lease(lease).await?;
    app.put("z", "permanent").await?;
    let written = app.batch().put(lease.key(), "again").put_leased("z", "last", lease).await?;
    ensure!(matches!(written, BatchResult::Applied { .. }));
    ensure!(app.get("z").await?.is_some_and(|entry| entry.value == "last"));
    cluster.finish().await
}
