//! A test build of `kv-node` with failpoints: named points at which the `FAILPOINTS` variable injects a crash, delay or
//! error. See docs/testing/failpoints.md.

use std::process::ExitCode;

use kv_node::config::Config;

#[path = "../main.rs"]
mod product;

fn main() -> ExitCode {
    let _failpoints = kv_raft::failpoint::enable();
    product::run_program(with_known_level)
}

/// Lets tests simulate a future build by overriding the highest supported feature level.
fn with_known_level(config: Config) -> Config {
    let named = std::env::var("KNOWN_FEATURE_LEVEL").ok().and_then(|level| level.parse().ok());
    Config { known_feature_level: named.unwrap_or(config.known_feature_level), ..config }
}
