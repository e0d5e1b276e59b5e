//! `kvctl doctor` reports several simultaneous faults, each with a remedy and without false findings. It also reports
//! keyspaces with one replica.

mod commands;
mod consumers;
mod resources;
mod restarts;
mod sick_nodes;
mod standbys;
mod webhook;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, ReplicaRole, ShardListing};
use kv_tests::clients::kvctl::{expect, kvctl};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::disk::SmallDisk;
use kv_tests::files::copy_directory;
use kv_tests::wait;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The entries written to one shard: more than the tolerated lag of a follower under load, and more than the log keeps.
const WRITES: usize = 1500;

/// Maps `problem subject` to the suggested commands. Omits notes, such as one about the disk of the test machine.
type Findings = BTreeMap<String, Vec<String>>;

async fn doctor(endpoints: &[String], code: i32) -> Result<Findings> {
    let json: Value = serde_json::from_str(&expect(endpoints, &["-o", "json", "doctor"], code).await?.stdout)?;
    let findings = json.get("findings").and_then(Value::as_array).context("the output has no findings")?;
    let text = |value: &Value, name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let of = |finding: &Value| {
        let help = finding.get("help").and_then(Value::as_array).into_iter().flatten();
        let name = format!("{} {}", text(finding, "problem"), text(finding, "subject"));
        (name, help.map(|help| text(help, "command")).collect())
    };
    Ok(findings.iter().filter(|finding| text(finding, "severity") != "note").map(of).collect())
}

/// How far each follower of the leader is behind, by node.
fn lag(listing: &ShardListing) -> BTreeMap<u64, u64> {
    let followers = listing.replicas.iter().filter(|replica| replica.role == "leader").flat_map(|l| &l.followers);
    let node = |id: u64| listing.replicas.iter().find(|replica| replica.replica_id == id).map(|r| r.node_id);
    followers.filter_map(|follower| Some((node(follower.replica_id)?, follower.lag))).collect()
}

/// One shard with a replica on each of the five nodes.
async fn wide_keyspace(cluster: &Cluster) -> Result<u64> {
    let mut admin = cluster.admin().await?;
    let kind = KeyspaceKind::Hash.into();
    let request = CreateKeyspaceRequest {
        name: "wide".to_owned(),
        kind,
        shards: 1,
        replicas: 5,
        ..CreateKeyspaceRequest::default()
    };
    admin.create_keyspace(request).await?;
    wait::until("the catalog to follow with five voters", TIMEOUT, || async {
        let catalog = cluster.admin().await?.shard(1).await?.shard.context("no shard")?;
        ensure!(catalog.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count() == 5);
        Ok(())
    })
    .await?;
    let shards = admin.shards("wide").await?;
    Ok(shards.first().and_then(|listing| listing.shard.as_ref()).context("the keyspace has no shard")?.shard_id)
}

/// Keeps node 3 down until the entries that it needs are purged. After its restart, the throttled snapshot takes
/// minutes.
async fn leave_behind(cluster: &mut Cluster, shard: u64) -> Result<()> {
    cluster.node_mut(3).kill().await?;
    let keyspace = cluster.client().await?.keyspace("wide");
    for round in 0..WRITES {
        // Incompressible values keep the snapshot large.
        let noise: String = (0..64).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
        keyspace.put(format!("key{round}"), noise).await?;
    }
    wait::until("the log that node 3 needs to be purged", TIMEOUT, || async {
        let listing = cluster.admin().await?.shard(shard).await?;
        let leader = listing.replicas.iter().find(|replica| replica.role == "leader").context("no leader")?;
        ensure!(leader.purged_index > 500, "purged through {}", leader.purged_index);
        Ok(())
    })
    .await?;
    cluster.node_mut(3).start().await?;
    wait::until("the leader to report the lag of node 3", TIMEOUT, || async {
        let lag = lag(&cluster.admin().await?.shard(shard).await?);
        ensure!(lag.get(&3).is_some_and(|entries| *entries > 1000), "{lag:?}");
        Ok(())
    })
    .await
}

/// Moves node 4 to a separate disk and fills that disk. If mounting is not permitted, sets `disk_free_min` above the
/// free space instead.
async fn fill_disk(cluster: &mut Cluster) -> Result<Option<SmallDisk>> {
    cluster.node_mut(4).stop().await?;
    let (data, kept) = (cluster.node(4).data_dir(), cluster.node(4).data_dir().with_extension("kept"));
    fs::rename(&data, &kept)?;
    let disk = SmallDisk::mount(&data, 200)?;
    if disk.is_some() {
        copy_directory(&kept, &data)?;
    } else {
        kv_tier::skip("the repair of a full disk needs permission to mount a tmpfs")?;
        fs::remove_dir(&data)?;
        fs::rename(&kept, &data)?;
    }
    // Less than `disk_free_min` but more than half of it is free, so the node refuses writes but accepts log entries.
    let needed = if disk.is_some() { "60MiB" } else { "1000TiB" };
    let lines = [settings().node_lines(), vec![format!("disk_free_min = {needed:?}")]].concat();
    cluster.node(4).configure(&lines)?;
    cluster.node_mut(4).start().await?;
    if let Some(disk) = &disk {
        disk.fill_until_free(45)?;
    }
    Ok(disk)
}

