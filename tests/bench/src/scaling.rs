//! Benchmarks how the cost of an operation grows with the number of shards and of nodes.
//!
//! Invariants: each layout has its own cluster, so no layout is charged for another's background work; one system is
//! under load at a time, and every round measures all systems.
//!
//! Not here: the tables (`scale_tables`), extrapolating to larger clusters (sizing).

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_load::{ClusterTarget, Plan};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::Cluster;
use kv_tests::settings::Settings;
use kv_tests::wait;

use crate::etcd::{Etcd, Spread};
use crate::footprint::{leaders, pids};
use crate::record::{Layout, LayoutSamples, Sample, Scaling};
use crate::shapes::{SHAPES, Shape};
use crate::versus::{LOAD_BATCH, Rounds, print_sample};

/// The names of the workloads in [`SHAPES`].
pub(crate) const PUT: &str = "put-256";
pub(crate) const GET: &str = "get-256";
pub(crate) const MIXED: &str = "mixed-256";

const KEYSPACE: &str = "scaling";
/// Keys per batch while preloading kv. Each of several hundred shards still gets several keys per log entry.
const PRELOAD_BATCH: u64 = 2000;
/// The pause before each system's turn, in which the previous system's shards hibernate.
const TURN_DELAY: Duration = Duration::from_millis(1500);
const BALANCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Layouts that get the same workloads.
pub(crate) struct Comparison {
    /// The first is the baseline.
    pub(crate) layouts: &'static [Layout],
    /// Reads come first, so that they do not pay for flushing the writes.
    loads: &'static [&'static str],
    /// Operations per second, or `None` for a closed loop.
    rate: Option<f64>,
    /// Multiplies the length of a round.
    duration_factor: u32,
}

/// More and more shards on three nodes.
pub(crate) const SHARDS: Comparison = Comparison {
    layouts: &[Layout::new(3, 1), Layout::new(3, 8), Layout::new(3, 64), Layout::new(3, 256)],
    loads: &[GET, MIXED, PUT],
    rate: None,
    duration_factor: 1,
};

/// The same shards on more and more nodes. Eighteen leaders divide evenly among each number of nodes.
pub(crate) const NODES: Comparison =
    Comparison { layouts: &[Layout::new(3, 18), Layout::new(6, 18), Layout::new(9, 18)], ..SHARDS };

/// A light load of reads. Its rounds are longer, because the kernel counts CPU time in ticks of 10 ms.
pub(crate) const LIGHT: Comparison = Comparison {
    layouts: &[Layout::new(3, 1), Layout::new(3, 300)],
    loads: &[GET],
    rate: Some(1000.0),
    duration_factor: 3,
};

/// A preloaded system under test.
enum System<'a> {
    /// The target lasts through all rounds, so that its routes and connections stay warm.
    Kv(Layout, Box<Cluster>, ClusterTarget),
    Etcd(&'a Etcd, Spread),
}

impl Comparison {
    /// Measures every layout, and etcd if it is given. Every other round runs the systems in reverse order.
    pub(crate) async fn measure(
        &self,
        lines: &[String],
        rounds: Rounds,
        etcd: Option<(&Etcd, Spread)>,
    ) -> Result<Scaling> {
        let preload = self.plan(&shape(PUT)?, rounds, 0);
        let mut systems: Vec<(System<'_>, BTreeMap<String, Vec<Sample>>)> = Vec::new();
        for layout in self.layouts {
            let system = System::start_kv(lines, *layout, &preload).await;
            systems.push((system.with_context(|| format!("preparing {layout}"))?, BTreeMap::new()));
        }
        if let Some((etcd, spread)) = etcd {
            let targets = etcd.targets(spread, false).await?;
            kv_load::load_keys(&preload, targets.first().context("etcd has no members")?, LOAD_BATCH, |_| ()).await?;
            systems.push((System::Etcd(etcd, spread), BTreeMap::new()));
        }
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            let mut turns: Vec<_> = systems.iter_mut().collect();
            if round % 2 == 1 {
                turns.reverse();
            }
            for (system, samples) in turns {
                tokio::time::sleep(TURN_DELAY).await;
                for load in self.loads {
                    let shape = shape(load)?;
                    let sample = system.measure(&shape, self.plan(&shape, rounds, round)).await?;
                    samples.entry(shape.name.to_owned()).or_default().push(sample);
                }
            }
        }
        let mut scaling = Scaling::default();
        for (system, loads) in systems {
            match system {
                System::Kv(layout, cluster, _) => {
                    let shards = cluster.admin().await?.shards(KEYSPACE).await?.len();
                    cluster.discard().await?;
                    ensure!(
                        shards == layout.shards as usize,
                        "{layout} split into {shards} shards: use shorter rounds"
                    );
                    scaling.kv.push(LayoutSamples { layout, loads });
                }
                System::Etcd(..) => scaling.etcd = loads,
            }
        }
        Ok(scaling)
    }

    fn plan(&self, shape: &Shape, rounds: Rounds, round: u64) -> Plan {
        let factor = self.duration_factor;
        Plan { rate: self.rate, ..shape.plan(rounds.warm_up * factor, rounds.duration * factor, round) }
    }
}

impl System<'_> {
    async fn start_kv(lines: &[String], layout: Layout, preload: &Plan) -> Result<Self> {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().nodes(layout.nodes).shards(1) };
        let cluster = Cluster::start(settings).await?;
        let request = CreateKeyspaceRequest { name: KEYSPACE.to_owned(), shards: layout.shards, ..Default::default() };
        cluster.admin().await?.create_keyspace(request).await?;
        wait::until("the leaders to spread over the nodes", BALANCE_TIMEOUT, || async {
            let leading: BTreeSet<u64> = leaders(&cluster, KEYSPACE).await?.into_iter().collect();
            ensure!(leading.len() == layout.nodes.min(layout.shards as usize), "only nodes {leading:?} lead");
            Ok(())
        })
        .await?;
        let target = ClusterTarget::new(cluster.client().await?.keyspace(KEYSPACE), Consistency::Linearizable);
        kv_load::load_keys(preload, &target, PRELOAD_BATCH, |_| ()).await?;
        Ok(Self::Kv(layout, Box::new(cluster), target))
    }

    async fn measure(&self, shape: &Shape, plan: Plan) -> Result<Sample> {
        let (name, report) = match self {
            Self::Kv(layout, cluster, target) => {
                (layout.to_string(), kv_load::run(plan, slice::from_ref(target), &pids(cluster), |_, _| ()).await?)
            }
            Self::Etcd(etcd, spread) => {
                if shape.only_reads() {
                    etcd.calm().await?;
                }
                let targets = etcd.targets(*spread, false).await?;
                ("etcd".to_owned(), kv_load::run(plan, &targets, &etcd.pids(), |_, _| ()).await?)
            }
        };
        Ok(print_sample(&format!("{name:<19}"), shape.name, &report))
    }
}

pub(crate) fn shape(name: &str) -> Result<Shape> {
    SHAPES.into_iter().find(|shape| shape.name == name).with_context(|| format!("unknown workload {name}"))
}
