//! Raft between builds: some nodes run releases, and the others this build.
//!
//! Each test takes the builds through both roles of one part of the protocol, under the workload of the storms. The
//! cluster stays at the feature level of its oldest release. Balancing is paused, so that leaders stay where a test puts them.

mod mixes;
mod relays;
mod sick_nodes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use kv_checkers::history::{Call, Mode, Operation, Outcome};
use kv_checkers::verdict;
use kv_client::Client;
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, MoveReplicaRequest, SetBalanceRequest, TransferLeaderRequest};
use kv_proto::pb::v1::{Consistency, GetRequest, PutRequest, ReadOptions, RequestHeader, WrongNode};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::load::Load;
use kv_tests::load::mixed::{self, MixedLoad, ORDERED};
use kv_tests::servers::released;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose, limit};
use kv_workloads::recorder::Recorder;

use super::{
    Release, admin_of, ensure_holds, feature_level, replica_on, replicas_on, restart_with, wait_for_purge,
    with_short_logs,
};

const NODES: [usize; 3] = [1, 2, 3];

/// All ordered pairs of nodes. Each pair begins with the node that ends the previous pair.
const PAIRS: [(usize, usize); 6] = [(1, 2), (2, 3), (3, 1), (1, 3), (3, 2), (2, 1)];

/// A keyspace of one shard that the workload does not use.
const QUIET: &str = "quiet";

/// The election timeouts of [`Settings::rare_elections`].
const RARE_ELECTION_MIN: Duration = Duration::from_secs(6);
const RARE_ELECTION_MAX: Duration = Duration::from_secs(7);

/// The longest leader transfer that the long tier accepts.
const TRANSFER_MAX: Duration = Duration::from_secs(1);

/// The number of log entries that a test waits for between two steps.
const STEP_ENTRIES: u64 = 100;

/// The timeout of a write to a leader that is partitioned from its followers.
const PARTITIONED_WRITE_TIMEOUT_MS: u32 = 1000;

const SNAPSHOTS_INSTALLED: &str = "kv_snapshots_installed_total";
const SNAPSHOT_BYTES_SENT: &str = "kv_snapshot_sent_bytes_total";

fn third_node(one: usize, other: usize) -> usize {
    NODES.iter().sum::<usize>() - one - other
}

/// A cluster of three builds, and the workload that runs on it.
struct MixedCluster {
    cluster: Cluster,
    client: Client,
    recorder: Arc<Recorder>,
    workload: mixed::Running,
    /// The only shard of the default keyspace, which the workload writes.
    busy_shard: u64,
    /// The only shard of [`QUIET`].
    quiet_shard: u64,
    /// The feature level of the oldest build.
    level: u32,
}

impl MixedCluster {
    /// Starts three nodes of the first of `releases`, and upgrades nodes 2 and 3: to the other releases, and then to this
    /// build. Returns `None` if the clone lacks a release.
    async fn start(releases: &[Release], settings: Settings) -> Result<Option<Self>> {
        let mut builds = Vec::new();
        for release in releases {
            let Some(binaries) = released::binaries(release.commit)? else { return Ok(None) };
            builds.push((Some(binaries), release.level));
        }
        builds.resize(NODES.len(), (None, NEWEST));
        let (oldest, level) = builds.first().cloned().context("there are no nodes")?;
        let mut cluster = Cluster::start(Settings { binaries: oldest, ..settings.shards(1) }).await?;
        let mut admin = cluster.admin().await?;
        mixed::prepare(admin.clone()).await?;
        let quiet = CreateKeyspaceRequest { name: QUIET.to_owned(), shards: 1, ..CreateKeyspaceRequest::default() };
        admin.create_keyspace(quiet).await?;
        cluster.voters(3).await?;
        admin.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
        for (number, (binaries, level)) in NODES.into_iter().zip(builds).skip(1) {
            cluster.node_mut(number).stop().await?;
            restart_with(&mut cluster, number, binaries).await?;
            let supported = admin_of(&cluster, number).await?.node_status().await?.known_feature_level;
            ensure!(supported == level, "node {number} runs a build of feature level {supported}, not {level}");
        }
        feature_level(&cluster, level).await?;

        let client = cluster.client().await?;
        let seed = kv_tier::seed();
        let recorder = Arc::new(Recorder::new(seed));
        let pace = Duration::from_millis(choose(160, 80));
        let workload = MixedLoad { client_groups: 3, pace, seed, uses_kv_client: true, languages: Vec::new() };
        let workload = workload.start(&client, cluster.endpoints(), recorder.clone()).await?;
        let busy_shard = admin.first_shard("default").await?;
        let quiet_shard = admin.first_shard(QUIET).await?;
        Ok(Some(Self { cluster, client, recorder, workload, busy_shard, quiet_shard, level }))
    }

