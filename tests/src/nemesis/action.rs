//! Injects each kind of fault into a cluster, and undoes it.
//!
//! Invariants: a fault that is impossible now, such as killing a node that is down, is counted as skipped. An error
//! means that a node misbehaved.
//!
//! Not here: when faults begin and end (faults).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_checkers::lease_bounds::{STALL_BEGINS, STALL_ENDS};
use kv_proto::ids::{KeyspaceId, SYSTEM_KEYSPACE};
use kv_proto::keys::{self, Layout};
use kv_proto::pb::admin::v1::{
    MergeShardsRequest, MoveReplicaRequest, ShardListing, SplitShardRequest, TransferLeaderRequest,
    UpdateKeyspaceRequest,
};
use kv_workloads::environment::KeyspaceKind;
use kv_workloads::recorder::Recorder;
use kv_workloads::registry::lease_reads;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::schedule::{Kind, Schedule, Step, Target};
use crate::clients::admin::Admin;
use crate::cluster::Cluster;
use crate::faults::bad_disk::BadDisk;
use crate::faults::clock::{self, ClockFault};
use crate::faults::network::Network;
use crate::faults::network::rules::{self, Link, Party, Rule};
use crate::load::mixed::ORDERED;
use crate::load::workloads::keyspace_name;

/// Far beyond `clock_offset_max`.
const CLOCK_JUMP_MS: i64 = 600_000;
/// Longer than the TTL of the keys that `expiry` checks.
const CLOCK_BOOT_MS: i64 = 86_400_000;
/// Leases tolerate a drift of 10%.
const CLOCK_DRIFT_PERCENT: u32 = 5;
/// The free space of a filled disk: too little to accept writes, and less than the engines of a node would fill if it
/// kept writing.
const DISK_LEFT_MEBIBYTES: u64 = 60;
/// During a storm, an administrative request may hang on an unreachable node.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The action that ends a fault.
#[derive(Debug)]
pub(super) enum Undo {
    /// Start these nodes.
    Start(Vec<usize>),
    /// Resume the node, if it still runs as this process.
    Resume(usize, Option<u32>),
    /// Restart the node with the correct clock.
    Clock(usize),
    /// Step the node's wall clock to the correct time.
    StepClock(usize),
    /// End the network fault with this id.
    Links(u64),
    /// Free the space on the node's disk.
    Disk(usize),
    /// Let the syncs of this disk continue.
    Syncs(Arc<BadDisk>),
}

/// The nodes' disks that can hang, by node number.
pub(super) type Disks = BTreeMap<usize, Arc<BadDisk>>;

/// Restarts the nodes on disks that can hang, if the schedule needs them.
pub(super) async fn prepare_disks(cluster: &mut Cluster, schedule: &Schedule) -> Result<Disks> {
    let has = |kind: Kind| schedule.steps.iter().any(|step| step.kind == kind);
    let mut disks = Disks::new();
    if !has(Kind::HangDisk) {
        return Ok(disks);
    }
    ensure!(
        ![Kind::ClockJump, Kind::ClockBoot, Kind::ClockDrift].into_iter().any(has),
        "a node preloads only one library: remove either hang-disk or the faults of clocks from the schedule"
    );
    for number in 1..=cluster.nodes().count() {
        let disk = BadDisk::new(&node_directory(cluster, number)?)?;
        cluster.node_mut(number).preload(Some(disk.library()));
        disks.insert(number, Arc::new(disk));
    }
    cluster.kill_all().await?;
    cluster.start_all().await?;
    Ok(disks)
}

