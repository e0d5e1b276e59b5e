//! A/B comparison of two kv builds, or of encryption at rest on and off: two clusters on one machine, measured in
//! short alternating rounds.
//!
//! Invariants: both builds get the same load from the same program; only one is under load at a time.
//!
//! Not here: workload definitions (shapes), measuring a round (versus).

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use kv_tests::cluster::settings::Settings;

use crate::measurements::footprint;
use crate::measurements::redis::Systems;
use crate::measurements::redis::loads::Load;
use crate::measurements::versus;
use crate::ours::{Guard, KvCluster};
use crate::record::{Sample, median};
use crate::rounds::Rounds;
use crate::shapes::{Keyspace, Shape};

/// Idle shards on each cluster: enough to count, few enough to be created in seconds.
const SHARDS: u32 = 200;

/// Both builds' clusters.
pub(crate) struct Builds {
    this: KvCluster,
    other: KvCluster,
}

/// One metric for both builds, with a pair of values per round.
struct Row {
    what: String,
    /// Whether more is better.
    more: bool,
    pairs: Vec<(f64, f64)>,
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

    /// Measures the gRPC workloads, the Redis workloads, and then idle shards if requested. Returns a text table.
    pub(crate) async fn compare(
        mut self,
        shapes: &[Shape],
        loads: &[Load],
        rounds: Rounds,
        idle: bool,
    ) -> Result<String> {
        let mut rows = Vec::new();
        if !shapes.is_empty() {
            self.load(shapes, rounds).await.context("loading the keys")?;
        }
        let mut samples: Vec<Vec<(Sample, Sample)>> = vec![Vec::new(); shapes.len()];
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            for (shape, samples) in shapes.iter().zip(&mut samples) {
                samples.push(self.round(shape, rounds, round).await?);
            }
        }
        for (shape, samples) in shapes.iter().zip(samples) {
            rows.extend(Row::of_samples(shape.title, &samples));
        }
        if !loads.is_empty() {
            rows.extend(self.compare_redis(loads, rounds).await?);
        }
        if idle {
            eprintln!("{SHARDS} idle shards");
            let clusters = [&self.this.cluster, &self.other.cluster];
            let percents = footprint::idle_together(clusters, SHARDS).await?;
            let pairs = percents.into_iter().map(|[this, other]| (this, other)).collect();
            rows.push(Row { what: format!("{SHARDS} idle shards: % of a core, all nodes"), more: false, pairs });
        }
        self.this.cluster.discard().await?;
        self.other.cluster.discard().await?;
        Ok(table(&rows))
    }

    async fn compare_redis(&mut self, loads: &[Load], rounds: Rounds) -> Result<Vec<Row>> {
        let (this, other) = (Systems::of(&mut self.this).await?, Systems::of(&mut self.other).await?);
        for systems in [&this, &other] {
            systems.fill(rounds).await.context("loading the keys")?;
        }
        let mut samples = vec![Vec::new(); loads.len()];
        for round in 0..rounds.count {
            eprintln!("round {} of {}", round + 1, rounds.count);
            for (load, samples) in loads.iter().zip(&mut samples) {
                let pair =
                    (this.sample_ours("this", load, rounds, round), other.sample_ours("other", load, rounds, round));
                samples.push(in_turn(round, pair).await?);
            }
        }
        Ok(loads.iter().zip(samples).flat_map(|(load, samples)| Row::of_samples(load.title, &samples)).collect())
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

impl Row {
    fn of_samples(title: &str, samples: &[(Sample, Sample)]) -> [Self; 3] {
        let row = |what: &str, more, of: fn(&Sample) -> f64| {
            let pairs = samples.iter().map(|(this, other)| (of(this), of(other))).collect();
            Self { what: format!("{title}: {what}"), more, pairs }
        };
        [
            row("keys/s", true, |sample| sample.keys_per_second),
            row("p99 us", false, |sample| sample.p99_us),
            row("nodes' CPU us", false, |sample| sample.nodes_us),
        ]
    }

    /// Returns the verdict. A difference counts only if every round shows it.
    fn verdict(&self) -> &'static str {
        let better = |(this, other): &(f64, f64)| if self.more { this > other } else { this < other };
        let worse = |(this, other): &(f64, f64)| if self.more { this < other } else { this > other };
        match self.pairs.as_slice() {
            [] | [_] => "-",
            pairs if pairs.iter().all(better) => "better in every round",
            pairs if pairs.iter().all(worse) => "WORSE in every round",
            _ => "the same within the noise",
        }
    }
}

/// Formats one line per metric, with both medians, their ratio and the verdict.
fn table(rows: &[Row]) -> String {
    let width = rows.iter().map(|row| row.what.chars().count()).max().unwrap_or(0);
    let mut text = format!("{:<width$}  {:>10}  {:>10}  {:>6}\n", "", "this", "other", "ratio");
    for row in rows {
        let this = median(row.pairs.iter().map(|(this, _)| *this));
        let other = median(row.pairs.iter().map(|(_, other)| *other));
        let ratio = if other > 0.0 { format!("{:.2}", this / other) } else { "-".to_owned() };
        let what = &row.what;
        let verdict = row.verdict();
        let digits = if other < 100.0 { 1 } else { 0 };
        // Writing to a string never fails.
        let _ = writeln!(text, "{what:<width$}  {this:>10.digits$}  {other:>10.digits$}  {ratio:>6}  {verdict}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(more: bool, pairs: &[(f64, f64)]) -> &'static str {
        Row { what: String::new(), more, pairs: pairs.to_vec() }.verdict()
    }

    #[test]
    fn a_difference_counts_only_if_every_round_had_it() {
        assert_eq!(verdict(true, &[(9.0, 10.0), (8.0, 10.0)]), "WORSE in every round");
        assert_eq!(verdict(false, &[(9.0, 10.0), (8.0, 10.0)]), "better in every round");
        assert_eq!(verdict(true, &[(9.0, 10.0), (11.0, 10.0)]), "the same within the noise");
        assert_eq!(verdict(true, &[(9.0, 10.0)]), "-", "one round proves nothing");
    }

    #[test]
    fn the_table_shows_medians_and_their_ratio() {
        let row = Row { what: "put: keys/s".to_owned(), more: true, pairs: vec![(90.0, 100.0), (110.0, 100.0)] };
        let text = table(&[row]);
        assert!(text.lines().nth(1).unwrap().ends_with("100         100    1.00  the same within the noise"), "{text}");
    }
}
