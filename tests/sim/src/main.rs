//! Runs a whole cluster in one process, on simulated time and a simulated network. One seed determines every fault.
//!
//! Invariants: the nodes and clients are the code of kv-node and kv-client, built with the feature `sim`; one process
//! runs one seed; a seed always gives the same run, within the limits that docs/testing/simulation.md lists.
//!
//! Not here: real processes and disks (kv-tests).

#[cfg(not(tokio_unstable))]
compile_error!(
    "without `--cfg tokio_unstable`, turmoil neither seeds the scheduler nor detects panics. RUSTFLAGS replaces the flags in \
     .cargo/config.toml: add this one to it"
);

mod campaign;
mod run;

mod faults;

mod workloads;
mod operator;
mod progress;
mod watchers;
mod clients;
mod times;
mod environment;
mod node;
mod evictions;

mod world;

mod oracle;
mod stalls;
mod sickness;

mod plan;
mod limits;
mod focus;

fn main() -> anyhow::Result<std::process::ExitCode> {
    campaign::main()
}
