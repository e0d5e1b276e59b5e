//! No acknowledged write is lost when a node crashes, sleeps or gets an error at any failpoint, and all replicas
//! converge afterwards.
//!
//! docs/testing/failpoints.md lists and explains the failpoints.

mod resharding;
mod coordinator;
mod table;

use std::collections::BTreeSet;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kv_client::Client;
use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::v1::{PutRequest, RequestHeader};
use kv_tests::campaign::Campaign;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::choose;

use self::table::{Trigger, chosen, table};

/// The node with the failpoints.
const VICTIM: usize = 3;
/// The time in which a node starts and reaches any failpoint that needs no further trigger.
const HIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which a cluster recovers from a crash on a loaded machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Far more bytes than the log keeps, so that a node that was down needs a snapshot.
const WRITES_WHILE_DOWN: u64 = 100;
const VALUE_BYTES: usize = 1 << 10;
const CONCURRENT_WRITES: usize = 8;
/// Leadership may move again before the other node has restarted, and then the victim sends it no snapshot.
const SEND_ROUNDS_MAX: usize = 6;
/// The number of failpoints at which a test of the gate crashes a node.
const GATE_CRASHES: usize = 2;
/// Each crash adds data, and a consistency check never ends once it takes longer than `check_interval`.
const CRASHES_PER_CLUSTER: usize = 8;

fn value(i: u64) -> String {
    format!("{:>VALUE_BYTES$}", format!("value-{i}"))
}

/// A cluster and the number of writes that it has acknowledged.
struct Storm {
    cluster: Cluster,
    client: Client,
    acknowledged: u64,
    /// The number of writes that were read back after the last crash.
    found: u64,
}

impl Storm {
    async fn start() -> Result<Self> {
        let settings = Settings::default()
            .shards(1)
            .line("flush_interval = \"100ms\"")
            // Far less than is written while a node is down, but far more than consistency checks write until it has
            // restarted: entries that are purged by then cannot be truncated.
            .line("log_bytes_kept = \"16KiB\"")
            // Small log segments, so that segments are created and deleted often.
            .line("log_cache = \"1MiB\"")
            .line(choose("check_interval = \"2s\"", "check_interval = \"500ms\""))
            // Unthrottled, because a check that outlasts the interval is superseded by the next one.
            .line("check_bytes_per_second = 0")
            .expect_crashes();
        let cluster = Cluster::start(settings).await?;
        let client = cluster.client().await?;
        Ok(Self { cluster, client, acknowledged: 0, found: 0 })
    }

    /// Writes `count` new keys. Every write must be acknowledged, because two of the three nodes are always up.
    async fn write(&mut self, count: u64) -> Result<()> {
        let users = self.client.keyspace("default");
        let from = self.acknowledged;
        let puts = stream::iter(from..from + count).map(|i| {
            let users = users.clone();
            async move { users.put(format!("key-{i}"), value(i)).await.with_context(|| format!("key-{i}")) }
        });
        puts.buffer_unordered(CONCURRENT_WRITES).try_for_each(|_| async { Ok(()) }).await?;
        self.acknowledged += count;
        Ok(())
    }

    /// Reads back the writes that were acknowledged since the previous call.
    async fn verify_newest(&mut self) -> Result<()> {
        self.verify(self.found).await?;
        self.found = self.acknowledged;
        Ok(())
    }

    async fn verify(&self, from: u64) -> Result<()> {
        let users = self.client.keyspace("default");
        let gets = stream::iter(from..self.acknowledged).map(|i| {
            let users = users.clone();
            async move {
                let found = users.get(format!("key-{i}")).await?.map(|entry| entry.value);
                let found = found.map(|found| String::from_utf8_lossy(&found).trim_start().to_owned());
                ensure!(found == Some(value(i).trim_start().to_owned()), "key-{i} is {found:?}");
                Ok(())
            }
        });
        gets.buffer_unordered(32).try_collect::<Vec<()>>().await?;
        Ok(())
    }

    /// Kills a node, and writes until the other nodes have purged the entries that it lacks.
    async fn leave_behind(&mut self, number: usize) -> Result<()> {
        let last_index = self.first_shard(number).await?.last_index;
        self.cluster.node_mut(number).kill().await?;
        self.write(WRITES_WHILE_DOWN).await?;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while let Err(kept) = self.purged_by_others(number, last_index).await {
            ensure!(Instant::now() < deadline, "{kept:#}");
            // A flush purges the entries that the previous flush made durable, and a flush needs writes.
            self.write(10).await?;
        }
        Ok(())
    }