fn settings() -> Settings {
    Settings::default()
        .nodes(5)
        .expect("the disk is nearly full")
        .expect("the disk is full")
        .expect("this node refuses to lead")
        .line("flush_interval = \"200ms\"")
        .line("disk_check_interval = \"100ms\"")
        .line("log_entries_kept = 100")
        .line("snapshot_bytes_per_second = \"1KiB\"")
}

#[ignore = "long tier: writes 1,500 entries, one at a time, to five nodes"]
#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_dead_node_a_lagging_replica_and_a_full_disk_together() -> Result<()> {
    let mut cluster = Cluster::start(settings()).await?;
    let endpoints = cluster.endpoints();
    let shard = wide_keyspace(&cluster).await?;
    leave_behind(&mut cluster, shard).await?;
    let disk = fill_disk(&mut cluster).await?;
    cluster.node_mut(5).kill().await?;

    let all = ["node-down node 5", "replica-lagging node 3", "disk-full node 4"];
    let found = wait::until("doctor to report all faults", TIMEOUT, || async {
        let found = doctor(&endpoints, 5).await?;
        ensure!(all.iter().all(|problem| found.contains_key(*problem)), "{found:#?}");
        // Doctor also reports elections and followers that catch up, so wait until those are over.
        ensure!(found.len() == all.len(), "doctor reports additional problems: {found:#?}");
        Ok(found)
    })
    .await?;
    println!("{}", expect(&endpoints, &["doctor"], 5).await?.stdout);
    let suggests = |problem: &str, command: &str| {
        let commands = found.get(problem).context("the finding is missing")?;
        ensure!(commands.iter().any(|shown| shown == command), "{problem}: {commands:?} lack {command}");
        anyhow::Ok(())
    };
    suggests(
        all[0],
        &format!(
            "kv-node --data-dir DIR --listen {} --http-listen {}",
            cluster.node(5).address(),
            cluster.node(5).http_address()
        ),
    )?;
    suggests(all[1], &format!("kvctl shard describe {shard}"))?;
    suggests(all[2], &format!("df -h {}", cluster.node(4).data_dir().display()))?;

    // Doctor no longer reports the repaired faults, but still reports the remaining one.
    cluster.node_mut(5).start().await?;
    if disk.is_some() {
        fs::remove_file(cluster.node(4).data_dir().join("filler"))?;
    }
    wait::until("doctor to report only the remaining fault", TIMEOUT, || async {
        let found = doctor(&endpoints, 5).await?;
        ensure!(found.contains_key(all[1]) && !found.contains_key(all[0]), "{found:#?}");
        ensure!(disk.is_none() || !found.contains_key(all[2]), "{found:#?}");
        Ok(())
    })
    .await?;
    cluster.node_mut(4).stop().await?;
    drop(disk);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_single_replica_keyspaces_in_a_grown_cluster_until_they_are_fixed() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    expect(&cluster.endpoints(), &["keyspace", "create", "cache"], 0).await?;
    for _ in 0..2 {
        cluster.join_node().await?;
    }
    let endpoints = cluster.endpoints();
    let few_replicas = async || {
        let ran = kvctl(&endpoints, &["-o", "json", "doctor", "--quick"]).await?;
        let json: Value = serde_json::from_str(&ran.stdout)?;
        let findings = json["findings"].as_array().context("no findings")?;
        ensure!(!findings.iter().any(|finding| finding["problem"] == "catalog-unreadable"), "{json}");
        anyhow::Ok(findings.iter().filter(|finding| finding["problem"] == "few-replicas").cloned().collect::<Vec<_>>())
    };
    wait::until("doctor to report both keyspaces", TIMEOUT, || async {
        ensure!(few_replicas().await?.len() == 2);
        Ok(())
    })
    .await?;
    expect(&endpoints, &["keyspace", "create", "chosen", "--replicas", "1"], 0).await?;
    for (subject, remedy) in [("keyspace default", 0), ("keyspace cache", 1)] {
        // The balancer may be moving the shard.
        wait::until("the remedy to succeed", TIMEOUT, || async {
            let found = few_replicas().await?;
            let finding = found.iter().find(|finding| finding["subject"] == subject).context("not reported")?;
            let command = finding["help"][remedy]["command"].as_str().context("no command")?;
            expect(&endpoints, &command.split(' ').skip(1).collect::<Vec<_>>(), 0).await
        })
        .await?;
    }
    let mut admin = cluster.admin().await?;
    for (keyspace, replicas) in [("default", 3), ("cache", 1)] {
        let shard = admin.shards(keyspace).await?.remove(0).shard.context("no shard")?;
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
        ensure!(voters.count() == replicas, "{shard:?}");
        wait::until("the shard to split", TIMEOUT, || async {
            expect(&endpoints, &["shard", "split", &shard.shard_id.to_string(), "--at", "key"], 0).await
        })
        .await?;
    }
    let found = few_replicas().await?;
    ensure!(found.is_empty(), "{found:#?}");
    cluster.finish().await
}
