//! A/B comparison of two kv builds, or of encryption at rest on and off: two clusters on one machine, measured in
//! short alternating rounds.
//!
//! Invariants: both builds get the same load from the same program; only one is under load at a time.
//!
//! Not here: workload definitions (shapes), measuring a round (versus), the verdict on noise (renderer).

use std::path::Path;

use anyhow::{Context as _, Result};
use kv_tests::cluster::settings::Settings;

use crate::measurements::footprint;
use crate::measurements::redis::Systems;
use crate::measurements::redis::loads::Load;
use crate::measurements::versus;
use crate::ours::{Guard, KvCluster};
use crate::results::{BASELINE, KV, Results};
use crate::rounds::Rounds;
use crate::sample::Sample;
use crate::shapes::{Keyspace, Shape};

/// Idle shards on each cluster: enough to count, few enough to be created in seconds.
const SHARDS: u32 = 200;

/// Both builds' clusters.
pub(crate) struct Builds {
    this: KvCluster,
    other: KvCluster,
}

impl Builds {
    /// Starts a three-node cluster of this build, and one of the build in `directory`.
    pub(crate) async fn start(lines: &[String], directory: &Path, guard: Guard) -> Result<Self> {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
        let other = Settings { binaries: Some(directory.to_owned()), ..settings.clone() };
        Ok(Self {
            this: KvCluster::start(settings, guard).await?,
            other: KvCluster::start(other, Guard::Insecure).await?,
        })
    }

    /// Starts two secure clusters of this build. Only "this" one has `encrypt_at_rest`.
    pub(crate) async fn with_and_without_encryption(lines: &[String]) -> Result<Self> {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
        Ok(Self {
            this: KvCluster::start(settings.clone().line("encrypt_at_rest = true"), Guard::Secure).await?,
            other: KvCluster::start(settings, Guard::Secure).await?,
        })
    }

    /// Measures the gRPC workloads, the Redis workloads, and then idle shards if requested.
    pub(crate) async fn compare(
        mut self,
        shapes: &[Shape],
        loads: &[Load],
        rounds: Rounds,
        idle: bool,
    ) -> Result<Results> {
        let mut results = Results::default();
        if !shapes.is_empty() {
            self.load(shapes, rounds).await.context("loading the keys")?;
        }
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            for shape in shapes {
                record(&mut results, shape.title, self.round(shape, rounds, round).await?);
            }
        }
        if !loads.is_empty() {
            results.merge(self.compare_redis(loads, rounds).await?);
        }
        if idle {
            eprintln!("{SHARDS} idle shards");
            let clusters = [&self.this.cluster, &self.other.cluster];
            for percents in footprint::idle_together(clusters, SHARDS).await? {
                for (system, percent) in [KV, BASELINE].into_iter().zip(percents) {
                    results.of(&format!("{SHARDS} idle shards"), system).add("CPU", "% of a core", percent);
                }
            }
        }
        self.this.cluster.discard().await?;
        self.other.cluster.discard().await?;
        Ok(results)
    }

    async fn compare_redis(&mut self, loads: &[Load], rounds: Rounds) -> Result<Results> {
        let (this, other) = (Systems::of(&mut self.this).await?, Systems::of(&mut self.other).await?);
        for systems in [&this, &other] {
            systems.fill(rounds).await.context("loading the keys")?;
        }
        let mut results = Results::default();
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            for load in loads {
                let pair =
                    (this.sample_ours("this", load, rounds, round), other.sample_ours("other", load, rounds, round));
                record(&mut results, load.title, in_turn(round, pair).await?);
            }
        }
        Ok(results)
    }

    async fn load(&self, shapes: &[Shape], rounds: Rounds) -> Result<()> {
        for keyspace in [Keyspace::Default, Keyspace::Spread] {
            let Some(shape) = shapes.iter().find(|shape| shape.keyspace == keyspace) else { continue };
            let plan = shape.plan(rounds.warm_up, rounds.duration, 0);
            for ours in [&self.this, &self.other] {
                versus::load(ours, keyspace, &plan).await?;
            }
        }
        Ok(())
    }

    async fn round(&self, shape: &Shape, rounds: Rounds, round: u64) -> Result<(Sample, Sample)> {
        let measure =
            |name, ours| versus::measure_kv(name, ours, shape, shape.plan(rounds.warm_up, rounds.duration, round));
        in_turn(round, (measure("this", &self.this), measure("other", &self.other))).await
    }
}

/// Runs the measurements of both builds one after the other. Every other round begins with the other build.
async fn in_turn<F: Future<Output = Result<Sample>>>(round: u64, (this, other): (F, F)) -> Result<(Sample, Sample)> {
    if round.is_multiple_of(2) {
        Ok((this.await?, other.await?))
    } else {
        let other = other.await?;
        Ok((this.await?, other))
    }
}

fn record(results: &mut Results, load: &str, (this, other): (Sample, Sample)) {
    this.record(results.of(load, KV));
    other.record(results.of(load, BASELINE));
}