    async fn purged_by_others(&self, number: usize, last_index: u64) -> Result<()> {
        for other in [1, 2, VICTIM].into_iter().filter(|other| *other != number) {
            let purged = self.first_shard(other).await?.purged_index;
            ensure!(purged > last_index, "node {other} has purged up to {purged}, node {number} ends at {last_index}");
        }
        Ok(())
    }

    /// Returns a node's status of its replica of the keyspace's shard.
    async fn first_shard(&self, number: usize) -> Result<pb::ReplicaStatus> {
        wait::until("a node to report its replica", RECOVERY_TIMEOUT, || async {
            let shards = self.cluster.admin().await?.shards("default").await?;
            let shard = shards.first().and_then(|first| first.shard.as_ref()).context("no shard yet")?.shard_id;
            let status = Admin::to(&self.cluster.node(number).address()).await?.node_status().await?;
            status.replicas.into_iter().find(|replica| replica.shard_id == shard).context("no replica")
        })
        .await
    }

    /// Waits until all nodes run, every shard has three voters, and the replicas are equal.
    async fn await_healthy(&self) -> Result<()> {
        self.cluster.ready().await?;
        wait::until("all replicas to be equal", RECOVERY_TIMEOUT, || async {
            // A membership change may be in progress, and continues even if it crashed a node.
            self.voters(&[1, 2, VICTIM as u64]).await?;
            for listing in self.cluster.admin().await?.shards("").await? {
                let shard_id = listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
                let found =
                    self.client.admin().latest().check_shard(pb::CheckShardRequest { shard_id, index: 0 }).await?;
                ensure!(found.equal_replica_ids.len() == 3, "shard {shard_id}: {found:?}");
            }
            Ok(())
        })
        .await
    }

    async fn lead_all(&self) {
        self.transfer_all_to(VICTIM).await;
    }

    async fn transfer_all_to(&self, number: usize) {
        if let Ok(mut admin) = self.cluster.admin().await {
            admin.lead_all(number as u64).await;
        }
    }

    /// Succeeds if the keyspace's shard has exactly these voters and no action is running. If the voters differ,
    /// requests the change and fails.
    async fn voters(&self, nodes: &[u64]) -> Result<()> {
        let mut admin = self.cluster.admin().await?;
        // A change that the victim accepted before it crashed is in the catalog's log, but maybe in no node's view yet.
        admin.catch_up(VICTIM as u64).await?;
        let running = admin.service().list_actions(pb::ListActionsRequest { running: true }).await?.into_inner();
        ensure!(running.actions.is_empty(), "still running: {:?}", running.actions);
        let shards = admin.shards("default").await?;
        let shard = shards.first().and_then(|first| first.shard.as_ref()).context("no shard yet")?;
        let voters = shard.replicas.iter().filter(|replica| replica.role() == pb::ReplicaRole::Voter);
        let mut voters: Vec<u64> = voters.map(|replica| replica.node_id).collect();
        voters.sort_unstable();
        if voters != nodes {
            let (shard_id, node_ids, force) = (shard.shard_id, nodes.to_vec(), vec!["quorum".to_owned()]);
            let request = pb::ChangeVotersRequest { shard_id, node_ids, epoch: 0, force };
            admin.service().change_voters(request).await?;
        }
        ensure!(voters == nodes, "voters are {voters:?}");
        Ok(())
    }

    async fn await_voters(&self, nodes: &[u64]) -> Result<()> {
        wait::until(&format!("the voters to be {nodes:?}"), RECOVERY_TIMEOUT, || self.voters(nodes)).await
    }

    /// Removes and adds replicas, the victim's last, while the victim leads all shards. Returns the victim's exit
    /// status if it crashes. No client writes meanwhile, because the crash may cost the quorum.
    async fn change_membership(&mut self) -> Result<Option<ExitStatus>> {
        for voters in [&[1, 3][..], &[1, 2, 3], &[1, 2], &[1, 2, 3]] {
            self.lead_all().await;
            let deadline = Instant::now() + RECOVERY_TIMEOUT;
            while self.voters(voters).await.is_err() && Instant::now() < deadline {
                let ended = self.cluster.node_mut(VICTIM).end_within(HIT_TIMEOUT / 16).await?;
                if ended.is_some() {
                    return Ok(ended);
                }
            }
        }
        Ok(None)
    }

