//! Benchmarks failover: how long writes pause when their leader is killed or frozen, in kv and in etcd.
//!
//! Invariants: kv's victim leads every shard, including the catalog. The nodes take turns as the victim.
//!
//! Not here: leaders that keep running but cannot work (`sick_node`); durability of acknowledged writes
//! (`tests/tests/cluster/node_crashes.rs`).

pub(crate) mod sick_node;
mod writers;
mod fault;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::{Client, Keyspace};
use kv_proto::etcd::DEFAULT_KEYSPACE as ETCD_KEYSPACE;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, SetBalanceRequest};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use tokio::time::sleep;

use self::fault::Fault;
use self::writers::{ETCD, ETCD_HEDGE_INTERVAL, KEYSPACE, PAUSE, WARM_UP, WRITE_INTERVAL, Writer};
use crate::etcd::Etcd;
use crate::measurements::footprint::leaders;
use crate::measurements::redis::connection::Connection;
use crate::results::{KV, Results};
use crate::rounds::Rounds;
use crate::smoke::Size;

/// The default number of faults of each kind.
pub(crate) const KILLS: usize = 7;
const NODES: usize = 3;
const MANY_SHARDS: Size<u32> = Size { full: 300, smoke: 10 };
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// A kind of failure of the leader of a few shards.
struct Scenario {
    name: &'static str,
    fault: Fault,
    /// `None` is the default of a new keyspace. Only the default is compared with etcd.
    fast_failover: Option<bool>,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario { name: "killed", fault: Fault::Kill, fast_failover: None },
    Scenario { name: "killed with a lease", fault: Fault::Kill, fast_failover: Some(false) },
    Scenario { name: "container killed", fault: Fault::KillContainer, fast_failover: None },
    Scenario { name: "frozen", fault: Fault::Freeze, fast_failover: None },
];

/// Runs each scenario on a new kv cluster, with one fault in each round.
pub(crate) async fn measure(lines: &[String], rounds: Rounds, mut etcd: Option<Etcd>) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().nodes(NODES).shards(1) };
    let mut results = Results::default();
    results
        .set_parameter("interval_ms", WRITE_INTERVAL.as_secs_f64() * 1e3)
        .set_parameter("etcd_hedge_ms", ETCD_HEDGE_INTERVAL.as_secs_f64() * 1e3);
    for scenario in SCENARIOS {
        results.merge(scenario.on_kv(settings.clone(), rounds).await?);
        if let (Some(etcd), None) = (&mut etcd, scenario.fast_failover) {
            results.set_name(ETCD, &etcd.version().await?);
            results.merge(rounds.repeat(async || scenario.on_etcd(etcd).await).await?);
        }
    }
    drop(etcd);
    results.merge(many_shards(settings, rounds).await?);
    Ok(results)
}

impl Scenario {
    async fn on_kv(&self, settings: Settings, rounds: Rounds) -> Result<Results> {
        let (mut cluster, redis_addresses) = start_with_all_ports(settings, self.fast_failover).await?;
        let mut victim = NODES;
        let round = async || {
            victim = next_node(victim);
            let survivor = next_node(victim);
            lead_all(&cluster, victim).await?;
            let client = cluster.client().await?;
            let mut writers = kv_writers(&cluster, &client, &redis_addresses, survivor).await?;
            let pid = cluster.node(victim).pid().context("the leader is not running")?;
            let results = self.inject(&mut writers, pid).await?;
            restart(&mut cluster, victim).await?;
            client.close().await;
            Ok(results)
        };
        let results = rounds.repeat(round).await?;
        cluster.discard().await?;
        Ok(results)
    }

    async fn on_etcd(&self, etcd: &mut Etcd) -> Result<Results> {
        let leader = etcd.await_leader().await?;
        let survivor = etcd.addresses().iter().cycle().nth(leader + 1).context("there are members")?;
        let mut writers = [(ETCD, Writer::etcd(survivor).await?)];
        let pid = *etcd.pids().get(leader).context("the leader is not running")?;
        let results = self.inject(&mut writers, pid).await?;
        etcd.restart(leader).await?;
        Ok(results)
    }

    async fn inject(&self, writers: &mut [(&str, Writer)], pid: u32) -> Result<Results> {
        let (results, ports) = writers::measure(self.name, writers, async { self.fault.inject(pid) }).await?;
        ports.release().await?;
        Ok(results)
    }
}

