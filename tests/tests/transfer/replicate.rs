//! Replication to a standby cluster. Every snapshot of the standby is a state that the source had. A planned switchover
//! loses no acknowledged write and leaves only one cluster writable, also if it fails or is interrupted. A promotion
//! keeps exactly the writes up to the timestamp that it reports.

mod discovery;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, TimeToLive, Timestamp};
use kv_mirror::state::State;
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::bank::{Bank, Placement};
use kv_tests::{gate, wait};
use kv_tier::{choose, is_long};
use kv_workloads::recorder::Recorder;
use serde_json::Value;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Enough for a replicator failover and leader elections on two cores.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The delay before each poll of the target's status, which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The source cluster, and the target cluster that is its standby.
struct Sites {
    source: Cluster,
    target: Cluster,
    from: String,
}

impl Sites {
    async fn start(nodes: usize) -> Result<Self> {
        let source = Cluster::start(Settings::default().nodes(nodes).shards(3)).await?;
        let target = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
        let from = source.endpoints().join(",");
        Ok(Self { source, target, from })
    }

    /// Starts a replicator, which runs until it is dropped.
    fn run(&self, options: &[&str]) -> Result<Child> {
        let run = ["replicate", "run", "--from", &self.from, "--interval", "300ms"];
        kvctl::start(&self.target.endpoints(), &[&run, options].concat())
    }

    async fn status(&self) -> Result<Value> {
        sleep(POLL_INTERVAL).await;
        status(&self.target).await
    }

    /// Waits until the target has everything that the source had committed at the time of the call.
    async fn caught_up(&self, client: &Client) -> Result<()> {
        let now = client.snapshot().keep(Duration::from_millis(1)).await?.timestamp();
        wait::until("the target to catch up", TIMEOUT, || async {
            let status = self.status().await?;
            let default = keyspace(&status)?;
            let at: u64 = default["timestamp"].as_str().context("the target has no timestamp yet")?.parse()?;
            ensure!(default["state"] == "following" && at >= now.0, "{status}");
            Ok(())
        })
        .await
    }
}

async fn status(cluster: &Cluster) -> Result<Value> {
    let report = kvctl::expect(&cluster.endpoints(), &["-o", "json", "replicate", "status"], 0).await?;
    Ok(serde_json::from_str(&report.stdout)?)
}

fn keyspace(report: &Value) -> Result<&Value> {
    let keyspaces = report["keyspaces"].as_array().context("keyspaces")?;
    keyspaces.iter().find(|keyspace| keyspace["name"] == "default").context("the keyspace is not a standby")
}

/// Sets a keyspace's link to another cluster, as a replicator or a switchover does.
async fn set_link(cluster: &Cluster, name: &str, link: KeyspaceLink) -> Result<KeyspaceLink> {
    let request = UpdateKeyspaceRequest { name: name.into(), link: Some(link), ..UpdateKeyspaceRequest::default() };
    let changed = cluster.admin().await?.service().update_keyspace(with_change_timeout(request)).await?.into_inner();
    Ok(changed.keyspace.and_then(|keyspace| keyspace.link).unwrap_or_default())
}

fn link(role: LinkRole, cluster_id: &str) -> KeyspaceLink {
    KeyspaceLink { role: role.into(), cluster_id: cluster_id.into(), ..KeyspaceLink::default() }
}

/// All keys with their values.
async fn content(client: &Client) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let entries: Vec<_> = client.scan().stream().try_collect().await?;
    Ok(entries.into_iter().map(|entry| (entry.key.to_vec(), entry.value.to_vec())).collect())
}

/// The state that the writers share.
#[derive(Default)]
struct Writers {
    stop: AtomicBool,
    acknowledged: AtomicUsize,
}

