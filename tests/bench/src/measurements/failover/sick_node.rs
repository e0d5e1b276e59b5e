//! Benchmarks the replacement of a leader that keeps running but cannot work, in kv and in etcd, and the start of
//! repairs after two nodes are lost.
//!
//! Invariants: both systems get the same faults by the same means. Each fault hits a new cluster, because a node that
//! was sick leads nothing for a while.
//!
//! Not here: leaders that are killed or frozen (failover).

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, ReplicaRole};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::Network;
use kv_tests::faults::network::rules::{Rule, inbound, outbound};
use kv_tests::wait;
use tokio::time::{sleep, timeout};

use super::fault::DelayedSyncs;
use super::writers::{self, ETCD, ETCD_HEDGE_INTERVAL, KEYSPACE, RECOVERY_TIMEOUT, WARM_UP, WRITE_INTERVAL, Writer};
use super::{NODES, keyspace_request, kv_writers, lead_all, start_with_all_ports};
use crate::etcd::Etcd;
use crate::measurements::footprint::leaders;
use crate::results::{KV, Results};
use crate::smoke::Size;

/// The administrative calls go to node 1, which therefore stays healthy.
const VICTIM: usize = NODES;
const SURVIVOR: usize = 1;
/// Longer than any round.
const HUNG_SYNC_DELAY: Duration = Duration::from_secs(600);
const SLOW_SYNC_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const REPAIR_NODES: usize = 7;
const REPAIR_REPLICAS: u32 = 5;
/// The `node_silence_max` of the cluster that loses nodes, in seconds.
const SILENCE_SECONDS: Size<u32> = Size { full: 10, smoke: 2 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sickness {
    HungDisk,
    DroppedInbound,
    DroppedOutbound,
    SlowDisk,
}

/// The leader that falls sick.
struct Victim<'a> {
    pid: u32,
    number: usize,
    network: &'a Network,
}

/// Runs one round of every fault.
pub(crate) async fn measure(lines: &[String], etcd: Option<&Path>) -> Result<Results> {
    let mut results = Results::default();
    results
        .set_parameter("interval_ms", WRITE_INTERVAL.as_secs_f64() * 1e3)
        .set_parameter("etcd_hedge_ms", ETCD_HEDGE_INTERVAL.as_secs_f64() * 1e3)
        .set_parameter("timeout_s", RECOVERY_TIMEOUT.as_secs_f64())
        .set_parameter("timeout_ms", RECOVERY_TIMEOUT.as_secs_f64() * 1e3)
        .set_parameter("silence_s", SILENCE_SECONDS.get());
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
    for sickness in [Sickness::HungDisk, Sickness::DroppedInbound, Sickness::DroppedOutbound, Sickness::SlowDisk] {
        results.merge(Box::pin(sickness.on_kv(settings.clone().nodes(NODES).breakable())).await?);
        if let Some(binary) = etcd {
            results.merge(Box::pin(sickness.on_etcd(binary)).await?);
        }
    }
    for (load, lost) in [("one lost", 1), ("two lost", 2)] {
        let took = Box::pin(until_repair(settings.clone(), lost)).await?;
        record(&mut results, load, "time until repair starts", KV, took);
    }
    Ok(results)
}