/// Starts a cluster with a keyspace for each of the [`kv_writers`]. Also returns the addresses of its Redis ports.
async fn start_with_all_ports(settings: Settings, fast_failover: Option<bool>) -> Result<(Cluster, Vec<String>)> {
    let plain = |name| CreateKeyspaceRequest { fast_failover, ..keyspace_request(name, 1) };
    let store = CreateKeyspaceRequest { etcd: true, kind: KeyspaceKind::Range.into(), ..plain(ETCD_KEYSPACE) };
    let mut cluster = start(settings.etcd_port(ETCD_KEYSPACE), vec![plain(KEYSPACE), plain("redis0"), store]).await?;
    let redis_addresses = cluster.enable_redis_ports().await?;
    Ok((cluster, redis_addresses))
}

/// The Rust client, and a client of each other protocol at the node `survivor`.
async fn kv_writers(
    cluster: &Cluster,
    client: &Client,
    redis_addresses: &[String],
    survivor: usize,
) -> Result<[(&'static str, Writer); 4]> {
    let redis_address = redis_addresses.get(survivor - 1).context("every node has a Redis port")?;
    Ok([
        (KV, Writer::Rust(client.keyspace(KEYSPACE))),
        ("kv redis", Writer::Redis(Connection::open(redis_address).await?)),
        ("kv rest", Writer::Rest { address: cluster.node(survivor).http_address() }),
        ("kv etcd", Writer::etcd(&cluster.etcd_address(survivor, ETCD_KEYSPACE)).await?),
    ])
}

/// Times from the kill until every shard has acknowledged a write. Paced writers on all shards would saturate the CPUs.
async fn many_shards(settings: Settings, rounds: Rounds) -> Result<Results> {
    let shards = MANY_SHARDS.get();
    let mut cluster = start(settings, vec![keyspace_request(KEYSPACE, shards)]).await?;
    let mut victim = NODES;
    let round = async || {
        victim = next_node(victim);
        lead_all(&cluster, victim).await?;
        let client = cluster.client().await?;
        let keyspace = &client.keyspace(KEYSPACE);
        let keys = key_of_each_shard(keyspace).await?;
        ensure!(keys.len() == shards as usize, "found keys of {} shards instead of {shards}", keys.len());
        let write_all = || try_join_all(keys.iter().map(|key| keyspace.put(key.clone(), "value").into_future()));
        sleep(WARM_UP).await;
        write_all().await?;
        ensure_leads_all(&cluster, victim).await?;
        let killed = Instant::now();
        cluster.node_mut(victim).kill().await?;
        write_all().await?;
        let mut results = Results::default();
        results.of("many shards", KV).add(PAUSE, "ms", killed.elapsed().as_secs_f64() * 1e3);
        cluster.restart(victim).await?;
        client.close().await;
        Ok(results)
    };
    let mut results = rounds.repeat(round).await?;
    results.set_name("many shards", &format!("`kill -9`, the last of {shards} shards"));
    cluster.discard().await?;
    Ok(results)
}

async fn key_of_each_shard(keyspace: &Keyspace) -> Result<Vec<String>> {
    let routes = keyspace.routes().await?;
    let mut keys = BTreeMap::new();
    for key in (0..routes.shards().len() * 100).map(|number| format!("key/{number}")) {
        keys.insert(routes.shard_of(key.as_bytes()).context("a hole in the routes")?.shard().0, key);
    }
    Ok(keys.into_values().collect())
}

fn keyspace_request(name: &str, shards: u32) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { name: name.to_owned(), shards, ..Default::default() }
}

fn next_node(number: usize) -> usize {
    number % NODES + 1
}

/// Starts a cluster whose balancer leaves the leaders alone.
async fn start(settings: Settings, keyspaces: Vec<CreateKeyspaceRequest>) -> Result<Cluster> {
    let cluster = Cluster::start(settings).await?;
    let mut admin = cluster.admin().await?;
    for request in keyspaces {
        admin.create_keyspace(request).await?;
    }
    cluster.voters(NODES).await?;
    admin.service().set_balance(SetBalanceRequest { paused: true }).await?;
    Ok(cluster)
}

/// Restarts a node that is frozen, or killed but not yet reaped.
async fn restart(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.node_mut(node).kill().await?;
    cluster.restart(node).await
}

async fn lead_all(cluster: &Cluster, node: usize) -> Result<()> {
    wait::until("the victim to lead every shard", TRANSFER_TIMEOUT, || async {
        cluster.admin().await?.lead_all(node as u64).await;
        ensure_leads_all(cluster, node).await
    })
    .await
}

async fn ensure_leads_all(cluster: &Cluster, node: usize) -> Result<()> {
    let shards = cluster.admin().await?.catalog().await?.shards.len();
    let leaders = leaders(cluster, "").await?;
    ensure!(
        leaders == vec![node as u64; shards],
        "node {node} should lead {shards} shards: the leaders are {leaders:?}"
    );
    Ok(())
}
