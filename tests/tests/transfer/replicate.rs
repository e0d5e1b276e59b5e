//! A second cluster follows a first one: it always shows a moment that the first one had, and takes over with all that it should have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, TimeToLive, Timestamp};
use kv_mirror::state::State;
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::bank::{Bank, Place};
use kv_tests::clients::admin::patient;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::recorder::Recorder;
use kv_tests::{gate, wait};
use kv_tier::{choose, is_long};
use serde_json::Value;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Another process takes over, nodes elect, and all of it is on two cores.
const WITHIN: Duration = Duration::from_secs(60);

/// Before each poll of the target's status, which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The clusters: the one that is followed, and the one that follows.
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

    /// Brings changes until it is dropped.
    fn run(&self, options: &[&str]) -> Result<Child> {
        let run = ["replicate", "run", "--from", &self.from, "--interval", "300ms"];
        kvctl::start(&self.target.endpoints(), &[&run, options].concat())
    }

    async fn status(&self) -> Result<Value> {
        sleep(POLL_INTERVAL).await;
        status(&self.target).await
    }

    /// Waits until the target shows all that the source had committed by now.
    async fn caught_up(&self, client: &Client) -> Result<()> {
        let now = client.snapshot().keep(Duration::from_millis(1)).await?.timestamp();
        wait::until("the target to have come to now", WITHIN, || async {
            let status = self.status().await?;
            let default = keyspace(&status)?;
            let at: u64 = default["timestamp"].as_str().context("it shows no moment yet")?.parse()?;
            ensure!(default["state"] == "following" && at >= now.0, "{status}");
            Ok(())
        })
        .await
    }
}

async fn status(cluster: &Cluster) -> Result<Value> {
    let told = kvctl::expect(&cluster.endpoints(), &["-o", "json", "replicate", "status"], 0).await?;
    Ok(serde_json::from_str(&told.stdout)?)
}

fn keyspace(told: &Value) -> Result<&Value> {
    let keyspaces = told["keyspaces"].as_array().context("keyspaces")?;
    keyspaces.iter().find(|keyspace| keyspace["name"] == "default").context("it follows nobody")
}

