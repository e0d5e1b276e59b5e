//! `backup restore --replace` swaps a whole store in while its clients keep running.
//!
//! Not here: a restore after a deletion (`recovery`); tenants and grants (`stores`).

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_client::latest::admin::{CreateKeyspaceRequest, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_proto::datetime;
use kv_proto::levels::ETCD_COPIES;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, KeyValue, pb, revision_of};
use tokio::time::timeout;

use super::support::{
    LEASE, STORE, await_closed, check_raised, compacted_for, connect, create, fill, one_node, prints, put, range, run,
    watch,
};

/// Returns all keys without their `mod_revision`, which a restore raises.
async fn contents(etcd: &EtcdClient) -> Result<Vec<KeyValue>> {
    Ok(etcd.call(range("/")).await?.kvs.into_iter().map(|kv| KeyValue { mod_revision: 0, ..kv }).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_all_nodes_see_a_replacement_as_one_compaction() -> Result<()> {
    let cluster = Cluster::start(one_node().nodes(3)).await?;
    cluster.voters(3).await?;
    let etcd = create(&cluster, "").await?;
    let clients = [connect(&cluster, 1).await?, connect(&cluster, 2).await?, connect(&cluster, 3).await?];
    let native = cluster.client().await?.keyspace(STORE);
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    etcd.put("/small", "the oldest key").await?;
    fill(&etcd).await?;
    run(&cluster, &format!("backup create {target} --only store"), 0).await?;
    etcd.call(put("/leased", LEASE)).await?;
    run(&cluster, &format!("backup create {target} --only store --incremental"), 0).await?;
    let expected = contents(&etcd).await?;
    let mut renewals = etcd.keep_alive(LEASE).await?;
    ensure!(renewals.receive().await?.ttl > 0);
    let restore = format!("backup restore {target} --replace --yes");

    for watcher in &clients[1..] {
        let seen = etcd.put("/lost", "v").await?;
        ensure!(native.get("/lost").await?.is_some());
        let mut running = watch(watcher, "/", 0).await?;
        let is_done = AtomicBool::new(false);
        let replace = async {
            run(&cluster, &restore, 0).await?;
            is_done.store(true, Ordering::Relaxed);
            anyhow::Ok(())
        };
        let read = async {
            let mut newest = seen;
            for client in clients.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let listed = client.call(pb::RangeRequest { count_only: true, ..range("/") }).await?;
                let revision = revision_of(listed.header);
                ensure!(revision >= newest, "revision {revision} follows {newest}");
                ensure!(listed.count == if revision == seen { 4 } else { 3 }, "{listed:?}");
                newest = revision;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(replace, read)?;
        let ended = timeout(HANG_TIMEOUT, running.receive()).await??;
        ensure!(ended.canceled && ended.events.is_empty() && ended.compact_revision > seen, "{ended:?}");
        ensure!(contents(&etcd).await? == expected, "a key has lost its value, lease, version or creation revision");
        ensure!(native.get("/lost").await?.is_none());
        renewals.send(pb::LeaseKeepAliveRequest { id: LEASE }).await?;
        ensure!(renewals.receive().await?.ttl > 0);
        check_raised(watcher, seen, &["/large", "/leased", "/small"]).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_has_lost_its_quorum_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start(one_node().nodes(3)).await?;
    cluster.voters(3).await?;
    let etcd = create(&cluster, "--replicas 1").await?;
    let seen = fill(&etcd).await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    run(&cluster, "keyspace delete default --yes", 0).await?;
    let short_lease = wait::until("a backup with a lease that is shorter than the pause", HANG_TIMEOUT, || async {
        let id = etcd.call(pb::LeaseGrantRequest { id: 0, ttl: 8 }).await?.id;
        run(&cluster, &format!("backup create {target}"), 0).await?;
        etcd.call(pb::LeaseRevokeRequest { id }).await?;
        Ok(id)
    })
    .await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard(STORE).await?;
    let lost = usize::try_from(admin.leader(shard).await?)?;
    cluster.node_mut(lost).stop().await?;
    let is_down = || prints(&cluster, "keyspace create wide --replicas 7", 2, "only 2 active nodes");
    wait::until("the node to get no new replicas", HANG_TIMEOUT, is_down).await?;

    prints(&cluster, &format!("backup restore {target} --replace --yes"), 0, "did not confirm").await?;
    let etcd = connect(&cluster, lost % 3 + 1).await?;
    etcd.call(pb::LeaseRevokeRequest { id: short_lease }).await.context("the lease ended during the pause")?;
    check_raised(&etcd, seen, &["/large", "/leased", "/small"]).await?;
    cluster.finish_storm().await
}

/// Creates an empty staging keyspace for the store, and returns the two steps of its swap.
async fn stage(client: &Client) -> Result<[UpdateKeyspaceRequest; 2]> {
    let staging = CreateKeyspaceRequest {
        name: "staging".to_owned(),
        etcd: true,
        replicas: 1,
        replaces_keyspace_id: client.keyspace(STORE).routes().await?.keyspace().0,
        ..Default::default()
    };
    let staging_id =
        client.admin().latest().create_keyspace(staging).await?.keyspace.map(|created| created.keyspace_id);
    let unchanged = UpdateKeyspaceRequest { name: STORE.to_owned(), ..Default::default() };
    Ok([
        UpdateKeyspaceRequest { pause_for_keyspace_id: staging_id, ..unchanged.clone() },
        UpdateKeyspaceRequest { replace_with_keyspace_id: staging_id, ..unchanged },
    ])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_misses_a_swap_serves_nothing_once_the_new_store_is_open() -> Result<()> {
    let cluster = Cluster::start(one_node().nodes(3)).await?;
    cluster.voters(3).await?;
    // With one replica, no other node can take the leadership or the quorum from the outdated leader.
    create(&cluster, "--replicas 1").await?.put("/old", "v").await?;
    let client = cluster.client().await?;
    let [pause, swap] = stage(&client).await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard(STORE).await?;
    let leader = usize::try_from(admin.leader(shard).await?)?;
    let outdated = connect(&cluster, leader).await?;
    // A node does not use a catalog that it cannot save, as on a full disk.
    let obstacle = cluster.node(leader).data_dir().join("catalog.tmp");
    wait::until("the catalog's temporary file to be free", HANG_TIMEOUT, || async { Ok(fs::create_dir(&obstacle)?) })
        .await?;

    let admin = client.admin().latest();
    wait::until("the new store to open", HANG_TIMEOUT, || async {
        admin.update_keyspace(pause.clone()).await?;
        let store = admin.update_keyspace(swap.clone()).await?.keyspace.and_then(|store| store.etcd);
        ensure!(store.is_some_and(|etcd| etcd.paused_until_ms == 0), "{store:?}");
        Ok(())
    })
    .await?;
    let (write, read) = tokio::join!(outdated.put("/lost", "v"), outdated.get("/old"));
    ensure!(write.is_err() && read.is_err(), "the old store answered: {write:?}, {read:?}");

    fs::remove_dir(&obstacle)?;
    ensure!(contents(&connect(&cluster, leader).await?).await?.is_empty());
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archiver_follows_a_store_through_its_replacement() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    run(&cluster, &format!("backup create {target} --only store"), 0).await?;
    let archive = ["backup", "archive", &target, "--only", STORE, "--interval", "200ms"];
    let archiver = kvctl::start(&cluster.endpoints(), &archive)?;
    for key in ["/before", "/after"] {
        let client = cluster.client().await?;
        let id = client.keyspace(STORE).routes().await?.keyspace().0;
        let segments = directory.path().join(format!("archive/{}/{id}", client.cluster_id().context("no cluster")?));
        // A backup that begins before the archive does not connect to it.
        wait::until("the archive to begin", HANG_TIMEOUT, || async {
            etcd.put(key, "early").await?;
            ensure!(segments.exists());
            Ok(())
        })
        .await?;
        run(&cluster, &format!("backup create {target} --only store --incremental"), 0).await?;
        etcd.put(key, "v").await?;
        let expected = contents(&etcd).await?;
        let time = datetime::format_millis(SystemTime::now());
        let restore = format!("backup restore {target} --only store --at {time} --replace --yes");
        wait::until("the archive to reach that time", HANG_TIMEOUT, || async {
            ensure!(datetime::format_millis(SystemTime::now()) > time);
            etcd.put("/lost", "v").await?;
            run(&cluster, &restore, 0).await
        })
        .await?;
        ensure!(contents(&etcd).await? == expected);
    }
    kvctl::stop(archiver).await?;
    cluster.finish().await
}

/// Kills a replacement after its first keys. Returns the name and the id of its staging keyspace.
async fn interrupt_replacement(cluster: &Cluster, target: &str) -> Result<(String, u32)> {
    // The rate lets the first batch through, and delays the last for over a minute.
    let command = ["backup", "restore", target, "--replace", "--yes", "--rate", "30KiB"];
    let mut slow = kvctl::start(&cluster.endpoints(), &command)?;
    let client = cluster.client().await?;
    let staging = wait::until("the first keys", HANG_TIMEOUT, || async {
        let listed = client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await?.keyspaces;
        let staging = listed.into_iter().find_map(|listing| listing.keyspace.filter(|found| found.is_staging()));
        let staging = staging.context("there is no staging keyspace")?;
        ensure!(client.keyspace(&staging.name).get("/key/0000").await?.is_some());
        Ok((staging.name, staging.keyspace_id))
    })
    .await?;
    slow.kill().await?;
    Ok(staging)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_replacement_leaves_the_store_serving_and_is_abandoned_or_resumed() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    let client = cluster.client().await?;
    let keys = (0..3000).map(|number| format!("/key/{number:04}"));
    keys.rev().fold(client.keyspace(STORE).batch(), |batch, key| batch.put(key, vec![7; 1000])).await?;
    etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
    let expected = contents(&etcd).await?;
    run(&cluster, &format!("backup create {target}"), 0).await?;
    let restore = format!("backup restore {target} --replace");
    prints(&cluster, &format!("backup restore {target}"), 1, "--replace").await?;
    prints(&cluster, &restore, 2, "add --yes").await?;
    run(&cluster, &format!("{restore} --dry-run"), 0).await?;
    prints(&cluster, &format!("{restore} --yes --only default --rename default=store"), 1, "only in the cluster")
        .await?;
    ensure!(!run(&cluster, "keyspace list", 0).await?.contains("staging"));

    let (staging, abandoned_id) = interrupt_replacement(&cluster, &target).await?;
    prints(&cluster, "keyspace list", 0, "restoring").await?;
    let report = kvctl::kvctl(&cluster.endpoints(), &["-o", "json", "doctor"]).await?.stdout;
    ensure!(report.contains(&restore) && report.contains(&format!("keyspace delete {staging}")), "{report}");
    run(&cluster, &format!("keyspace delete {staging} --yes"), 0).await?;

    let (_, staging_id) = interrupt_replacement(&cluster, &target).await?;
    let unchanged = UpdateKeyspaceRequest { name: STORE.to_owned(), ..Default::default() };
    for refused in [
        UpdateKeyspaceRequest { pause_for_keyspace_id: Some(abandoned_id), ..unchanged.clone() },
        UpdateKeyspaceRequest { replace_with_keyspace_id: Some(staging_id), ..unchanged.clone() },
        UpdateKeyspaceRequest { name: staging.clone(), is_restoring: Some(false), ..unchanged },
    ] {
        ensure!(client.admin().latest().update_keyspace(refused.clone()).await.is_err(), "{refused:?}");
    }
    ensure!(etcd.put("/lost", "v").await? == 3);
    run(&cluster, "keyspace update store --retention 2h", 0).await?;
    let later_backup = run(&cluster, &format!("-o json backup create {target}"), 0).await?;
    ensure!(later_backup.contains(STORE) && !later_backup.contains(&staging), "{later_backup}");

    prints(&cluster, &format!("{restore} --yes"), 0, "continued an interrupted restore").await?;
    ensure!(contents(&etcd).await? == expected);
    ensure!(etcd.call(pb::LeaseTimeToLiveRequest { id: LEASE, keys: false }).await?.granted_ttl == 600);
    wait::until("the old keyspace to be erased", HANG_TIMEOUT, || async {
        let listed = run(&cluster, "-o json keyspace list", 0).await?;
        ensure!(!listed.contains(&staging) && listed.contains("7200"), "{listed}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_deleted_store_never_serves_a_lower_revision() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    let seen = create(&cluster, "").await?.put("/lost", "v").await?;
    run(&cluster, "keyspace delete store --yes", 0).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).start().await?;
    await_closed(&cluster.etcd_client(1, STORE).await?, "does not exist").await?;
    ensure!(compacted_for(&create(&cluster, "").await?, seen + 1).await? > seen + 1);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_warns_of_locks_and_the_quota_before_it_changes_anything() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    // Each backup alone fits the quota.
    for key in ["/full", "/incremental"] {
        etcd.put(key, vec![7; 3000]).await?;
        run(&cluster, &format!("backup create {target} --only store --incremental"), 0).await?;
    }
    etcd.put("/lost", "v").await?;
    run(&cluster, "tenant update shop --bytes 5000", 0).await?;
    for (options, code, count) in [("", 2, 1), ("--dry-run", 0, 1), ("--yes --rename store=new", 0, 0), ("--yes", 0, 1)]
    {
        ensure!(contents(&etcd).await?.len() == 3);
        let output = run(&cluster, &format!("backup restore {target} --replace {options}"), code).await?;
        let remedies = ["stop programs that use etcd's locks", "kvctl tenant update shop"];
        ensure!(remedies.iter().all(|remedy| output.matches(remedy).count() == count), "{options}: {output}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_without_a_swap_expires_and_then_allows_no_swap() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let seen = etcd.put("/kept", "v").await?;
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    let [pause, swap] = stage(&client).await?;
    // The pause is longer than this lease.
    let lease = etcd.call(pb::LeaseGrantRequest { ttl: 5, id: 0 }).await?.id;
    let paused = admin.update_keyspace(pause).await?.keyspace.and_then(|store| store.etcd).context("no store")?;
    let end = UNIX_EPOCH + Duration::from_millis(paused.paused_until_ms);

    let etcd = connect(&cluster, 1).await?;
    ensure!(end > UNIX_EPOCH && SystemTime::now() >= end, "a read was served during the pause");
    ensure!(etcd.keep_alive(lease).await?.receive().await?.ttl > 0, "a lease ended during the pause");
    let refusal = admin.update_keyspace(swap).await.err().context("the late swap succeeded")?;
    ensure!(refusal.to_string().contains("is not paused"), "{refusal}");
    ensure!(etcd.put("/next", "v").await? == seen + 1);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_backup_after_an_upgrade_is_full_so_that_it_restores_versions_and_lease_ids() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(ETCD_COPIES - 1));
    cluster.restart(1).await?;
    fill(&create(&cluster, "").await?).await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    let backup = format!("-o json backup create {target} --only store --incremental");
    let copied_entries = async |cluster: &Cluster| {
        let created: serde_json::Value = serde_json::from_str(&run(cluster, &backup, 0).await?)?;
        created.pointer("/backup/entries").and_then(serde_json::Value::as_u64).with_context(|| created.to_string())
    };
    ensure!(copied_entries(&cluster).await? >= 3 && copied_entries(&cluster).await? == 0);

    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    let etcd = connect(&cluster, 1).await?;
    let expected = contents(&etcd).await?;
    ensure!(copied_entries(&cluster).await? >= 3 && copied_entries(&cluster).await? == 0);
    let output = run(&cluster, &format!("backup restore {target} --replace --yes"), 0).await?;
    ensure!(!output.contains("predates") && contents(&etcd).await? == expected, "{output}");
    cluster.finish().await
}