/// Injects a fault. Returns `None` if that is impossible now, and otherwise the action that ends it, if it needs one.
pub(super) async fn begin(
    cluster: &mut Cluster,
    disks: &Disks,
    step: &Step,
    keyspace: &str,
    recorder: &Recorder,
    random: &mut StdRng,
) -> Result<Option<Option<Undo>>> {
    let number = match step.target {
        None => 0,
        Some(Target::Node(number)) => number,
        Some(Target::Leader) => match busiest_leader(cluster, keyspace).await {
            Some(leader) => leader,
            None => return Ok(None),
        },
    };
    match step.kind {
        Kind::Kill | Kind::Pause | Kind::Restart | Kind::ClockJump | Kind::ClockDrift
            if !cluster.node(number).is_started() =>
        {
            Ok(None)
        }
        Kind::Kill => {
            cluster.node_mut(number).kill().await?;
            Ok(Some(Some(Undo::Start(vec![number]))))
        }
        Kind::KillAll => {
            cluster.kill_all().await?;
            Ok(Some(Some(Undo::Start(cluster.nodes().map(|node| node.number()).collect()))))
        }
        Kind::Pause => {
            cluster.node(number).pause()?;
            Ok(Some(Some(Undo::Resume(number, cluster.node(number).pid()))))
        }
        Kind::PauseAll => pause_all(cluster, step.lasts, recorder).await.map(|()| Some(None)),
        Kind::Restart => restart(cluster, number).await,
        Kind::ClockJump => {
            let milliseconds = if random.random_bool(0.5) { CLOCK_JUMP_MS } else { -CLOCK_JUMP_MS };
            set_clock(cluster, number, Some(ClockFault::By(milliseconds))).await?;
            Ok(Some(Some(Undo::Clock(number))))
        }
        Kind::ClockBoot => {
            // Each node has its own offset: wrong clocks that agree could form a majority.
            let offset = CLOCK_BOOT_MS * i64::try_from(number)?;
            let milliseconds = if random.random_bool(0.5) { offset } else { -offset };
            set_clock(cluster, number, Some(ClockFault::UntilStepped(milliseconds))).await?;
            Ok(Some(Some(Undo::StepClock(number))))
        }
        Kind::ClockDrift => {
            let percent = if random.random_bool(0.5) { 100 + CLOCK_DRIFT_PERCENT } else { 100 - CLOCK_DRIFT_PERCENT };
            set_clock(cluster, number, Some(ClockFault::Rate(percent))).await?;
            Ok(Some(Some(Undo::Clock(number))))
        }
        Kind::HalfOpen | Kind::Reset => {
            let rules = network(cluster)?.rules();
            if step.kind == Kind::Reset {
                rules.reset(number)
            } else {
                rules.freeze(number)
            }
            Ok(Some(None))
        }
        Kind::ResetOne => match follower_of(cluster, number, keyspace, random).await {
            Some(follower) => sever(cluster, number, &[Party::Node(follower)], random),
            None => Ok(None),
        },
        Kind::ResetPeers => {
            let leader = match keyspace {
                "" => leader_of_lease_reads(cluster).await,
                keyspace => busiest_leader(cluster, keyspace).await,
            };
            leader.map_or(Ok(None), |leader| sever(cluster, leader, &peers(cluster, leader), random))
        }
        Kind::ResetAll => sever(cluster, number, &[peers(cluster, number), vec![Party::Clients]].concat(), random),
        Kind::SwitchFailover => Ok(switch_failover(cluster).await.map(|()| None)),
        Kind::FillDisk => match cluster.disk(number) {
            None => {
                kv_tier::skip("the fault fill-disk needs the right to mount a tmpfs")?;
                Ok(None)
            }
            Some(disk) => {
                disk.fill_until_free(DISK_LEFT_MEBIBYTES)?;
                Ok(Some(Some(Undo::Disk(number))))
            }
        },
        Kind::HangDisk => {
            let disk = disks.get(&number).context("this kind of storm has no disks that can hang")?;
            disk.hang_syncs()?;
            Ok(Some(Some(Undo::Syncs(Arc::clone(disk)))))
        }
        Kind::Transfer => Ok(transfer(cluster, keyspace, random).await.map(|()| None)),
        Kind::Move => Ok(move_replica(cluster, keyspace, random).await.map(|()| None)),
        Kind::Split => Ok(split(cluster, keyspace, random).await.map(|()| None)),
        Kind::Merge => Ok(merge(cluster, keyspace, random).await.map(|()| None)),
        Kind::Isolate
        | Kind::Mute
        | Kind::Deafen
        | Kind::DropInbound
        | Kind::DropOutbound
        | Kind::CutClients
        | Kind::CutOff
        | Kind::Slow
        | Kind::Throttle
        | Kind::Jitter
        | Kind::Refuse => {
            let links = links(step.kind, number, cluster.nodes().count());
            Ok(Some(Some(Undo::Links(network(cluster)?.rules().begin(links)))))
        }
    }
}

