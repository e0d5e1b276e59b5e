//! Storms by hand: one of a seed or of a schedule file, a campaign of many, and the page about them.
//!
//! Not here: what a storm is (kv-tests, nemesis).

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::variant::Variant;
use kv_tests::report;
use kv_tests::workload::Workload;

#[derive(Parser)]
#[command(about = "Lets faults loose on a cluster under load and judges what clients saw")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one storm. It asserts the promised recovery times only with `TEST_TIER=long`.
    Storm {
        /// The seed of the schedule and the load. The default is `TEST_SEED`, or a fresh seed if that is unset.
        #[arg(long)]
        seed: Option<u64>,
        /// How long.
        #[arg(long, default_value_t = 1.0)]
        minutes: f64,
        /// How many nodes.
        #[arg(long, default_value_t = 4)]
        nodes: usize,
        /// The deployment that the storm hits.
        #[arg(long, value_enum, default_value_t = Variant::Plain)]
        variant: Variant,
        /// The load, in crews of 24 clients. The default is the variant's full load, which needs an otherwise idle machine.
        #[arg(long)]
        crews: Option<usize>,
        /// A schedule instead of a drawn one.
        #[arg(long)]
        schedule: Option<PathBuf>,
        /// Writes what clients saw, as lines of JSON.
        #[arg(long)]
        history: Option<PathBuf>,
    },
    /// Prints the schedule of a seed, to be changed and given back.
    Schedule {
        /// Draws it.
        #[arg(long)]
        seed: u64,
        /// How long.
        #[arg(long, default_value_t = 1.0)]
        minutes: f64,
        /// How many nodes.
        #[arg(long, default_value_t = 4)]
        nodes: usize,
    },
    /// Writes docs/proof.md and the README's summary from the results of the long tier.
    Report {
        /// The directory with each part's `PART.json` and `PART.jsonl`: tests/proof.
        folder: PathBuf,
    },
}

fn length(minutes: f64) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(minutes * 60.0)?)
}

#[tokio::main]
async fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Storm { seed, minutes, nodes, variant, crews, schedule, history } => {
            let schedule = match schedule {
                Some(file) => Schedule::parse(&fs::read_to_string(&file)?)
                    .with_context(|| format!("reading {}", file.display()))?,
                None => Schedule::random(seed.unwrap_or_else(kv_tier::seed), nodes, length(minutes)?),
            };
            let crews = crews.unwrap_or(variant.crews());
            let load = Workload { crews, ..Workload::of_storm(schedule.seed, schedule.length) };
            variant.run(variant.kind(), &schedule, load, history.as_deref()).await
        }
        Command::Schedule { seed, minutes, nodes } => {
            print!("{}", Schedule::random(seed, nodes, length(minutes)?));
            Ok(())
        }
        Command::Report { folder } => report::write(&folder, &folder.join("../..")),
    }
}