/// Waits until `count` has grown by `increase`.
async fn await_increase(count: &AtomicUsize, increase: usize, what: &str) -> Result<()> {
    let goal = count.load(Ordering::Relaxed) + increase;
    wait::until(&format!("{goal} {what}"), TIMEOUT, || async {
        ensure!(count.load(Ordering::Relaxed) >= goal, "the count is {count:?}");
        Ok(())
    })
    .await
}

/// Writes new keys until it is stopped or a write fails. Returns the versions of the acknowledged writes.
async fn write(client: Client, writer: usize, writers: Arc<Writers>) -> BTreeMap<String, Timestamp> {
    let mut acknowledged = BTreeMap::new();
    let writing = async {
        for number in 0_u64.. {
            let key = format!("{writer}/{number}");
            let Ok(version) = client.put(key.clone(), key.clone()).await else { break };
            acknowledged.insert(key, version);
            writers.acknowledged.fetch_add(1, Ordering::Relaxed);
            gate::throttle().await;
        }
    };
    // A write to a cluster that is gone would wait for its whole timeout.
    let stopped = async {
        while !writers.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = writing => {}
        () = stopped => {}
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
async fn every_snapshot_of_the_standby_is_consistent_despite_node_and_replicator_crashes() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let (recorder, ended) = (Arc::new(Recorder::new(kv_tier::seed())), Arc::new(AtomicBool::new(false)));
    let bank = Bank::open(&client, &recorder, Placement::AllShards, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..3 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    let mut first = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let _second = sites.run(&[])?;
    let snapshots = AtomicUsize::new(0);
    let checking = async {
        while !ended.load(Ordering::Relaxed) {
            bank.check(&standby.snapshot().await?.batch_get(bank.keys()).await?)
                .context("the standby shows a partial transaction")?;
            snapshots.fetch_add(1, Ordering::Relaxed);
            gate::throttle().await;
        }
        Ok::<_, anyhow::Error>(())
    };
    let faults = async {
        sites.caught_up(&client).await?;
        sites.source.node_mut(2).kill().await?;
        sites.caught_up(&client).await?;
        first.kill().await?;
        sites.source.restart(2).await?;
        // Only the second replicator is left to copy these changes.
        let done = tokio::try_join!(
            sites.caught_up(&client),
            await_increase(&snapshots, choose(30, 200), "checked snapshots")
        );
        ended.store(true, Ordering::Relaxed);
        done
    };
    tokio::try_join!(checking, faults)?;
    while let Some(one) = running.join_next().await {
        one?;
    }
    sites.caught_up(&client).await?;
    let mut copy = content(&standby).await?;
    ensure!(copy.remove(b"replicate:state".as_slice()).is_some(), "the standby has no bookmark");
    ensure!(copy == content(&client).await?, "the standby differs from the source");
    sites.source.finish_storm().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_replicator_releases_its_bookmark_which_exports_and_restores_omit() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    client.put("a", "x").await?;
    client.put("replicate:state", "a user's").await?;
    let running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    ensure!(kvctl::stop(running).await?.success());
    let bookmark = standby.get("replicate:state").await?.context("the standby has no bookmark")?;
    let state = State::from_bytes(&bookmark.value).context("a state")?;
    ensure!(state.owner == 0, "the next replicator would wait for {state:?}");
    for (cluster, keys) in [(&sites.source, 2), (&sites.target, 1)] {
        let (endpoints, directory) = (cluster.endpoints(), tempfile::tempdir()?);
        let exported = kvctl::expect(&endpoints, &["export", "-"], 0).await?.stdout;
        ensure!(exported.lines().count() == keys, "{exported}");
        let target = directory.path().display().to_string();
        kvctl::expect(&endpoints, &["backup", "create", &target], 0).await?;
        kvctl::expect(&endpoints, &["backup", "restore", &target, "--rename", "default=again"], 0).await?;
        let restored: Vec<_> = cluster.client().await?.keyspace("again").scan().stream().try_collect().await?;
        ensure!(restored.len() == keys, "{restored:?}");
    }
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_under_load_loses_nothing_and_leaves_one_cluster_writable() -> Result<()> {
    let sites = Sites::start(3).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let mut running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let refused = standby.put("mine", "x").await.unwrap_err().to_string();
    let named = format!("is a standby of cluster {} at {}", client.cluster_id().context("an id")?, sites.from);
    ensure!(refused.contains(&named), "{refused}");
    let batch = standby.batch().put("a", "x").put("b", "x").put("c", "x").put("d", "x");
    ensure!(batch.await.is_err(), "the standby accepted a cross-shard transaction");
    let (writers, mut writing) = (Arc::new(Writers::default()), JoinSet::new());
    for writer in 0..8 {
        writing.spawn(write(client.clone(), writer, Arc::clone(&writers)));
    }
    await_increase(&writers.acknowledged, 200, "writes").await?;
    sites.caught_up(&client).await?;
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from], 0).await?;
    let mut acknowledged = BTreeMap::new();
    // The writers stop because the source refuses their writes.
    while let Some(one) = writing.join_next().await {
        acknowledged.extend(one?);
    }
    let copy = content(&standby).await?;
    ensure!(acknowledged.len() > 100, "{}", acknowledged.len());
    ensure!(acknowledged.keys().all(|key| copy.contains_key(key.as_bytes())), "an acknowledged write is lost");
    ensure!(copy == content(&client).await?, "the clusters are not equal");
    let refused = client.put("late", "x").await.unwrap_err().to_string();
    ensure!(refused.contains("has taken over: write there"), "{refused}");
    standby.put("mine", "x").await?;
    let ended = tokio::time::timeout(TIMEOUT, running.wait())
        .await
        .context("the replicator did not exit after the switchover")??;
    ensure!(ended.success(), "the replicator exited with {ended}");
    // A caller that missed the result can repeat the switchover.
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from, "--only", "default"], 0).await?;
    // The first cluster follows the second one, and takes over again.
    let back = ["replicate", "run", "--from", &endpoints.join(","), "--interval", "300ms"];
    let _back = kvctl::start(&sites.source.endpoints(), &back)?;
    wait::until("the first cluster to follow", TIMEOUT, || async {
        ensure!(client.get("mine").await?.is_some(), "the key was not replicated");
        // Keys arrive before the copy is complete, and a switchover is refused until then.
        let status = status(&sites.source).await?;
        ensure!(keyspace(&status)?["state"] == "following", "{status}");
        Ok(())
    })
    .await?;
    kvctl::expect(&sites.source.endpoints(), &["replicate", "switch", "--from", &endpoints.join(",")], 0).await?;
    client.put("late", "x").await?;
    ensure!(standby.put("late", "x").await.is_err());
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_has_exactly_the_writes_up_to_its_reported_timestamp() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let (writers, mut writing) = (Arc::new(Writers::default()), JoinSet::new());
    for writer in 0..8 {
        writing.spawn(write(client.clone(), writer, Arc::clone(&writers)));
    }
    await_increase(&writers.acknowledged, 200, "writes").await?;
    // The writes so far reach the standby, but the last of the next ones do not.
    sites.caught_up(&client).await?;
    await_increase(&writers.acknowledged, 200, "writes").await?;
    sites.source.kill_all().await?;
    writers.stop.store(true, Ordering::Relaxed);
    let unconfirmed = kvctl::expect(&endpoints, &["replicate", "promote"], 2).await?;
    ensure!(unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    let report = kvctl::expect(&endpoints, &["-o", "json", "replicate", "promote", "--yes"], 0).await?;
    let report: Value = serde_json::from_str(&report.stdout)?;
    let at = Timestamp(keyspace(&report)?["timestamp"].as_str().context("a timestamp")?.parse()?);
    let copy = content(&standby).await?;
    let (mut before, mut after) = (0, 0);
    while let Some(one) = writing.join_next().await {
        for (key, version) in one? {
            let is_copied = copy.contains_key(key.as_bytes());
            ensure!(is_copied == (version <= at), "{key} of {version:?} is in the copy: {is_copied}, as of {at:?}");
            *(if version <= at { &mut before } else { &mut after }) += 1;
        }
    }
    // If this process stalls before the kill, the copy may get all writes.
    ensure!(before > 100 && (after > 0 || !is_long()), "{before} before and {after} after");
    standby.put("mine", "x").await?;
    sites.source.discard().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ttls_and_deletions_replicate_and_the_source_wins_conflicts() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let create = ["keyspace", "create", "orders", "--range", "--split", "m", "--retention", "1h"];
    kvctl::expect(&sites.source.endpoints(), &create, 0).await?;
    client.put("gone", "x").await?;
    client.put("both", "first").await?;
    let written = Instant::now();
    client.put("brief", "x").ttl(Duration::from_secs(3600)).await?;
    standby.put("mine", "x").await?;
    let refused =
        kvctl::expect(&endpoints, &["replicate", "run", "--from", &sites.from, "--only", "default"], 1).await?;
    ensure!(refused.stderr.contains("is not empty") && refused.stderr.contains("--overwrite"), "{refused:?}");
    let mut running = sites.run(&["--conflicts", "overwrite", "--overwrite"])?;
    sites.caught_up(&client).await?;
    let ttl = standby.ttl("brief").await?;
    let least = 3590_u64.saturating_sub(written.elapsed().as_secs());
    ensure!(matches!(ttl, Some(TimeToLive::Left(left)) if (least..=3600).contains(&left.as_secs())), "{ttl:?}");
    ensure!(standby.get("mine").await?.is_some(), "a local key that the source never wrote was deleted");
    standby.put("both", "here").await?;
    standby.put("gone", "here").await?;
    sites.caught_up(&client).await?;
    ensure!(standby.get("both").await?.is_some_and(|entry| entry.value == "here"));
    client.put("both", "second").await?;
    client.delete("gone").await?;
    sites.caught_up(&client).await?;
    ensure!(standby.get("both").await?.is_some_and(|entry| entry.value == "second"));
    ensure!(standby.get("gone").await?.is_none());
    let listed = kvctl::expect(&endpoints, &["-o", "json", "keyspace", "list"], 0).await?;
    let listed: Value = serde_json::from_str(&listed.stdout)?;
    let orders = listed["keyspaces"].as_array().and_then(|all| all.iter().find(|one| one["name"] == "orders"));
    ensure!(orders.is_some_and(|one| one["kind"] == "range" && one["retention_seconds"] == 3600), "{listed}");
    let routes = standby.keyspace("orders").routes().await?;
    let shard_of = |key: &[u8]| routes.shard_of(key).map(|route| route.shard());
    ensure!(
        routes.shards().len() == 2 && shard_of(b"lz") != shard_of(b"m"),
        "the standby has other shards: {routes:?}"
    );
    // A read-only standby must equal the source, so a replicator without `--conflicts overwrite` deletes the local
    // writes.
    running.kill().await?;
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    ensure!(standby.get("mine").await?.is_none(), "the read-only standby kept a local key");
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_switchover_restores_the_previous_state_of_every_keyspace() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let (source_endpoints, endpoints) = (sites.source.endpoints(), sites.target.endpoints());
    kvctl::expect(&source_endpoints, &["keyspace", "create", "orders"], 0).await?;
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    wait::until("both keyspaces to follow", TIMEOUT, || async {
        let status = sites.status().await?;
        let all = status["keyspaces"].as_array().context("keyspaces")?;
        ensure!(all.len() == 2 && all.iter().all(|one| one["state"] == "following"), "{status}");
        Ok(())
    })
    .await?;
    // `default` once took over from the other cluster. `orders` cannot be handed over, because it is a standby of a
    // third cluster.
    let id = standby.cluster_id().context("an id")?;
    set_link(&sites.source, "default", link(LinkRole::TookOver, id)).await?;
    set_link(&sites.source, "orders", link(LinkRole::Follows, "elsewhere")).await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let failed = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(failed.stderr.contains("is a standby of cluster elsewhere"), "{failed:?}");
    client.put("late", "x").await?;
    let report = status(&sites.source).await?;
    ensure!(keyspace(&report)?["state"] == "took over", "{report}");
    ensure!(client.keyspace("orders").put("mine", "x").await.is_err(), "the keyspace is no longer a standby: {report}");
    set_link(&sites.source, "orders", KeyspaceLink::default()).await?;
    kvctl::expect(&endpoints, &switch, 0).await?;
    ensure!(standby.get("late").await?.is_some() && client.put("later", "x").await.is_err());
    standby.put("later", "x").await?;
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_switchover_loses_no_write_and_cannot_undo_the_next() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let (source_endpoints, endpoints) = (sites.source.endpoints(), sites.target.endpoints());
    let mut running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    running.kill().await?;
    client.put("last", "x").await?;
    let id = standby.cluster_id().context("an id")?;
    let first = set_link(&sites.source, "default", link(LinkRole::HandedOver, id)).await?;
    // The second cluster lacks the last write, and has not taken over yet.
    let _back =
        kvctl::start(&source_endpoints, &["replicate", "run", "--from", &endpoints.join(","), "--interval", "300ms"])?;
    // Gives a faulty replicator time to do harm. A correct one has no effect to wait for.
    sleep(Duration::from_secs(3)).await;
    ensure!(client.get("last").await?.is_some(), "an acknowledged write is lost");
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from], 0).await?;
    ensure!(standby.get("last").await?.is_some(), "an acknowledged write is lost");
    // The process of the first switchover resumes, and tries to reopen the keyspace that it had made read-only.
    let late = KeyspaceLink { number: first.number, ..KeyspaceLink::default() };
    ensure!(set_link(&sites.source, "default", late).await.is_err(), "the first switchover undid the second");
    ensure!(client.put("mine", "x").await.is_err(), "both clusters accept writes");
    standby.put("next", "x").await?;
    wait::until("the first cluster to follow", TIMEOUT, || async {
        ensure!(client.get("next").await?.is_some(), "the key was not replicated");
        Ok(())
    })
    .await?;
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_node_blocks_a_switchover_before_writes_are_stopped() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, standby) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    sites.source.node_mut(2).kill().await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let refused = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(refused.stderr.contains("may still accept writes") && refused.stderr.contains("--force"), "{refused:?}");
    client.put("last", "x").await?;
    kvctl::expect(&endpoints, &[&switch[..], &["--force"]].concat(), 0).await?;
    ensure!(standby.get("last").await?.is_some() && client.put("late", "x").await.is_err());
    sites.source.restart(2).await?;
    sites.source.finish_storm().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_refuses_unreplicated_keyspaces_and_its_first_step_keeps_replication_running() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, endpoints) = (sites.source.client().await?, sites.target.endpoints());
    kvctl::expect(&sites.source.endpoints(), &["keyspace", "create", "orders"], 0).await?;
    let _running = sites.run(&["--only", "default"])?;
    sites.caught_up(&client).await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let refused = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(refused.stderr.contains("keyspace orders is not a standby"), "{refused:?}");
    // The first step of a switchover.
    let keyspaces = sites.target.admin().await?.catalog().await?.keyspaces;
    set_link(&sites.target, "default", keyspaces.into_iter().find_map(|keyspace| keyspace.link).context("a link")?)
        .await?;
    client.put("later", "x").await?;
    sites.caught_up(&client).await?;
    kvctl::expect(&endpoints, &[&switch[..], &["--only", "default"]].concat(), 0).await?;
    sites.source.finish().await?;
    sites.target.finish().await
}