/// Ends a fault.
pub(super) async fn undo(cluster: &mut Cluster, undo: Undo) -> Result<()> {
    match undo {
        Undo::Start(numbers) => {
            for number in numbers {
                if !cluster.node(number).is_started() {
                    cluster.node_mut(number).start().await?;
                }
            }
            Ok(())
        }
        Undo::Resume(number, pid) => {
            let same = pid.is_some() && cluster.node(number).pid() == pid;
            if same { cluster.node(number).resume() } else { Ok(()) }
        }
        Undo::Clock(number) => set_clock(cluster, number, None).await,
        Undo::StepClock(number) => {
            cluster.node_mut(number).preload(None);
            clock::step(&node_directory(cluster, number)?)
        }
        Undo::Links(fault) => {
            network(cluster)?.rules().end(fault);
            Ok(())
        }
        Undo::Disk(number) => cluster.disk(number).map_or(Ok(()), |disk| disk.empty()),
        Undo::Syncs(disk) => disk.disarm(),
    }
}

async fn pause_all(cluster: &Cluster, lasts: Duration, recorder: &Recorder) -> Result<()> {
    let started = || cluster.nodes().filter(|node| node.is_started());
    started().try_for_each(|node| node.pause())?;
    recorder.fault(STALL_BEGINS);
    sleep(lasts).await;
    recorder.fault(STALL_ENDS);
    started().try_for_each(|node| node.resume())
}

fn network(cluster: &Cluster) -> Result<&Network> {
    cluster.network().context("a storm needs a cluster whose network can be broken")
}

fn node_directory(cluster: &Cluster, number: usize) -> Result<PathBuf> {
    Ok(cluster.node(number).log().parent().context("the log has no parent directory")?.to_owned())
}

/// Restarts the node with a wrong or the correct clock. A node that is down gets that clock at its next start.
async fn set_clock(cluster: &mut Cluster, number: usize, wrong: Option<ClockFault>) -> Result<()> {
    let directory = node_directory(cluster, number)?;
    let node = cluster.node_mut(number);
    node.preload(wrong.map(|wrong| clock::library(wrong, &directory)).transpose()?);
    if node.is_started() {
        node.kill().await?;
        node.start().await?;
    }
    Ok(())
}

/// Kills the node if SIGTERM does not stop it in time: it may be paused, or unable to transfer its leaderships.
async fn restart(cluster: &mut Cluster, number: usize) -> Result<Option<Option<Undo>>> {
    let node = cluster.node_mut(number);
    if timeout(ADMIN_TIMEOUT, node.stop()).await.is_err() && node.is_started() {
        node.kill().await?;
    }
    Ok(Some(Some(Undo::Start(vec![number]))))
}

fn peers(cluster: &Cluster, number: usize) -> Vec<Party> {
    (1..=cluster.nodes().count()).filter(|other| *other != number).map(Party::Node).collect()
}

/// Starts a false reset, after which new connections are either refused or get no answer.
fn sever(cluster: &Cluster, number: usize, others: &[Party], random: &mut StdRng) -> Result<Option<Option<Undo>>> {
    let rule = if random.random_bool(0.5) { Rule::refused() } else { Rule::blocked() };
    Ok(Some(Some(Undo::Links(network(cluster)?.rules().sever(number, others, rule)))))
}

