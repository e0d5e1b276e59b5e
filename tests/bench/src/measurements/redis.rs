//! Compares kv's Redis port with its gRPC port, Valkey and Kvrocks, in alternating rounds.
//!
//! Invariants: every RESP server gets the same keys and values from the same code.
//!
//! Not here: Redis compatibility (`tests/redis`), evaluating results (renderer).

pub(crate) mod servers;
mod generator;
pub(crate) mod connection;
pub(crate) mod loads;

use anyhow::{Context as _, Result};
use kv_tests::cluster::settings::Settings;

use self::connection::Connection;
use self::generator::RespTarget;
use self::loads::{Command, LIST, LOADS, Load};
use self::servers::{Peers, Servers};
use crate::conditions::settle;
use crate::flushes;
use crate::measurements::footprint::pids;
use crate::measurements::versus;
use crate::ours::{Guard, KvCluster};
use crate::results::{KV, Results};
use crate::rounds::Rounds;
use crate::sample::Sample;
use crate::shapes::{Keyspace, SHAPES, Shape};

/// The keyspace of Redis database 0.
const KEYSPACE: &str = "redis0";
/// Gives Redis as many copies as the kv cluster has.
const REPLICAS: usize = 2;

/// A system in the Redis benchmark.
#[derive(Clone, Copy, Debug)]
enum Served {
    /// The kv cluster, through its Redis port.
    Resp,
    /// The kv cluster, through kv-client.
    Grpc,
    /// One redis-server.
    Single,
    /// A redis-server with two replicas that every write waits for.
    Replicated,
    /// One Kvrocks server.
    Kvrocks,
}

impl Served {
    /// In the order they are shown.
    const ALL: [Self; 5] = [Self::Resp, Self::Grpc, Self::Single, Self::Replicated, Self::Kvrocks];

    /// Returns the name in the results.
    fn name(self) -> &'static str {
        match self {
            Self::Resp => KV,
            Self::Grpc => "kv grpc",
            Self::Single => "redis",
            Self::Replicated => "redis+2",
            Self::Kvrocks => "kvrocks",
        }
    }
}

/// The systems under test. The Redis servers are optional.
pub(crate) struct Systems<'o> {
    ours: &'o KvCluster,
    /// Where each node serves RESP, by its number.
    redis_addresses: Vec<String>,
    single: Option<Servers>,
    replicated: Option<Servers>,
    kvrocks: Option<Servers>,
}

/// Runs the benchmark. All systems stay up and receive load in turn.
pub(crate) async fn measure(lines: &[String], rounds: Rounds, peers: &Peers) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
    let mut ours = KvCluster::start(settings, Guard::Insecure).await?;
    let results = compare(&mut ours, rounds, peers).await;
    ours.cluster.discard().await?;
    results
}

async fn compare(ours: &mut KvCluster, rounds: Rounds, peers: &Peers) -> Result<Results> {
    let mut systems = Systems::of(ours).await?;
    let mut results = Results::default();
    if let Some(program) = &peers.redis {
        results.set_name(Served::Single.name(), &program.version);
        results.set_name(Served::Replicated.name(), &format!("{} with two replicas", program.version));
        systems.single = Some(Servers::start(program, 0).await?);
        systems.replicated = Some(Servers::start(program, REPLICAS).await?);
    }
    if let Some(program) = &peers.kvrocks {
        results.set_name(Served::Kvrocks.name(), &program.version);
        systems.kvrocks = Some(Servers::start(program, 0).await?);
    }
    systems.fill(rounds).await.context("loading the keys")?;
    for round in 0..rounds.count {
        eprintln!("round {} of {}", round + 1, rounds.count);
        for load in &LOADS {
            systems.round(load, rounds, round, &mut results).await?;
        }
    }
    for servers in [systems.single, systems.replicated, systems.kvrocks].into_iter().flatten() {
        servers.stop().await?;
    }
    Ok(results)
}

fn grpc_shape(load: &Load) -> Option<Shape> {
    SHAPES.into_iter().find(|shape| Some(shape.name) == load.grpc)
}

impl<'o> Systems<'o> {
    /// Restarts a cluster with Redis ports.
    pub(crate) async fn of(ours: &'o mut KvCluster) -> Result<Self> {
        let redis_addresses = ours.cluster.enable_redis_ports().await?;
        Ok(Self { ours, redis_addresses, single: None, replicated: None, kvrocks: None })
    }