    /// Kills the victim while it is a leader with unreplicated entries, which the next leader then overwrites.
    async fn diverge(&mut self) -> Result<()> {
        wait::until("the victim to lead all shards", RECOVERY_TIMEOUT, || async {
            self.lead_all().await;
            for listing in self.cluster.admin().await?.shards("default").await? {
                let leads = |replica: &pb::ReplicaStatus| replica.role == "leader" && replica.node_id == VICTIM as u64;
                ensure!(listing.replicas.iter().any(leads), "not yet: {:?}", listing.replicas);
            }
            Ok(())
        })
        .await?;
        let before = self.first_shard(VICTIM).await?;
        [1, 2].into_iter().try_for_each(|number| self.cluster.node(number).pause())?;
        let kv = raw::kv(&self.cluster.node(VICTIM).address()).await?;
        let puts = (0..4).map(|i| {
            // The followers are paused, so the write times out with an unknown outcome.
            let header = Some(RequestHeader { timeout_ms: 300, ..RequestHeader::default() });
            let put = PutRequest {
                header,
                key: format!("diverged-{i}").into(),
                value: "unknown outcome".into(),
                ..Default::default()
            };
            let mut kv = kv.clone();
            async move { kv.put(put).await.is_ok() }
        });
        ensure!(!join_all(puts).await.contains(&true), "acknowledged by one node of three");
        let status = Admin::to(&self.cluster.node(VICTIM).address()).await?.node_status().await?;
        let shard = before.shard_id;
        let diverged =
            status.replicas.iter().any(|replica| replica.shard_id == shard && replica.last_index > before.last_index);
        self.cluster.node_mut(VICTIM).kill().await?;
        // The followers are killed and not resumed, because the victim's entries wait in their sockets.
        for number in [1, 2] {
            self.cluster.node_mut(number).kill().await?;
        }
        for number in [1, 2] {
            self.cluster.node_mut(number).start().await?;
        }
        ensure!(diverged, "the victim appended no entry although it was the leader");
        // Only a few writes, so that the victim needs no snapshot.
        for i in 0..3 {
            self.client.keyspace("default").put(format!("others-{i}"), "theirs").await?;
        }
        Ok(())
    }

    /// Stops node 2 until it needs a snapshot from the victim, and starts it again.
    async fn catch_up_another(&mut self) -> Result<()> {
        self.leave_behind(2).await?;
        self.cluster.node_mut(2).start().await
    }