    /// Prints a step, and records it in the history.
    fn step(&self, description: String) {
        println!("{description}");
        self.recorder.fault(description);
    }

    /// Makes node `number` the leader of all shards that it holds.
    async fn lead_all(&self, number: usize) -> Result<()> {
        wait::until(&format!("node {number} to lead all shards"), HANG_TIMEOUT, || async {
            let mut replicas = replicas_on(&self.cluster, number).await?;
            replicas.retain(|replica| replica.role != "leader");
            for replica in &replicas {
                self.request_transfer(replica.shard_id, number).await?;
            }
            ensure!(replicas.is_empty(), "node {number} did not lead {replicas:?}");
            Ok(())
        })
        .await
    }

    async fn request_transfer(&self, shard: u64, to: usize) -> Result<()> {
        let request = TransferLeaderRequest { shard_id: shard, to_node_id: to as u64, epoch: 0 };
        admin_of(&self.cluster, to).await?.service().transfer_leader(with_change_timeout(request)).await?;
        Ok(())
    }

    /// Waits until node `number` has committed its current log of a shard, and `entries` more entries.
    async fn wait_for_commits(&self, number: usize, shard: u64, entries: u64) -> Result<()> {
        let goal = replica_on(&self.cluster, number, shard).await?.last_index + entries;
        wait::until(&format!("node {number} to commit entry {goal} of shard {shard}"), HANG_TIMEOUT, || async {
            let replica = replica_on(&self.cluster, number, shard).await?;
            ensure!(replica.committed_index >= goal, "{replica:?}");
            Ok(())
        })
        .await
    }

    /// Waits until one of `candidates` leads a shard in a term after `term`. Returns its number.
    async fn wait_for_election(&self, shard: u64, term: u64, candidates: &[usize]) -> Result<usize> {
        wait::until(&format!("one of the nodes {candidates:?} to lead shard {shard}"), HANG_TIMEOUT, || async {
            let mut replicas = Vec::new();
            for number in candidates {
                replicas.push(replica_on(&self.cluster, *number, shard).await?);
            }
            let leader = replicas.iter().find(|replica| replica.role == "leader" && replica.term > term);
            Ok(usize::try_from(leader.with_context(|| format!("{replicas:?}"))?.node_id)?)
        })
        .await
    }

    /// Writes a key, and reads it through each running node with both linearizable consistency levels.
    async fn ensure_serves(&self, keyspace: &str) -> Result<()> {
        let value = self.recorder.now().to_string();
        self.client.keyspace(keyspace).put("probe", value.clone()).await?;
        for node in self.cluster.nodes().filter(|node| node.is_started()) {
            for consistency in [Consistency::Linearizable, Consistency::Lease] {
                let read = Some(ReadOptions { consistency: consistency.into(), ..ReadOptions::default() });
                let request =
                    GetRequest { header: Some(header(keyspace, WrongNode::Forward)), key: "probe".into(), read };
                let what = format!("a read with {consistency:?} through node {}", node.number());
                // An error is retried, because the node may not know the leader yet. A stale value is not.
                let entry = wait::until(&what, HANG_TIMEOUT, || async {
                    Ok(raw::kv(&node.address()).await?.get(request.clone()).await?.into_inner().entry)
                })
                .await?;
                ensure!(entry.as_ref().is_some_and(|entry| entry.value == value), "{what}: {entry:?}, not {value}");
            }
        }
        Ok(())
    }