impl Sickness {
    fn name(self) -> &'static str {
        match self {
            Self::HungDisk => "hung disk",
            Self::DroppedInbound => "inbound dropped",
            Self::DroppedOutbound => "outbound dropped",
            Self::SlowDisk => "slow disk",
        }
    }

    async fn on_kv(self, settings: Settings) -> Result<Results> {
        let (cluster, redis_addresses) = start_with_all_ports(settings, None).await?;
        lead_all(&cluster, VICTIM).await?;
        let client = cluster.client().await?;
        let mut writers = kv_writers(&cluster, &client, &redis_addresses, SURVIVOR).await?;
        let pid = cluster.node(VICTIM).pid().context("the leader is not running")?;
        let victim = Victim { pid, number: VICTIM, network: cluster.network().context("kv has no proxies")? };
        let is_replaced = async || {
            let shards = cluster.admin().await?.catalog().await?.shards.len();
            let leaders = leaders(&cluster, "").await?;
            Ok(leaders.len() == shards && !leaders.contains(&(VICTIM as u64)))
        };
        let results = self.observe(&victim, KV, &mut writers, is_replaced).await?;
        client.close().await;
        cluster.discard().await?;
        Ok(results)
    }

    async fn on_etcd(self, binary: &Path) -> Result<Results> {
        let etcd = Etcd::start_breakable(binary).await?;
        let leader = etcd.await_leader().await?;
        let survivor = (leader + 1) % NODES;
        let leader_id = etcd.leader_id(survivor).await?;
        let address = etcd.addresses().get(survivor).context("there are members")?;
        let mut writers = [(ETCD, Writer::etcd(address).await?)];
        let pid = *etcd.pids().get(leader).context("the leader is not running")?;
        let victim = Victim { pid, number: leader + 1, network: etcd.network().context("etcd has no proxies")? };
        let version = etcd.version().await?;
        let is_replaced = async || Ok(![0, leader_id].contains(&etcd.leader_id(survivor).await?));
        let mut results = self.observe(&victim, ETCD, &mut writers, is_replaced).await?;
        results.set_name(ETCD, &version);
        etcd.stop().await?;
        Ok(results)
    }

    /// Measures the pause of each writer. A slow disk causes none, so there it measures how long the victim leads.
    async fn observe(
        self,
        victim: &Victim<'_>,
        system: &str,
        writers: &mut [(&str, Writer)],
        is_replaced: impl AsyncFn() -> Result<bool>,
    ) -> Result<Results> {
        let (results, tracer) = if self == Self::SlowDisk {
            let (_, writer) = writers.last_mut().context("there is no writer")?;
            let observed = async {
                sleep(WARM_UP).await;
                let tracer = self.inject(victim).await?;
                anyhow::Ok((time_until(is_replaced).await?, tracer))
            };
            let (took, tracer) = tokio::select! {
                observed = observed => observed?,
                error = keep_writing(writer) => return Err(error),
            };
            let mut results = Results::default();
            record(&mut results, self.name(), "time until it leads nothing", system, took);
            (results, tracer)
        } else {
            writers::measure(self.name(), writers, self.inject(victim)).await?
        };
        if let Some(tracer) = tracer {
            tracer.detach().await?;
        }
        Ok(results)
    }

    /// A fault of the network lasts as long as the cluster.
    async fn inject(self, victim: &Victim<'_>) -> Result<Option<DelayedSyncs>> {
        let links = match self {
            Self::HungDisk => return DelayedSyncs::attach(victim.pid, HUNG_SYNC_DELAY).await.map(Some),
            Self::SlowDisk => return DelayedSyncs::attach(victim.pid, SLOW_SYNC_DELAY).await.map(Some),
            Self::DroppedInbound => inbound(victim.number, NODES, Rule::dropped()),
            Self::DroppedOutbound => outbound(victim.number, NODES, Rule::dropped()),
        };
        victim.network.rules().begin(links);
        Ok(None)
    }
}

/// Returns only if the writes fail.
async fn keep_writing(writer: &mut Writer) -> anyhow::Error {
    loop {
        if let Err(error) = writer.write(&mut 0).await {
            return error;
        }
        sleep(WRITE_INTERVAL).await;
    }
}

/// Returns `None` if the condition does not hold within [`RECOVERY_TIMEOUT`].
async fn time_until(condition: impl AsyncFn() -> Result<bool>) -> Result<Option<Duration>> {
    let began = Instant::now();
    let polled = async {
        while !condition().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(began.elapsed())
    };
    timeout(RECOVERY_TIMEOUT, polled).await.ok().transpose()
}

/// Records the timeout if there is no time. In kv that fails the benchmark.
fn record(results: &mut Results, load: &str, measure: &str, system: &str, took: Option<Duration>) {
    results.of(load, system).add(measure, "s", took.unwrap_or(RECOVERY_TIMEOUT).as_secs_f64());
    if took.is_none() && system == KV {
        results.failures.push(format!("{load}: the {measure} exceeded {RECOVERY_TIMEOUT:?}"));
    }
}

/// Kills `count` voters of the catalog, including its leader. Times until the catalog has an action that replaces one of
/// their replicas.
async fn until_repair(settings: Settings, count: usize) -> Result<Option<Duration>> {
    let silence = format!("node_silence_max = \"{}s\"", SILENCE_SECONDS.get());
    let mut cluster = Cluster::start(settings.nodes(REPAIR_NODES).line(silence)).await?;
    let request =
        CreateKeyspaceRequest { replicas: REPAIR_REPLICAS, ..keyspace_request(KEYSPACE, REPAIR_NODES as u32) };
    cluster.admin().await?.create_keyspace(request).await?;
    let (mut lost, last_action) =
        wait::until("five voters of the catalog, and no action", RECOVERY_TIMEOUT, || async {
            let mut admin = cluster.admin().await?;
            let catalog = admin.catalog().await?;
            let shard = catalog.shards.iter().find(|shard| shard.shard_id == SYSTEM_SHARD.0).context("no catalog")?;
            let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
            let mut voters: Vec<u64> = voters.map(|replica| replica.node_id).collect();
            ensure!(voters.len() == REPAIR_REPLICAS as usize, "its voters are {voters:?}");
            ensure!(catalog.actions.iter().all(|action| action.ended_ms > 0), "an action is running");
            let leader = admin.leader(SYSTEM_SHARD.0).await?;
            voters.sort_by_key(|node| *node != leader);
            Ok((voters, catalog.actions.iter().map(|action| action.action_id).max()))
        })
        .await?;
    lost.truncate(count);
    for node in &lost {
        cluster.node_mut(usize::try_from(*node)?).kill().await?;
    }
    let took = time_until(async || {
        let actions = cluster.admin().await?.catalog().await?.actions;
        Ok(actions.iter().any(|action| Some(action.action_id) > last_action && lost.contains(&action.from_node_id)))
    })
    .await?;
    cluster.discard().await?;
    Ok(took)
}
