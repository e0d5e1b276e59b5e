//! The program `kv-spec`: plays the scenarios against a client, is a fake cluster, or is the driver of the Rust client.

use std::io::BufRead as _;
use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use kv_spec::stage::Stage;
use kv_spec::{drive, scenario};
use serde_json::json;

/// Holds the clients of all languages to one behaviour; see kv-client/spec/README.md
#[derive(Debug, Parser)]
enum Command {
    /// Play the scenarios against a driver
    Play {
        /// One scenario, or a folder of them
        #[arg(long, default_value = scenario::FOLDER)]
        scenarios: PathBuf,
        /// The driver's program and its arguments
        #[arg(last = true, required = true)]
        driver: Vec<String>,
    },
    /// Be a fake cluster that does what is typed
    Fake,
    /// Be the driver of the Rust client
    Drive,
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Play { scenarios, driver } => scenario::play_all(&scenarios, &driver),
        Command::Drive => drive::serve(),
        Command::Fake => {
            let (runtime, mut stage) = (tokio::runtime::Runtime::new()?, Stage::default());
            for line in std::io::stdin().lock().lines() {
                let answer = runtime.block_on(stage.obey(&line?));
                println!("{}", answer.unwrap_or_else(|error| json!({"error": format!("{error:#}")})));
            }
            Ok(())
        }
    }
}