    /// Waits until all replicas have applied the current entries, and compares their checksums.
    async fn compare_replicas(&self) -> Result<()> {
        replicas::check_all(&self.cluster, &self.recorder).await
    }

    /// Transfers the first shard of a keyspace along all [`PAIRS`]. Each transfer is requested once, and must take one
    /// election. The cluster needs [`Settings::rare_elections`], so that the voters' leader leases are valid
    /// throughout.
    async fn transfer_along_all_pairs(&self, keyspace: &str) -> Result<()> {
        let shard = self.cluster.admin().await?.first_shard(keyspace).await?;
        for number in NODES {
            // A node does not vote for one election timeout after its start.
            wait::until(&format!("node {number} to vote"), HANG_TIMEOUT, || async {
                let uptime = admin_of(&self.cluster, number).await?.node_status().await?.uptime_seconds;
                ensure!(uptime > RARE_ELECTION_MAX.as_secs(), "the node started {uptime} s ago");
                Ok(())
            })
            .await?;
        }
        self.lead_all(1).await?;
        let mut term = replica_on(&self.cluster, 1, shard).await?.term;
        for (from, to) in PAIRS {
            self.wait_for_commits(from, shard, STEP_ENTRIES).await?;
            self.step(format!("transfer shard {shard} from node {from} to node {to}"));
            let began = Instant::now();
            self.request_transfer(shard, to).await?;
            self.wait_for_election(shard, term, &[to]).await?;
            let took = began.elapsed();
            println!("the transfer took {took:?}");
            ensure!(took < limit(TRANSFER_MAX).min(RARE_ELECTION_MIN), "the transfer took {took:?}");
            self.ensure_serves(keyspace).await?;
            term += 1;
            for number in NODES {
                let replica = wait::until(&format!("node {number} to reach term {term}"), HANG_TIMEOUT, || async {
                    let replica = replica_on(&self.cluster, number, shard).await?;
                    ensure!(replica.term >= term, "{replica:?}");
                    Ok(replica)
                })
                .await?;
                ensure!(replica.term == term, "one election should have led to term {term}: {replica:?}");
            }
        }
        Ok(())
    }

    async fn wait_for_hibernation(&self) -> Result<()> {
        wait::until("the quiet shard to hibernate", HANG_TIMEOUT, || async {
            for number in NODES {
                let replica = replica_on(&self.cluster, number, self.quiet_shard).await?;
                ensure!(replica.hibernated, "{replica:?}");
            }
            Ok(())
        })
        .await
    }

    /// Stops the workload, and checks its history, the replicas and the nodes' logs.
    async fn finish(self) -> Result<()> {
        self.compare_replicas().await?;
        feature_level(&self.cluster, self.level).await?;
        let history = self.workload.stop(&self.client).await?;
        let verdict = verdict::judge(&history);
        println!("{verdict}");
        ensure_holds(&verdict, &["linearizability", "nothing_lost", "serializability", "equal_replicas"])?;
        for wanted in [Mode::Linearizable, Mode::Lease] {
            let is_served = |operation: &Operation| {
                matches!(operation.call, Call::Read { mode, .. } if mode == wanted)
                    && matches!(operation.outcome, Outcome::Found { .. })
            };
            ensure!(history.operations.iter().any(is_served), "the workload completed no read with {wanted:?}");
        }
        self.cluster.finish().await
    }
}

fn header(keyspace: &str, wrong_node: WrongNode) -> RequestHeader {
    RequestHeader { keyspace: keyspace.to_owned(), wrong_node: wrong_node.into(), ..raw::header().unwrap_or_default() }
}