    /// Measures one round of a load on kv's Redis port, and prints it under this name.
    pub(crate) async fn sample_ours(&self, name: &str, load: &Load, rounds: Rounds, round: u64) -> Result<Sample> {
        let target = self.target(Served::Resp, load).await?.context("kv takes every load")?;
        measure_target(name, load, &target, rounds, round).await
    }

    /// Writes all keys wherever they are read or replaced.
    pub(crate) async fn fill(&self, rounds: Rounds) -> Result<()> {
        let shape = LOADS.iter().find_map(grpc_shape).context("some load is compared with gRPC")?;
        versus::load(self.ours, Keyspace::Default, &shape.plan(rounds.warm_up, rounds.duration, 0)).await?;
        // The first command creates the keyspace, which must exist before its leader can be looked up.
        Connection::open(self.redis_addresses.first().context("there are nodes")?)
            .await?
            .ask(&["SET", LIST, ""])
            .await?;
        self.ours.cluster.ready().await?;
        for command in [Command::Set, Command::SetField, Command::SetScore] {
            generator::fill(&self.leader().await?, 0, command).await?;
            for servers in self.single.iter().chain(&self.replicated).chain(&self.kvrocks) {
                generator::fill(servers.address(), servers.replicas(), command).await?;
            }
        }
        Ok(())
    }

    /// Returns the Redis address of database 0's leader.
    async fn leader(&self) -> Result<String> {
        let mut admin = self.ours.cluster.admin().await?;
        let shard = *admin.shard_ids(KEYSPACE).await?.first().context("database 0 has no shard")?;
        let node = usize::try_from(admin.leader(shard).await?)?;
        self.redis_addresses.get(node.saturating_sub(1)).cloned().context("the leader is none of our nodes")
    }

    /// Runs one round of a load on each system that takes it; every other round goes through them backwards.
    async fn round(&self, load: &Load, rounds: Rounds, round: u64, results: &mut Results) -> Result<()> {
        for served in versus::turns(Served::ALL, round) {
            let sample = self.sample(served, load, rounds, round).await;
            if let Some(sample) = sample.with_context(|| format!("{} on {}", load.name, served.name()))? {
                sample.record(results.of(load.name, served.name()));
            }
        }
        Ok(())
    }

    /// Measures one round. Returns `None` if the system is absent or the workload does not apply to it.
    async fn sample(&self, served: Served, load: &Load, rounds: Rounds, round: u64) -> Result<Option<Sample>> {
        if let (Served::Grpc, Some(shape)) = (served, grpc_shape(load)) {
            let plan = shape.plan(rounds.warm_up, rounds.duration, round);
            return versus::measure_kv(served.name(), self.ours, &shape, plan).await.map(Some);
        }
        let Some(target) = self.target(served, load).await? else { return Ok(None) };
        measure_target(served.name(), load, &target, rounds, round).await.map(Some)
    }

    async fn target(&self, served: Served, load: &Load) -> Result<Option<RespTarget>> {
        let ours = |addresses| RespTarget { addresses, pids: pids(&self.ours.cluster), replicas: 0 };
        let theirs = |servers: &Servers| RespTarget {
            addresses: vec![servers.address().to_owned()],
            pids: servers.pids(),
            replicas: servers.replicas(),
        };
        Ok(match served {
            Served::Resp if load.spread => Some(ours(self.redis_addresses.clone())),
            Served::Resp => Some(ours(vec![self.leader().await?])),
            Served::Single if !load.spread => self.single.as_ref().map(theirs),
            Served::Replicated if !load.spread && load.command != Command::Get => self.replicated.as_ref().map(theirs),
            Served::Kvrocks if !load.spread => self.kvrocks.as_ref().map(theirs),
            Served::Grpc | Served::Single | Served::Kvrocks | Served::Replicated => None,
        })
    }
}

async fn measure_target(name: &str, load: &Load, target: &RespTarget, rounds: Rounds, round: u64) -> Result<Sample> {
    if load.command == Command::Push {
        // Every round begins with an empty list.
        Connection::open(target.addresses.first().context("there are servers")?).await?.ask(&["DEL", LIST]).await?;
    }
    settle().await?;
    let writes = load.command != Command::Get;
    let duration = if writes { rounds.duration } else { rounds.read_duration() };
    let observed = flushes::observe(&target.pids, writes, rounds.warm_up, duration);
    let (report, flushed_mib) =
        tokio::join!(generator::run(load, target, Rounds { duration, ..rounds }, round), observed);
    Ok(Sample { flushed_mib, ..versus::print_sample(name, load.name, &report?) })
}