/// Ties a keyspace to the one of another cluster, as whoever brings changes or switches does.
async fn tie(cluster: &Cluster, name: &str, link: KeyspaceLink) -> Result<KeyspaceLink> {
    let request = UpdateKeyspaceRequest { name: name.into(), link: Some(link), ..UpdateKeyspaceRequest::default() };
    let changed = cluster.admin().await?.service().update_keyspace(patient(request)).await?.into_inner();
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

/// What those share who write.
#[derive(Default)]
struct Writers {
    stop: AtomicBool,
    acknowledged: AtomicUsize,
}

/// Waits until `count` has grown by `increase`.
async fn more(count: &AtomicUsize, increase: usize, what: &str) -> Result<()> {
    let goal = count.load(Ordering::Relaxed) + increase;
    wait::until(&format!("{goal} {what}"), WITHIN, || async {
        ensure!(count.load(Ordering::Relaxed) >= goal, "there are {count:?}");
        Ok(())
    })
    .await
}

/// Writes new keys until it is told to stop, or refused; the versions of those that were acknowledged.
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
async fn every_moment_that_the_copy_shows_is_one_that_the_source_had_whoever_dies_meanwhile() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let (recorder, ended) = (Arc::new(Recorder::new(0)), Arc::new(AtomicBool::new(false)));
    let bank = Bank::open(&client, &recorder, Place::Everywhere, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..3 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    let mut first = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let _second = sites.run(&[])?;
    let moments = AtomicUsize::new(0);
    let looking = async {
        while !ended.load(Ordering::Relaxed) {
            bank.check(&there.snapshot().await?.batch_get(bank.keys()).await?)
                .context("half a transaction is there")?;
            moments.fetch_add(1, Ordering::Relaxed);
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
        // Only the other process can bring this.
        let done = tokio::try_join!(sites.caught_up(&client), more(&moments, choose(30, 200), "moments"));
        ended.store(true, Ordering::Relaxed);
        done
    };
    tokio::try_join!(looking, faults)?;
    while let Some(one) = running.join_next().await {
        one?;
    }
    sites.caught_up(&client).await?;
    let mut copy = content(&there).await?;
    ensure!(copy.remove(b"replicate:state".as_slice()).is_some(), "the copy does not say how far it is");
    ensure!(copy == content(&client).await?, "the copy is not equal");
    sites.source.finish_storm().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_stopped_leaves_the_copy_to_the_next_and_its_bookmark_is_neither_exported_nor_restored() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    client.put("a", "x").await?;
    client.put("replicate:state", "a user's").await?;
    let running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    ensure!(kvctl::stop(running).await?.success());
    let bookmark = there.get("replicate:state").await?.context("the copy says how far it is")?;
    let state = State::from_bytes(&bookmark.value).context("a state")?;
    ensure!(state.owner == 0, "the next one would wait for {state:?}");
    for (cluster, keys) in [(&sites.source, 2), (&sites.target, 1)] {
        let (endpoints, folder) = (cluster.endpoints(), tempfile::tempdir()?);
        let exported = kvctl::expect(&endpoints, &["export", "-"], 0).await?.stdout;
        ensure!(exported.lines().count() == keys, "{exported}");
        let target = folder.path().display().to_string();
        kvctl::expect(&endpoints, &["backup", "create", &target], 0).await?;
        kvctl::expect(&endpoints, &["backup", "restore", &target, "--rename", "default=again"], 0).await?;
        let restored: Vec<_> = cluster.client().await?.keyspace("again").scan().stream().try_collect().await?;
        ensure!(restored.len() == keys, "{restored:?}");
    }
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_switch_under_load_loses_nothing_and_only_one_cluster_takes_writes() -> Result<()> {
    let sites = Sites::start(3).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let mut running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let refused = there.put("mine", "x").await.unwrap_err().to_string();
    let named = format!("is a standby of cluster {} at {}", client.cluster_id().context("an id")?, sites.from);
    ensure!(refused.contains(&named), "{refused}");
    let batch = there.batch().put("a", "x").put("b", "x").put("c", "x").put("d", "x");
    ensure!(batch.await.is_err(), "a transaction over shards is a write as well");
    let (writers, mut writing) = (Arc::new(Writers::default()), JoinSet::new());
    for writer in 0..8 {
        writing.spawn(write(client.clone(), writer, Arc::clone(&writers)));
    }
    more(&writers.acknowledged, 200, "writes").await?;
    sites.caught_up(&client).await?;
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from], 0).await?;
    let mut acknowledged = BTreeMap::new();
    // They end since they are refused.
    while let Some(one) = writing.join_next().await {
        acknowledged.extend(one?);
    }
    let copy = content(&there).await?;
    ensure!(acknowledged.len() > 100, "{}", acknowledged.len());
    ensure!(acknowledged.keys().all(|key| copy.contains_key(key.as_bytes())), "an acknowledged write is lost");
    ensure!(copy == content(&client).await?, "the clusters are not equal");
    let refused = client.put("late", "x").await.unwrap_err().to_string();
    ensure!(refused.contains("has taken over: write there"), "{refused}");
    there.put("mine", "x").await?;
    let ended = tokio::time::timeout(WITHIN, running.wait()).await.context("no keyspace is left to replicate")??;
    ensure!(ended.success(), "who brought the changes ended with {ended}");
    // Whoever was not told asks again.
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from, "--only", "default"], 0).await?;
    // The first cluster follows the second one, and takes over again.
    let back = ["replicate", "run", "--from", &endpoints.join(","), "--interval", "300ms"];
    let _back = kvctl::start(&sites.source.endpoints(), &back)?;
    wait::until("the first cluster to follow", WITHIN, || async {
        ensure!(client.get("mine").await?.is_some(), "it does not");
        // Keys come before the copy is complete, and a switch is refused until then.
        let status = status(&sites.source).await?;
        ensure!(keyspace(&status)?["state"] == "following", "{status}");
        Ok(())
    })
    .await?;
    kvctl::expect(&sites.source.endpoints(), &["replicate", "switch", "--from", &endpoints.join(",")], 0).await?;
    client.put("late", "x").await?;
    ensure!(there.put("late", "x").await.is_err());
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_takes_over_alone_has_all_up_to_the_moment_that_it_names_and_nothing_later() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    let (writers, mut writing) = (Arc::new(Writers::default()), JoinSet::new());
    for writer in 0..8 {
        writing.spawn(write(client.clone(), writer, Arc::clone(&writers)));
    }
    more(&writers.acknowledged, 200, "writes").await?;
    // Those are in the copy, and the last of the next ones not yet.
    sites.caught_up(&client).await?;
    more(&writers.acknowledged, 200, "writes").await?;
    sites.source.kill_all().await?;
    writers.stop.store(true, Ordering::Relaxed);
    let asked = kvctl::expect(&endpoints, &["replicate", "promote"], 2).await?;
    ensure!(asked.stderr.contains("--yes"), "{asked:?}");
    let told = kvctl::expect(&endpoints, &["-o", "json", "replicate", "promote", "--yes"], 0).await?;
    let told: Value = serde_json::from_str(&told.stdout)?;
    let at = Timestamp(keyspace(&told)?["timestamp"].as_str().context("a moment")?.parse()?);
    let copy = content(&there).await?;
    let (mut before, mut after) = (0, 0);
    while let Some(one) = writing.join_next().await {
        for (key, version) in one? {
            let is_there = copy.contains_key(key.as_bytes());
            ensure!(is_there == (version <= at), "{key} of {version:?} is there: {is_there}, as of {at:?}");
            *(if version <= at { &mut before } else { &mut after }) += 1;
        }
    }
    // If this process stalls before the kill, the copy may get all writes.
    ensure!(before > 100 && (after > 0 || !is_long()), "{before} before and {after} after");
    there.put("mine", "x").await?;
    sites.source.discard().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_end_and_go_as_they_do_in_the_source_which_wins_where_others_write() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    kvctl::expect(&sites.source.endpoints(), &["keyspace", "create", "orders", "--range", "--retention", "1h"], 0)
        .await?;
    client.put("gone", "x").await?;
    client.put("both", "first").await?;
    let written = Instant::now();
    client.put("brief", "x").ttl(Duration::from_secs(3600)).await?;
    there.put("mine", "x").await?;
    let refused =
        kvctl::expect(&endpoints, &["replicate", "run", "--from", &sites.from, "--only", "default"], 1).await?;
    ensure!(refused.stderr.contains("is not empty") && refused.stderr.contains("--overwrite"), "{refused:?}");
    let mut running = sites.run(&["--conflicts", "overwrite", "--overwrite"])?;
    sites.caught_up(&client).await?;
    let ttl = there.ttl("brief").await?;
    let least = 3590_u64.saturating_sub(written.elapsed().as_secs());
    ensure!(matches!(ttl, Some(TimeToLive::Left(left)) if (least..=3600).contains(&left.as_secs())), "{ttl:?}");
    ensure!(there.get("mine").await?.is_some(), "the source did not change it");
    there.put("both", "here").await?;
    there.put("gone", "here").await?;
    sites.caught_up(&client).await?;
    ensure!(there.get("both").await?.is_some_and(|entry| entry.value == "here"));
    client.put("both", "second").await?;
    client.delete("gone").await?;
    sites.caught_up(&client).await?;
    ensure!(there.get("both").await?.is_some_and(|entry| entry.value == "second"));
    ensure!(there.get("gone").await?.is_none());
    let listed = kvctl::expect(&endpoints, &["-o", "json", "keyspace", "list"], 0).await?;
    let listed: Value = serde_json::from_str(&listed.stdout)?;
    let orders = listed["keyspaces"].as_array().and_then(|all| all.iter().find(|one| one["name"] == "orders"));
    ensure!(orders.is_some_and(|one| one["kind"] == "range" && one["retention_seconds"] == 3600), "{listed}");
    // What others wrote is not in the source, and a copy that takes no writes says that it is as the source was.
    running.kill().await?;
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    ensure!(there.get("mine").await?.is_none(), "it is no copy");
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_that_fails_gives_back_what_it_closed_and_leaves_the_rest_as_it_was() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let (here, endpoints) = (sites.source.endpoints(), sites.target.endpoints());
    kvctl::expect(&here, &["keyspace", "create", "orders"], 0).await?;
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    wait::until("both keyspaces to follow", WITHIN, || async {
        let status = sites.status().await?;
        let all = status["keyspaces"].as_array().context("keyspaces")?;
        ensure!(all.len() == 2 && all.iter().all(|one| one["state"] == "following"), "{status}");
        Ok(())
    })
    .await?;
    // It had taken over from the other cluster, and the second keyspace cannot be handed over: it follows a third cluster.
    let id = there.cluster_id().context("an id")?;
    tie(&sites.source, "default", link(LinkRole::TookOver, id)).await?;
    tie(&sites.source, "orders", link(LinkRole::Follows, "elsewhere")).await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let failed = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(failed.stderr.contains("is a standby of cluster elsewhere"), "{failed:?}");
    client.put("late", "x").await?;
    let told = status(&sites.source).await?;
    ensure!(keyspace(&told)?["state"] == "took over", "{told}");
    ensure!(client.keyspace("orders").put("mine", "x").await.is_err(), "it follows no more: {told}");
    tie(&sites.source, "orders", KeyspaceLink::default()).await?;
    kvctl::expect(&endpoints, &switch, 0).await?;
    ensure!(there.get("late").await?.is_some() && client.put("later", "x").await.is_err());
    there.put("later", "x").await?;
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_that_was_cut_short_harms_neither_the_next_one_nor_is_harmed_by_the_way_back() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let (here, endpoints) = (sites.source.endpoints(), sites.target.endpoints());
    let mut running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    running.kill().await?;
    client.put("last", "x").await?;
    let id = there.cluster_id().context("an id")?;
    let first = tie(&sites.source, "default", link(LinkRole::HandedOver, id)).await?;
    // The second cluster lacks the last write, and has not taken over yet.
    let _back = kvctl::start(&here, &["replicate", "run", "--from", &endpoints.join(","), "--interval", "300ms"])?;
    // Time for a wrong copy to do harm. A correct one shows nothing to wait for.
    sleep(Duration::from_secs(3)).await;
    ensure!(client.get("last").await?.is_some(), "an acknowledged write is lost");
    kvctl::expect(&endpoints, &["replicate", "switch", "--from", &sites.from], 0).await?;
    ensure!(there.get("last").await?.is_some(), "an acknowledged write is lost");
    // Whoever began the first one wakes up, and gives back what it closed.
    let late = KeyspaceLink { number: first.number, ..KeyspaceLink::default() };
    ensure!(tie(&sites.source, "default", late).await.is_err(), "the first switch ended the second one");
    ensure!(client.put("mine", "x").await.is_err(), "both clusters take writes");
    there.put("next", "x").await?;
    wait::until("the first cluster to follow", WITHIN, || async {
        ensure!(client.get("next").await?.is_some(), "it does not");
        Ok(())
    })
    .await?;
    sites.source.finish().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_answer_holds_up_a_switch_before_anything_is_closed() -> Result<()> {
    let mut sites = Sites::start(3).await?;
    let (client, there) = (sites.source.client().await?, sites.target.client().await?);
    let endpoints = sites.target.endpoints();
    let _running = sites.run(&[])?;
    sites.caught_up(&client).await?;
    sites.source.node_mut(2).kill().await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let refused = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(refused.stderr.contains("may still accept writes") && refused.stderr.contains("--force"), "{refused:?}");
    client.put("last", "x").await?;
    kvctl::expect(&endpoints, &[&switch[..], &["--force"]].concat(), 0).await?;
    ensure!(there.get("last").await?.is_some() && client.put("late", "x").await.is_err());
    sites.source.restart(2).await?;
    sites.source.finish_storm().await?;
    sites.target.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_leaves_no_keyspace_behind_unasked_and_one_that_died_does_not_end_the_following() -> Result<()> {
    let sites = Sites::start(1).await?;
    let (client, endpoints) = (sites.source.client().await?, sites.target.endpoints());
    kvctl::expect(&sites.source.endpoints(), &["keyspace", "create", "orders"], 0).await?;
    let _running = sites.run(&["--only", "default"])?;
    sites.caught_up(&client).await?;
    let switch = ["replicate", "switch", "--from", &sites.from];
    let refused = kvctl::expect(&endpoints, &switch, 1).await?;
    ensure!(refused.stderr.contains("keyspace orders is not a standby"), "{refused:?}");
    // The first step of a switch.
    let keyspaces = sites.target.admin().await?.catalog().await?.keyspaces;
    tie(&sites.target, "default", keyspaces.into_iter().find_map(|keyspace| keyspace.link).context("a link")?).await?;
    client.put("later", "x").await?;
    sites.caught_up(&client).await?;
    kvctl::expect(&endpoints, &[&switch[..], &["--only", "default"]].concat(), 0).await?;
    sites.source.finish().await?;
    sites.target.finish().await
}