async fn a_leader_transfer_between_any_two_builds_takes_one_election(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, Settings::default().rare_elections()).await? else {
        return Ok(());
    };
    mixed.transfer_along_all_pairs("default").await?;

    // Of three voters, either of the other two elects the successor, which would hide a build that refuses its vote.
    // With five voters, two of them stopped, every transfer needs the votes of all three builds.
    let spares = [mixed.cluster.join_node().await?, mixed.cluster.join_node().await?];
    mixed.cluster.ready().await?;
    let wide = CreateKeyspaceRequest { name: "wide".to_owned(), shards: 1, replicas: 5, ..Default::default() };
    mixed.cluster.admin().await?.create_keyspace(wide).await?;
    let shard = mixed.cluster.admin().await?.first_shard("wide").await?;
    mixed.lead_all(1).await?;
    wait::until("the shard to have five voters", HANG_TIMEOUT, || async {
        let replica = replica_on(&mixed.cluster, 1, shard).await?;
        ensure!(replica.voter_replica_ids.len() == 5, "{replica:?}");
        Ok(())
    })
    .await?;
    for number in spares {
        mixed.cluster.node_mut(number).stop().await?;
    }
    let load = Load { keyspace: "wide".to_owned(), ..Load::default() }.start(&mixed.client);
    mixed.transfer_along_all_pairs("wide").await?;
    load.verify_unnoticed().await?;
    mixed.cluster.start_all().await?;
    mixed.finish().await
}

async fn a_killed_leader_of_each_build_is_replaced_by_each_other_build(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, Settings::default()).await? else { return Ok(()) };
    let shard = mixed.busy_shard;
    for (leader, successor) in PAIRS {
        mixed.lead_all(leader).await?;
        mixed.step(format!("kill the leader, node {leader}, so that node {successor} is elected"));
        // The voter misses entries, so only the successor can win, and only with that node's pre-vote and vote.
        let voter = third_node(leader, successor);
        mixed.cluster.node_mut(voter).kill().await?;
        mixed.wait_for_commits(leader, shard, STEP_ENTRIES).await?;
        let term = replica_on(&mixed.cluster, leader, shard).await?.term;
        mixed.cluster.node_mut(leader).kill().await?;
        mixed.cluster.node_mut(voter).start().await?;
        let elected = mixed.wait_for_election(shard, term, &[successor, voter]).await?;
        ensure!(elected == successor, "node {elected} was elected, although it lacks committed entries");
        mixed.ensure_serves("default").await?;
        mixed.cluster.restart(leader).await?;
        mixed.compare_replicas().await?;
    }
    mixed.finish().await
}

/// Both followers survive, so those of this build poll voters that may not know early elections.
async fn two_followers_replace_a_killed_leader_of_each_build(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, Settings::default()).await? else { return Ok(()) };
    let shard = mixed.busy_shard;
    for leader in NODES {
        mixed.lead_all(leader).await?;
        mixed.wait_for_commits(leader, shard, STEP_ENTRIES).await?;
        mixed.step(format!("kill the leader, node {leader}"));
        let term = replica_on(&mixed.cluster, leader, shard).await?.term;
        mixed.cluster.node_mut(leader).kill().await?;
        let followers: Vec<usize> = NODES.into_iter().filter(|number| *number != leader).collect();
        mixed.wait_for_election(shard, term, &followers).await?;
        mixed.ensure_serves("default").await?;
        mixed.cluster.restart(leader).await?;
        mixed.compare_replicas().await?;
    }
    mixed.finish().await
}

async fn a_follower_catches_up_from_the_log_of_each_other_build(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, Settings::default()).await? else { return Ok(()) };
    for (leader, follower) in PAIRS {
        mixed.lead_all(leader).await?;
        mixed.step(format!("node {follower} catches up from the log of node {leader}"));
        mixed.cluster.node_mut(follower).kill().await?;
        mixed.wait_for_commits(leader, mixed.busy_shard, STEP_ENTRIES).await?;
        mixed.cluster.restart(follower).await?;
        mixed.compare_replicas().await?;
        let replica = replica_on(&mixed.cluster, leader, mixed.busy_shard).await?;
        ensure!(replica.role == "leader", "the leader changed: {replica:?}");
        ensure!(
            mixed.cluster.counter_of_node(follower, SNAPSHOTS_INSTALLED).await? == 0,
            "the follower installed a snapshot"
        );
    }
    mixed.finish().await
}