    /// Writes until the victim hits a failpoint, or for [`RECOVERY_TIMEOUT`].
    async fn write_until_hit(&mut self, name: &str) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !self.cluster.node(VICTIM).failpoints_seen()?.contains(name) && Instant::now() < deadline {
            self.write(WRITES_WHILE_DOWN).await?;
        }
        Ok(())
    }

    /// Drives the victim to a failpoint, and verifies the data after its restart. Returns whether it crashed there.
    async fn crash(&mut self, name: &str, trigger: Trigger) -> Result<bool> {
        if trigger == Trigger::Truncate {
            self.diverge().await?;
        } else {
            self.leave_behind(VICTIM).await?;
        }
        let victim = self.cluster.node_mut(VICTIM);
        victim.forget_failpoints_seen()?;
        victim.set_failpoints(Some(format!("{name}=panic")));
        victim.start_to_crash()?;
        let mut ended = None;
        // The rounds of the gate add up to the hang timeout.
        for round in 0..choose(48, 12) {
            if trigger == Trigger::Start {
                // The idle catalog holds on to the oldest segment until the log has grown by megabytes.
                self.write(10 << round.min(7)).await?;
            } else if trigger != Trigger::Truncate {
                // Writes purge the log, after which the victim would install a snapshot instead of truncating.
                self.write(10).await?;
            }
            ended = self.cluster.node_mut(VICTIM).end_within(HIT_TIMEOUT / 4).await?;
            if ended.is_some() {
                break;
            }
            match (trigger, round) {
                (Trigger::Stop, 0) => {
                    self.lead_all().await;
                    self.cluster.node(VICTIM).send_sigterm()?;
                }
                (Trigger::Send, _) => {
                    self.lead_all().await;
                    if let Err(error) = self.catch_up_another().await {
                        // The victim crashed while node 2 was down, so no quorum could acknowledge a write.
                        ended = self.cluster.node_mut(VICTIM).end_within(HIT_TIMEOUT).await?;
                        ensure!(ended.is_some(), error);
                        if !self.cluster.node(2).is_started() {
                            self.cluster.node_mut(2).start().await?;
                        }
                    }
                }
                (Trigger::Vote, _) => self.transfer_all_to(1 + round % 2).await,
                (Trigger::Lead, _) => self.lead_all().await,
                (Trigger::Group, 0) => ended = self.change_membership().await?,
                _ => {}
            }
            if ended.is_some() {
                break;
            }
        }
        if trigger == Trigger::Stop && ended.is_none() {
            ended = self.cluster.node_mut(VICTIM).end_within(RECOVERY_TIMEOUT).await?;
        }
        let seen = self.cluster.node(VICTIM).failpoints_seen()?.contains(name);
        let crashed = seen && ended.is_some_and(|status| !status.success());
        if self.cluster.node(VICTIM).is_started() {
            self.cluster.node_mut(VICTIM).kill().await?;
        }
        let victim = self.cluster.node_mut(VICTIM);
        victim.set_failpoints(None);
        victim.start().await?;
        // Verifies now, because the next crash would overwrite the state that this one left.
        self.await_healthy().await?;
        self.verify_newest().await?;
        Ok(crashed)
    }

    /// Verifies all writes, records the counts for the long tier's report, and stops the cluster.
    async fn finish(self, mut campaign: Campaign) -> Result<()> {
        self.await_healthy().await?;
        self.verify(0).await?;
        campaign.read_back(self.acknowledged, self.acknowledged);
        campaign.finish()?;
        self.cluster.finish().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_at_any_failpoint_loses_no_acknowledged_write() -> Result<()> {
    let mut missed = Vec::new();
    let kinds =
        [Trigger::Start, Trigger::Lead, Trigger::Vote, Trigger::Send, Trigger::Group, Trigger::Stop, Trigger::Truncate];
    // The other kinds take longer to provoke, or need steps that happen in time.
    let kinds = choose(&[Trigger::Start, Trigger::Lead][..], &kinds[..]);
    for failpoints in chosen(kinds, GATE_CRASHES)?.chunks(CRASHES_PER_CLUSTER) {
        let (mut storm, mut campaign) = (Storm::start().await?, Campaign::new("failpoints"));
        for (name, trigger) in failpoints {
            let started = Instant::now();
            let crashed = storm.crash(name, *trigger).await.with_context(|| format!("at {name}"))?;
            println!("{name}: {} in {:?}", if crashed { "crashed" } else { "not reached" }, started.elapsed());
            if crashed { campaign.fault(format!("crash {name}")) } else { missed.push(name.clone()) }
        }
        storm.finish(campaign).await?;
    }
    ensure!(missed.is_empty(), "not reached: {missed:?}");
    Ok(())
}

/// Each failpoint sleeps on its first three hits, and on a tenth of the later ones.
fn slow_everywhere() -> Result<String> {
    let slow: Vec<String> = table()?.into_keys().map(|name| format!("{name}=3*sleep(20)->10%sleep(10)")).collect();
    Ok(slow.join(";"))
}

#[ignore = "long tier: waits at every failpoint"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleeping_at_every_failpoint_loses_no_acknowledged_write() -> Result<()> {
    let (mut storm, mut seen) = (Storm::start().await?, BTreeSet::new());
    for round in 0..2 {
        if round == 0 {
            storm.leave_behind(VICTIM).await?
        } else {
            storm.diverge().await?
        }
        storm.cluster.node_mut(VICTIM).set_failpoints(Some(slow_everywhere()?));
        storm.cluster.node_mut(VICTIM).start().await?;
        storm.await_healthy().await?;
        storm.lead_all().await;
        storm.catch_up_another().await?;
        storm.write(WRITES_WHILE_DOWN).await?;
        storm.lead_all().await;
        for voters in [&[1, 3][..], &[1, 2, 3], &[1, 2], &[1, 2, 3]] {
            storm.await_voters(voters).await?;
            storm.write(10).await?;
        }
        storm.await_healthy().await?;
        storm.lead_all().await;
        storm.cluster.node_mut(VICTIM).stop().await?;
        seen.append(&mut storm.cluster.node(VICTIM).failpoints_seen()?);
        storm.cluster.node_mut(VICTIM).start().await?;
        storm.await_healthy().await?;
    }
    // A segment is recycled only after the log has grown by megabytes.
    storm.write_until_hit("log.recycle").await?;
    seen.append(&mut storm.cluster.node(VICTIM).failpoints_seen()?);
    for number in [1, 2] {
        let settings = Settings::default().nodes(1).shards(1);
        let (cluster, _) = Cluster::start_with_failpoints(settings, number, &slow_everywhere()?).await?;
        cluster.client().await?.keyspace("default").put("a", "1").await?;
        seen.append(&mut cluster.node(number).failpoints_seen()?);
        cluster.finish().await?;
    }
    let mut campaign = Campaign::new("failpoints");
    seen.iter().for_each(|name| campaign.fault(format!("sleep {name}")));
    // This cluster keeps all keys in one shard and never splits it, so other tests reach these failpoints.
    let elsewhere = [Trigger::Transact, Trigger::Reshard, Trigger::Bug, Trigger::Staged, Trigger::Bulk];
    let missed = table()?.into_iter().filter(|(_, trigger)| !elsewhere.contains(trigger));
    let missed: Vec<String> = missed.map(|(name, _)| name).filter(|name| !seen.contains(name)).collect();
    storm.finish(campaign).await?;
    ensure!(missed.is_empty(), "not reached: {missed:?}");
    Ok(())
}