/// Returns the rule for each direction of each link that a network fault affects.
fn links(kind: Kind, number: usize, nodes: usize) -> Vec<Link> {
    let victim = Party::Node(number);
    let out = |rule: Rule| rules::outbound(number, nodes, rule);
    let into = |rule: Rule| rules::inbound(number, nodes, rule);
    let clients = |rule: Rule| vec![(Party::Clients, victim, rule), (victim, Party::Clients, rule)];
    let blocked = Rule::blocked();
    match kind {
        Kind::Isolate => [out(blocked), into(blocked)].concat(),
        Kind::Mute => out(blocked),
        Kind::Deafen => into(blocked),
        Kind::DropInbound => into(Rule::dropped()),
        Kind::DropOutbound => out(Rule::dropped()),
        Kind::CutClients => clients(blocked),
        Kind::CutOff => [out(blocked), into(blocked), clients(blocked)].concat(),
        Kind::Slow => {
            let rule = Rule { delay: Duration::from_millis(60), ..Rule::default() };
            [out(rule), into(rule), clients(rule)].concat()
        }
        Kind::Throttle => {
            let rule = Rule { bytes_per_second: 256 << 10, ..Rule::default() };
            [out(rule), into(rule)].concat()
        }
        Kind::Refuse => {
            let rule = Rule::refused();
            [into(rule), clients(rule)].concat()
        }
        Kind::Jitter => {
            let rule = Rule { jitter: Duration::from_millis(40), ..Rule::default() };
            let parties: Vec<Party> = (1..=nodes).map(Party::Node).chain([Party::Clients]).collect();
            let from = |from: Party| parties.iter().map(move |to| (from, *to, rule));
            parties.iter().flat_map(|party| from(*party)).collect()
        }
        Kind::Kill
        | Kind::KillAll
        | Kind::Pause
        | Kind::PauseAll
        | Kind::Restart
        | Kind::ClockJump
        | Kind::ClockBoot
        | Kind::ClockDrift
        | Kind::HalfOpen
        | Kind::Reset
        | Kind::ResetOne
        | Kind::ResetPeers
        | Kind::ResetAll
        | Kind::SwitchFailover
        | Kind::FillDisk
        | Kind::HangDisk
        | Kind::Transfer
        | Kind::Move
        | Kind::Split
        | Kind::Merge => vec![],
    }
}

/// Lists the shards of a keyspace, or all shards if the name is empty, through the first node that responds.
async fn shards(cluster: &Cluster, keyspace: &str) -> Option<Vec<ShardListing>> {
    for node in cluster.nodes().filter(|node| node.is_started()) {
        let listed = async { Admin::to(&node.address()).await?.shards(keyspace).await };
        if let Ok(Ok(shards)) = timeout(ADMIN_TIMEOUT, listed).await {
            return Some(shards);
        }
    }
    None
}

fn leader_of(listing: &ShardListing) -> Option<u64> {
    listing.replicas.iter().find(|replica| replica.role == "leader").map(|replica| replica.node_id)
}

/// Returns the node that leads the most shards of a keyspace, or of all user keyspaces if the name is empty.
pub(super) async fn busiest_leader(cluster: &Cluster, keyspace: &str) -> Option<usize> {
    let mut led: BTreeMap<u64, usize> = BTreeMap::new();
    for listing in shards(cluster, keyspace).await? {
        let is_written = listing.shard.as_ref().is_some_and(|shard| shard.keyspace_id != SYSTEM_KEYSPACE.0);
        if let Some(leader) = leader_of(&listing).filter(|_| is_written) {
            *led.entry(leader).or_default() += 1;
        }
    }
    let (leader, _) = led.into_iter().max_by_key(|(_, shards)| *shards)?;
    usize::try_from(leader).ok().filter(|leader| (1..=cluster.nodes().count()).contains(leader))
}

/// Returns the node that leads the shard with the key of the workload `lease_reads`.
async fn leader_of_lease_reads(cluster: &Cluster) -> Option<usize> {
    let keyspace = keyspace_name(&cluster.endpoints(), KeyspaceKind::Hash);
    let layout = if keyspace == ORDERED { Layout::Range } else { Layout::Hash };
    let holds_key = |listing: &ShardListing| {
        listing.shard.as_ref().is_some_and(|shard| {
            let key = keys::encode(KeyspaceId(shard.keyspace_id), layout, lease_reads::KEY.as_bytes());
            shard.start <= key && (shard.end.is_empty() || key < shard.end)
        })
    };
    let listing = shards(cluster, keyspace).await?.into_iter().find(holds_key)?;
    usize::try_from(leader_of(&listing)?).ok()
}

