//! Runs a storm from a seed or a schedule file, and prints schedules.
//!
//! Not here: the storm itself (kv-tests, nemesis).

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use kv_tests::load::mixed::MixedLoad;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::variant::Variant;

#[derive(Parser)]
#[command(about = "Injects faults into a cluster under load and checks the clients' history")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one storm. It asserts the guaranteed recovery times only with `TEST_TIER=long`.
    Storm {
        /// The seed of the schedule and the load. The default is `TEST_SEED`, or a fresh seed if that is unset.
        #[arg(long)]
        seed: Option<u64>,
        /// The length of the storm; fractions are allowed.
        #[arg(long, default_value_t = 1.0)]
        minutes: f64,
        /// The number of nodes.
        #[arg(long, default_value_t = 4)]
        nodes: usize,
        /// The kind of deployment under test.
        #[arg(long, value_enum, default_value_t = Variant::Plain)]
        variant: Variant,
        /// The load, in groups of 24 clients. The default is the variant's full load, which needs an idle machine.
        #[arg(long, alias = "crews")]
        client_groups: Option<usize>,
        /// Makes one node at a time sick, and checks that all shards keep accepting writes. All sicknesses take 1.5 minutes.
        #[arg(long, conflicts_with = "schedule")]
        sick_nodes: bool,
        /// A schedule file to run instead of a random schedule.
        #[arg(long)]
        schedule: Option<PathBuf>,
        /// A file to which the history is written, as JSON Lines.
        #[arg(long)]
        history: Option<PathBuf>,
    },
    /// Prints the schedule of a seed, which can be edited and passed to `storm --schedule`.
    Schedule {
        /// The seed of the schedule.
        #[arg(long)]
        seed: u64,
        /// The length of the schedule; fractions are allowed.
        #[arg(long, default_value_t = 1.0)]
        minutes: f64,
        /// The number of nodes.
        #[arg(long, default_value_t = 4)]
        nodes: usize,
    },
}

fn length(minutes: f64) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(minutes * 60.0)?)
}

#[tokio::main]
async fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Storm { seed, minutes, nodes, variant, client_groups, sick_nodes, schedule, history } => {
            let schedule = match schedule {
                Some(file) => Schedule::parse(&fs::read_to_string(&file)?)
                    .with_context(|| format!("reading {}", file.display()))?,
                None if sick_nodes => Schedule::sick_nodes(seed.unwrap_or_else(kv_tier::seed), nodes, length(minutes)?),
                None => Schedule::random(seed.unwrap_or_else(kv_tier::seed), nodes, length(minutes)?),
            };
            let client_groups = client_groups.unwrap_or(variant.client_groups());
            let load = MixedLoad { client_groups, ..MixedLoad::of_storm(schedule.seed, schedule.length) };
            variant.run(variant.kind(), &schedule, load, history.as_deref()).await
        }
        Command::Schedule { seed, minutes, nodes } => {
            print!("{}", Schedule::random(seed, nodes, length(minutes)?));
            Ok(())
        }
    }
}
