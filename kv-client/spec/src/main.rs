//! The `kv-spec` binary: runs the conformance scenarios against a client, a fake cluster, or the Rust client's test
//! driver.

use std::io::BufRead as _;
use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use kv_spec::stage::Stage;
use kv_spec::{drive, scenario};
use serde_json::json;

/// Conformance tests for the clients of all languages; see kv-client/spec/README.md
#[derive(Debug, Parser)]
enum Command {
    /// Run the scenarios against a driver
    Play {
        /// One scenario, or a directory of scenarios
        #[arg(long, default_value = scenario::FOLDER)]
        scenarios: PathBuf,
        /// The driver's program and its arguments
        #[arg(last = true, required = true)]
        driver: Vec<String>,
    },
    /// Run a fake cluster, controlled by commands on standard input
    Fake,
    /// Run the Rust client's test driver
    Drive,
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Play { scenarios, driver } => scenario::play_all(&scenarios, &driver),
        Command::Drive => drive::serve(),
        Command::Fake => {
            let runtime = tokio::runtime::Runtime::new()?;
            let mut stage = Stage::default();
            for line in std::io::stdin().lock().lines() {
                let answer = runtime.block_on(stage.obey(&line?));
                println!("{}", answer.unwrap_or_else(|error| json!({"error": format!("{error:#}")})));
            }
            Ok(())
        }
    }
}