async fn a_follower_installs_a_snapshot_of_each_other_build(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, with_short_logs()).await? else { return Ok(()) };
    for (leader, follower) in PAIRS {
        mixed.lead_all(leader).await?;
        mixed.step(format!("node {follower} installs a snapshot of node {leader}"));
        mixed.cluster.node_mut(follower).kill().await?;
        let last = replica_on(&mixed.cluster, leader, mixed.busy_shard).await?.last_index;
        wait_for_purge(&mixed.cluster, mixed.busy_shard, last).await?;
        let sent_before = mixed.cluster.counter_of_node(leader, SNAPSHOT_BYTES_SENT).await?;
        mixed.cluster.restart(follower).await?;
        mixed.compare_replicas().await?;
        ensure!(
            mixed.cluster.counter_of_node(leader, SNAPSHOT_BYTES_SENT).await? > sent_before,
            "no snapshot was sent"
        );
        ensure!(mixed.cluster.counter_of_node(follower, SNAPSHOTS_INSTALLED).await? > 0, "no snapshot was installed");
    }
    mixed.finish().await
}

async fn an_uncommitted_tail_is_overwritten_by_a_leader_of_each_other_build(releases: &[Release]) -> Result<()> {
    let Some(mixed) = MixedCluster::start(releases, Settings::default().breakable()).await? else { return Ok(()) };
    let (cluster, shard) = (&mixed.cluster, mixed.quiet_shard);
    let rules = cluster.network().context("the network has no proxies")?.rules();
    for (deposed, successor) in PAIRS {
        mixed.lead_all(deposed).await?;
        mixed.step(format!("node {successor} overwrites the uncommitted entries of node {deposed}"));
        let others = [successor, third_node(deposed, successor)];
        let snapshots_before = cluster.counter_of_node(deposed, SNAPSHOTS_INSTALLED).await?;
        let service = raw::kv(&cluster.node(deposed).address()).await?;
        // This write renews the leader's lease, so that the leader still appends entries just after the partition.
        mixed.client.keyspace(QUIET).put("probe", "before the partition").await?;
        let before = replica_on(cluster, deposed, shard).await?;
        let links = others.into_iter().flat_map(|other| [(deposed, other), (other, deposed)]);
        let partition =
            rules.begin(links.map(|(from, to)| (Party::Node(from), Party::Node(to), Rule::blocked())).collect());
        let keys: Vec<String> = (0..4).map(|key| format!("uncommitted/{deposed}/{successor}/{key}")).collect();
        let writes = keys.iter().map(|key| {
            let header =
                RequestHeader { timeout_ms: PARTITIONED_WRITE_TIMEOUT_MS, ..header(QUIET, WrongNode::Redirect) };
            let request = PutRequest { header: Some(header), key: key.clone().into(), ..PutRequest::default() };
            let mut service = service.clone();
            async move { service.put(request).await }
        });
        let results = join_all(writes).await;
        ensure!(results.iter().all(Result::is_err), "a partitioned leader acknowledged a write: {results:?}");
        let after = replica_on(cluster, deposed, shard).await?;
        ensure!(after.last_index > before.last_index, "the leader appended no entry: {after:?}, {results:?}");

        mixed.wait_for_election(shard, before.term, &others).await?;
        mixed.lead_all(successor).await?;
        rules.end(partition);
        mixed.ensure_serves(QUIET).await?;
        mixed.compare_replicas().await?;
        let snapshots = cluster.counter_of_node(deposed, SNAPSHOTS_INSTALLED).await?;
        ensure!(snapshots == snapshots_before, "the log was replaced by a snapshot instead of being truncated");
        let found = mixed.client.keyspace(QUIET).batch_get(&keys).await?;
        ensure!(found.iter().all(Option::is_none), "uncommitted writes were applied: {found:?}");
    }
    mixed.finish().await
}

