//! Benchmarks how the cost of an operation grows with the number of shards.
//!
//! Invariants: each layout has its own cluster, so no layout is charged for another's background work; one system is
//! under load at a time, and every round measures all systems.
//!
//! Not here: more nodes (emulated); the tables and the extrapolation to larger clusters (renderer).

use std::collections::BTreeSet;
use std::fmt;
use std::slice;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_load::{ClusterTarget, Plan};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;

use crate::measurements::footprint::{leaders, pids};
use crate::measurements::versus::{run_round, turns};
use crate::results::Results;
use crate::rounds::Rounds;
use crate::shapes::{SHAPES, Shape};

/// The names of the workloads in [`SHAPES`].
pub(crate) const PUT: &str = "put-256";
pub(crate) const GET: &str = "get-256";
const MIXED: &str = "mixed-256";

const NODES: usize = 3;
const KEYSPACE: &str = "scaling";
/// Keys per batch while preloading kv. Each of several hundred shards still gets several keys per log entry.
const PRELOAD_BATCH: u64 = 2000;
/// The pause before each system's turn, in which the previous system's shards hibernate.
const TURN_DELAY: Duration = Duration::from_millis(1500);
const BALANCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The size of the keyspace under load.
#[derive(Clone, Copy, Debug)]
struct Layout {
    shards: u32,
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{NODES} nodes, {} shard{}", self.shards, if self.shards == 1 { "" } else { "s" })
    }
}

/// Layouts that get the same workloads.
pub(crate) struct Comparison {
    /// The first is the baseline.
    layouts: &'static [Layout],
    /// Reads come first, so that they do not pay for flushing the writes.
    loads: &'static [&'static str],
    /// Operations per second, or `None` for a closed loop.
    rate: Option<f64>,
}

/// More and more shards on three nodes.
pub(crate) const SHARDS: Comparison = Comparison {
    layouts: &[Layout { shards: 1 }, Layout { shards: 8 }, Layout { shards: 64 }, Layout { shards: 256 }],
    loads: &[GET, MIXED, PUT],
    rate: None,
};

/// A light load of reads. It needs long rounds, because the kernel counts CPU time in ticks of 10 ms.
pub(crate) const LIGHT: Comparison =
    Comparison { layouts: &[Layout { shards: 1 }, Layout { shards: 300 }], loads: &[GET], rate: Some(1000.0) };

/// A preloaded cluster.
struct System {
    cluster: Cluster,
    /// Lasts through all rounds, so that its routes and connections stay warm.
    target: ClusterTarget,
    layout: Layout,
}

impl Comparison {
    /// Measures every layout.
    pub(crate) async fn measure(&self, lines: &[String], rounds: Rounds) -> Result<Results> {
        let preload = self.plan(&shape(PUT)?, rounds, 0);
        let mut systems = Vec::new();
        for layout in self.layouts {
            systems.push(System::start(lines, *layout, &preload).await.with_context(|| format!("preparing {layout}"))?);
        }
        let mut results = Results::default();
        if let Some(rate) = self.rate {
            results.set_parameter("rate", rate);
        }
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            for system in turns(&systems, round) {
                tokio::time::sleep(TURN_DELAY).await;
                for load in self.loads {
                    system.measure(load, self.plan(&shape(load)?, rounds, round), &mut results).await?;
                }
            }
        }
        for System { cluster, layout, .. } in systems {
            let shards = cluster.admin().await?.shards(KEYSPACE).await?.len();
            cluster.discard().await?;
            ensure!(shards == layout.shards as usize, "{layout} split into {shards} shards: use shorter rounds");
        }
        Ok(results)
    }

    fn plan(&self, shape: &Shape, rounds: Rounds, round: u64) -> Plan {
        Plan { rate: self.rate, ..shape.plan(rounds.warm_up, rounds.duration, round) }
    }
}

impl System {
    async fn start(lines: &[String], layout: Layout, preload: &Plan) -> Result<Self> {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().nodes(NODES).shards(1) };
        let cluster = Cluster::start(settings).await?;
        let request = CreateKeyspaceRequest { name: KEYSPACE.to_owned(), shards: layout.shards, ..Default::default() };
        cluster.admin().await?.create_keyspace(request).await?;
        wait::until("the leaders to spread over the nodes", BALANCE_TIMEOUT, || async {
            let leading: BTreeSet<u64> = leaders(&cluster, KEYSPACE).await?.into_iter().collect();
            ensure!(leading.len() == NODES.min(layout.shards as usize), "only nodes {leading:?} lead");
            Ok(())
        })
        .await?;
        let target = ClusterTarget::new(cluster.client().await?.keyspace(KEYSPACE), Consistency::Linearizable);
        kv_load::load_keys(preload, &target, PRELOAD_BATCH, |_| ()).await?;
        Ok(Self { cluster, target, layout })
    }

    async fn measure(&self, load: &str, plan: Plan, results: &mut Results) -> Result<()> {
        let name = format!("{:<19}", self.layout.to_string());
        let sample = run_round(&name, load, plan, slice::from_ref(&self.target), &pids(&self.cluster)).await?;
        sample.record(results.of(load, name.trim_end()));
        Ok(())
    }
}

pub(crate) fn shape(name: &str) -> Result<Shape> {
    SHAPES.into_iter().find(|shape| shape.name == name).with_context(|| format!("unknown workload {name}"))
}