/// Returns a random node that follows node `leader` in a shard.
async fn follower_of(cluster: &Cluster, leader: usize, keyspace: &str, random: &mut StdRng) -> Option<usize> {
    let leader = leader as u64;
    let led = shards(cluster, keyspace).await?.into_iter().filter(|listing| leader_of(listing) == Some(leader));
    let nodes = led.flat_map(|listing| listing.replicas).map(|replica| replica.node_id);
    let followers: Vec<u64> = nodes.filter(|node| *node != leader).collect();
    usize::try_from(choose(random, &followers)?).ok()
}

/// Returns a random element.
fn choose<T: Copy>(random: &mut StdRng, candidates: &[T]) -> Option<T> {
    candidates.get(random.random_range(0..candidates.len().max(1))).copied()
}

async fn transfer(cluster: &Cluster, keyspace: &str, random: &mut StdRng) -> Option<()> {
    let shards = shards(cluster, keyspace).await?;
    let listing = shards.get(random.random_range(0..shards.len().max(1)))?;
    let leader = leader_of(listing);
    let to: Vec<u64> =
        listing.replicas.iter().map(|replica| replica.node_id).filter(|node| Some(*node) != leader).collect();
    let request = TransferLeaderRequest {
        shard_id: listing.shard.as_ref()?.shard_id,
        to_node_id: choose(random, &to)?,
        epoch: 0,
    };
    request_change(cluster, async |mut admin| admin.service().transfer_leader(request).await.is_ok()).await
}

async fn move_replica(cluster: &Cluster, keyspace: &str, random: &mut StdRng) -> Option<()> {
    let shards = shards(cluster, keyspace).await?;
    let listing = shards.get(random.random_range(0..shards.len().max(1)))?;
    let on: Vec<u64> = listing.replicas.iter().map(|replica| replica.node_id).collect();
    let free: Vec<u64> = (1..=cluster.nodes().count() as u64).filter(|node| !on.contains(node)).collect();
    let request = MoveReplicaRequest {
        shard_id: listing.shard.as_ref()?.shard_id,
        from_node_id: choose(random, &on)?,
        to_node_id: choose(random, &free)?,
        epoch: 0,
    };
    request_change(cluster, async |mut admin| admin.service().move_replica(request).await.is_ok()).await
}

async fn split(cluster: &Cluster, keyspace: &str, random: &mut StdRng) -> Option<()> {
    let shards = shards(cluster, keyspace).await?;
    let listing = shards.get(random.random_range(0..shards.len().max(1)))?;
    let request = SplitShardRequest { shard_id: listing.shard.as_ref()?.shard_id, ..Default::default() };
    request_change(cluster, async |mut admin| admin.service().split_shard(request.clone()).await.is_ok()).await
}

async fn merge(cluster: &Cluster, keyspace: &str, random: &mut StdRng) -> Option<()> {
    let shards = shards(cluster, keyspace).await?;
    let listing = shards.get(random.random_range(0..shards.len().max(1)))?;
    let request = MergeShardsRequest { shard_id: listing.shard.as_ref()?.shard_id, epoch: 0 };
    request_change(cluster, async |mut admin| admin.service().merge_shards(request).await.is_ok()).await
}

async fn switch_failover(cluster: &Cluster) -> Option<()> {
    request_change(cluster, async |mut admin| {
        let mut has_switched = false;
        for keyspace in admin.catalog().await.unwrap_or_default().keyspaces {
            let fast_failover = Some(!keyspace.fast_failover);
            let request = UpdateKeyspaceRequest { name: keyspace.name, fast_failover, ..Default::default() };
            has_switched |= admin.service().update_keyspace(request).await.is_ok();
        }
        has_switched
    })
    .await
}

/// Sends a request to the first node that responds. A refusal, as when another action runs, counts as a skipped fault.
async fn request_change(cluster: &Cluster, send: impl AsyncFn(Admin) -> bool) -> Option<()> {
    let sent = async { send(cluster.admin().await.ok()?).await.then_some(()) };
    timeout(ADMIN_TIMEOUT, sent).await.ok().flatten()
}
