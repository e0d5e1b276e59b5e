//! Runs the soak or the leak check. `scripts/proof soak` and `scripts/proof leaks` build and start this program.
//!
//! Not here: the soak and the leak check themselves (kv-tests, soak).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, value_parser};
use kv_tests::soak::{self, Soak, leaks};

#[derive(Parser)]
#[command(about = "Runs a cluster under a paced load, and looks for outages and leaks")]
enum Command {
    /// Runs the load through an upgrade, kills, rolling restarts, splits, merges and backups.
    Run {
        /// The length; fractions are allowed.
        #[arg(long)]
        hours: f64,
        /// The number of nodes. On more than three, shards keep moving, splitting and merging after the upgrade.
        #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(3..=8))]
        nodes: u8,
        /// The directory with the kv-node of the release that the cluster starts with.
        #[arg(long)]
        upgrade_from: PathBuf,
        /// Requests per second of each protocol.
        #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..=10_000))]
        rate: u32,
        /// The directory for the result, the samples and the histories with violations.
        #[arg(long)]
        output: PathBuf,
    },
    /// Runs one node of a cluster under Valgrind.
    Leaks {
        /// The directory for the result and Valgrind's reports.
        #[arg(long)]
        output: PathBuf,
    },
}

#[tokio::main]
async fn main() -> Result<()> {
    match Command::parse() {
        Command::Run { hours, nodes, upgrade_from, rate, output } => {
            let length = Duration::try_from_secs_f64(hours * 3600.0)?;
            soak::run(&Soak { length, nodes: nodes.into(), upgrade_from, rate, output }).await
        }
        Command::Leaks { output } => leaks::run(&output).await,
    }
}