async fn a_shard_led_by_each_build_hibernates_and_wakes_for_writes_and_elections(releases: &[Release]) -> Result<()> {
    // With the default timeouts, a node that pauses for half a second changes the term. As with them, a woken shard
    // stays awake for longer than a leader lease and an election timeout together, so missing heartbeats cause an
    // election.
    let timeouts = ["election_timeout_min = \"2500ms\"", "election_timeout_max = \"3s\"", "hibernate_after = \"7s\""];
    let settings = timeouts.into_iter().fold(Settings::default(), Settings::line);
    let Some(mut mixed) = MixedCluster::start(releases, settings).await? else { return Ok(()) };
    let shard = mixed.quiet_shard;
    for leader in NODES {
        mixed.lead_all(leader).await?;
        mixed.step(format!("a write wakes the shard of node {leader}"));
        let term = replica_on(&mixed.cluster, leader, shard).await?.term;
        mixed.wait_for_hibernation().await?;
        mixed.ensure_serves(QUIET).await?;
        mixed.wait_for_hibernation().await?;
        let last = replica_on(&mixed.cluster, leader, shard).await?.last_index;
        for number in NODES {
            let replica = replica_on(&mixed.cluster, number, shard).await?;
            ensure!(
                (replica.term, replica.applied_index) == (term, last),
                "not term {term}, index {last}: {replica:?}"
            );
        }

        // The shard gets no request before the election, so only the loss of the leader's node wakes the followers.
        mixed.step(format!("kill node {leader}, which leads the hibernated shard"));
        mixed.cluster.node_mut(leader).kill().await?;
        let followers: Vec<usize> = NODES.into_iter().filter(|number| *number != leader).collect();
        mixed.wait_for_election(shard, term, &followers).await?;
        mixed.ensure_serves(QUIET).await?;
        mixed.cluster.restart(leader).await?;
        mixed.compare_replicas().await?;
    }
    mixed.finish().await
}

async fn a_leader_of_each_build_splits_shards_and_moves_other_builds_replicas(releases: &[Release]) -> Result<()> {
    let Some(mut mixed) = MixedCluster::start(releases, Settings::default()).await? else { return Ok(()) };
    let spare = mixed.cluster.join_node().await?;
    mixed.cluster.ready().await?;
    let mut admin = mixed.cluster.admin().await?;
    // The split keys descend, so each is in the first shard. Each is the key prefix of one group of the workload's
    // clients.
    for (leader, split_key) in NODES.into_iter().zip(["a/2", "a/1", "a/0"]) {
        mixed.lead_all(leader).await?;
        mixed.step(format!("node {leader} splits a shard at {split_key}"));
        let shards_before = admin.shard_ids(ORDERED).await?.len();
        let shard = admin.first_shard(ORDERED).await?;
        admin.split_and_wait(shard, split_key).await?;
        mixed.cluster.ready().await?;
        ensure!(admin.shard_ids(ORDERED).await?.len() == shards_before + 1, "the split added no shard");
        mixed.compare_replicas().await?;

        for follower in NODES.into_iter().filter(|number| *number != leader) {
            for (from, to) in [(follower, spare), (spare, follower)] {
                mixed.step(format!("node {leader} moves a replica from node {from} to node {to}"));
                let (shard_id, from_node_id, to_node_id) = (mixed.busy_shard, from as u64, to as u64);
                let request = MoveReplicaRequest { shard_id, from_node_id, to_node_id, epoch: 0 };
                admin.move_and_wait(request).await?;
                mixed.cluster.voters(3).await?;
                mixed.wait_for_commits(to, shard_id, STEP_ENTRIES).await?;
                mixed.compare_replicas().await?;
            }
        }
    }
    mixed.finish().await
}
