//! Revisions never go back after a restore or a forced recovery, and old watches end as compacted.

use std::time::SystemTime;

use anyhow::{Result, ensure};
use kv_proto::datetime;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{pb, revision_of};
use tokio::time::timeout;

use super::support::{
    LEASE, STORE, await_closed, check_lease_written_last, check_raised, connect, create, deletion, fill, largest_value,
    one_node, prints, range, run, watch,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_etcd_keyspace_has_higher_revisions_and_its_leases() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "--retention 2h").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    fill(&etcd).await?;
    run(&cluster, &format!("backup create {target}"), 0).await?;
    etcd.put("/increment", largest_value(1)).await?;
    run(&cluster, &format!("backup create {target} --incremental"), 0).await?;
    run(&cluster, &format!("backup verify {target}"), 0).await?;
    let seen = etcd.put("/lost", "v").await?;

    let restore = format!("backup restore {target} --only store");
    run(&cluster, "keyspace delete store --yes", 0).await?;
    run(&cluster, "tenant create other", 0).await?;
    prints(&cluster, &restore, 0, "keyspace store gets no tenant").await?;
    let etcd = connect(&cluster, 1).await?;
    check_raised(&etcd, seen, &["/increment", "/large", "/leased", "/small"]).await?;
    let lease = etcd.get("/leased").await?.map_or(0, |kv| kv.lease);
    ensure!(lease == LEASE, "the key has the lease {lease}");
    check_lease_written_last(&cluster, LEASE, "/leased").await?;
    ensure!(etcd.get("/increment").await?.is_some_and(|kv| kv.value == largest_value(1)));
    prints(&cluster, "-o json keyspace list", 0, "7200").await?;

    // A running watch must not continue across a restore into its own keyspace.
    let seen = etcd.put("/kept", "v").await?;
    let mut running = watch(&etcd, "/kept", 0).await?;
    run(&cluster, &format!("{restore} --overwrite"), 0).await?;
    check_raised(&connect(&cluster, 1).await?, seen, &["/increment", "/kept", "/large", "/leased", "/small"]).await?;
    ensure!(etcd.get("/leased").await?.is_some_and(|kv| kv.lease == lease), "an existing key has lost its lease");
    let ended = timeout(HANG_TIMEOUT, running.receive()).await?;
    ensure!(ended.as_ref().ok().is_none_or(|response| response.compact_revision > seen), "{ended:?}");

    run(&cluster, "keyspace create plain --range", 0).await?;
    prints(&cluster, &format!("{restore} --rename store=plain"), 1, "only in the backup").await?;
    let other = format!("backup restore {target} --only default --rename default=store --overwrite");
    prints(&cluster, &other, 1, "only in the cluster").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_keeps_etcd_clients_out_until_it_is_repeated() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "--retention 2h").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    // Many small keys, so that the restore writes sorted batches.
    let native = cluster.client().await?.keyspace(STORE);
    let mut keys: Vec<_> = (0..3000).map(|number| format!("/key/{number:04}")).collect();
    keys.iter().fold(native.batch(), |batch, key| batch.put(key.clone(), vec![7; 1000])).await?;
    let seen = etcd.put("/small", "v").await?;
    run(&cluster, &format!("backup create {target} --only store"), 0).await?;
    run(&cluster, "keyspace delete store --yes", 0).await?;
    let etcd = create(&cluster, "").await?;

    // The rate lets the first batch through, and delays the last for over a minute.
    let mut slow = kvctl::start(&cluster.endpoints(), &["backup", "restore", &target, "--rate", "30KiB"])?;
    await_closed(&etcd, "kvctl backup restore").await?;
    wait::until("the first keys", HANG_TIMEOUT, || run(&cluster, "-k store get /key/0000", 0)).await?;
    slow.kill().await?;
    prints(&cluster, "keyspace list", 0, "restoring").await?;
    let report = kvctl::kvctl(&cluster.endpoints(), &["-o", "json", "doctor"]).await?.stdout;
    ensure!(report.contains("restore-unfinished") && report.contains("keyspace delete store"), "{report}");
    prints(&cluster, "-k store export - --prefix /small", 0, "and so does this export").await?;
    await_closed(&etcd, "kvctl backup restore").await?;

    run(&cluster, &format!("backup restore {target}"), 0).await?;
    keys.push("/small".to_owned());
    check_raised(&connect(&cluster, 1).await?, seen, &keys.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    prints(&cluster, "-o json keyspace list", 0, "7200").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_point_in_time_restore_undoes_a_deletion_despite_a_compaction() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    etcd.put("/leased", "not yet").await?;
    run(&cluster, &format!("backup create {target} --only store"), 0).await?;
    fill(&etcd).await?;
    let time = datetime::format_millis(SystemTime::now());
    wait::until("the next millisecond", HANG_TIMEOUT, || async {
        ensure!(datetime::format_millis(SystemTime::now()) > time);
        Ok(())
    })
    .await?;
    let seen = revision_of(etcd.call(deletion("/")).await?.header);
    etcd.call(pb::CompactionRequest { revision: seen, physical: true }).await?;

    let archive = ["backup", "archive", &target, "--only", STORE, "--interval", "200ms"];
    let archiver = kvctl::start(&cluster.endpoints(), &archive)?;
    let restore = format!("backup restore {target} --at {time}");
    let rehearsal = format!("{restore} --dry-run --overwrite");
    wait::until("the archive to reach that time", HANG_TIMEOUT, || run(&cluster, &rehearsal, 0)).await?;
    kvctl::stop(archiver).await?;
    ensure!(revision_of(etcd.call(range("/")).await?.header) == seen, "a dry run raised the revision");
    run(&cluster, "keyspace delete store --yes", 0).await?;
    run(&cluster, &restore, 0).await?;
    check_raised(&connect(&cluster, 1).await?, seen, &["/large", "/leased", "/small"]).await?;
    let leased = etcd.get("/leased").await?.unwrap_or_default();
    ensure!(
        leased.value == "v" && (leased.lease, leased.create_revision, leased.version) == (LEASE, 2, 2),
        "{leased:?}"
    );
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_recovery_raises_revisions_above_the_lost_ones_and_keeps_leases() -> Result<()> {
    let mut cluster = Cluster::start(one_node().nodes(3)).await?;
    cluster.voters(3).await?;
    let etcd = create(&cluster, "").await?;
    let shard = cluster.admin().await?.first_shard(STORE).await?;
    let filled = fill(&etcd).await?;
    let survivor = connect(&cluster, 3).await?;
    wait::until("the survivor to have all keys", HANG_TIMEOUT, || async {
        let local = survivor.call(pb::RangeRequest { serializable: true, ..range("/small") }).await?;
        ensure!(revision_of(local.header) == filled);
        Ok(())
    })
    .await?;
    Admin::to(&cluster.node(3).address()).await?.catch_up(3).await?;
    cluster.node_mut(3).stop().await?;
    let seen = wait::until("a write", HANG_TIMEOUT, || async { Ok(etcd.put("/lost", "v").await?) }).await?;
    cluster.kill_all().await?;
    let directory = cluster.node(3).data_dir().display().to_string();
    for shard in [shard, 1].map(|shard| shard.to_string()) {
        let command = ["unsafe-recover-shard", "--shard", &shard, "--accept-data-loss", "--data-dir", &directory];
        let ran = cluster.node(3).run(&command).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
    }
    cluster.node_mut(3).start().await?;
    let first = wait::until("the first response", HANG_TIMEOUT, || async {
        Ok(survivor.call(pb::RangeRequest { serializable: true, ..range("/small") }).await?)
    })
    .await?;
    ensure!(revision_of(first.header) > seen, "{first:?}");
    check_raised(&survivor, seen, &["/large", "/leased", "/small"]).await?;
    survivor.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    ensure!(survivor.get("/leased").await?.is_none());
    cluster.finish_storm().await
}