/// After an injected disk or network error, the node exits or retries, and no acknowledged write is lost.
#[ignore = "long tier: restarts a node from a snapshot for each of seven errors"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_injected_disk_or_network_error_is_retried_or_stops_the_node() -> Result<()> {
    let (mut storm, mut campaign) = (Storm::start().await?, Campaign::new("failpoints"));
    let fatal = ["log.write", "data.write", "data.flush"];
    let survived = ["transport.connect", "snapshot.file", "snapshot.chunk", "snapshot.send_chunk"];
    for name in fatal.into_iter().chain(survived) {
        storm.leave_behind(VICTIM).await?;
        let victim = storm.cluster.node_mut(VICTIM);
        victim.forget_failpoints_seen()?;
        let spared = if fatal.contains(&name) { "5*off->" } else { "" };
        victim.set_failpoints(Some(format!("{name}={spared}1*return->off")));
        victim.start_to_crash()?;
        let mut ended = None;
        for _ in 0..12 {
            storm.write(10).await?;
            ended = storm.cluster.node_mut(VICTIM).end_within(HIT_TIMEOUT / 10).await?;
            if ended.is_some() {
                break;
            }
        }
        for _ in 0..SEND_ROUNDS_MAX {
            if name != "snapshot.send_chunk" || storm.cluster.node(VICTIM).failpoints_seen()?.contains(name) {
                break;
            }
            storm.await_healthy().await?;
            storm.lead_all().await;
            storm.catch_up_another().await?;
        }
        ensure!(ended.is_some() == fatal.contains(&name), "{name}: {ended:?}");
        ensure!(ended.is_none_or(|status| status.code() == Some(1)), "{name}: {ended:?}");
        ensure!(storm.cluster.node(VICTIM).failpoints_seen()?.contains(name), "{name}: not reached");
        campaign.fault(format!("error {name}"));
        if ended.is_some() {
            storm.cluster.node_mut(VICTIM).set_failpoints(None);
            storm.cluster.node_mut(VICTIM).start().await?;
        }
        storm.await_healthy().await.with_context(|| format!("after {name}"))?;
    }
    storm.finish(campaign).await
}

/// A node that crashes while it bootstraps or joins a cluster completes that step at its next start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_during_bootstrap_or_join_is_repaired_by_the_next_start() -> Result<()> {
    let (mut campaign, mut missed) = (Campaign::new("failpoints"), Vec::new());
    for (name, trigger) in chosen(&[Trigger::Bootstrap, Trigger::Join], GATE_CRASHES)? {
        let settings = Settings::default().nodes(1).shards(1).expect("failpoint").expect("panic").expect("backtrace");
        let number = if trigger == Trigger::Join { 2 } else { 1 };
        let crashed = Cluster::start_with_failpoints(settings, number, &format!("{name}=panic")).await;
        let (cluster, crashed) = crashed.with_context(|| format!("at {name}"))?;
        let client = cluster.client().await?;
        client.put("a", "1").await?;
        ensure!(client.get("a").await?.is_some_and(|entry| entry.value == "1"), "{name}: the write is lost");
        println!("{name}: {}", if crashed { "crashed and recovered" } else { "not reached" });
        if crashed {
            campaign.fault(format!("crash {name}"))
        } else {
            missed.push(name)
        }
        campaign.read_back(1, 1);
        cluster.finish().await?;
    }
    campaign.finish()?;
    ensure!(missed.is_empty(), "not reached: {missed:?}");
    Ok(())
}
