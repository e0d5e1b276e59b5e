//! Runs a whole cluster in one process, on simulated time and a simulated network. One seed determines every fault.
//!
//! Invariants: the nodes and clients are the code of kv-node and kv-client, built with `cfg(kv_sim)`; one process runs
//! one seed; a seed always gives the same run, within the limits that docs/testing/simulation.md lists.
//!
//! Not here: real processes and disks (kv-tests). In a normal build, this package is empty.

#[cfg(kv_sim)]
mod campaign;
#[cfg(kv_sim)]
mod run;

#[cfg(kv_sim)]
mod faults;

#[cfg(kv_sim)]
mod workloads;
#[cfg(kv_sim)]
mod operator;
#[cfg(kv_sim)]
mod watchers;
#[cfg(kv_sim)]
mod clients;
#[cfg(kv_sim)]
mod times;
#[cfg(kv_sim)]
mod environment;
#[cfg(kv_sim)]
mod node;

#[cfg(kv_sim)]
mod world;

#[cfg(kv_sim)]
mod oracle;

#[cfg(kv_sim)]
mod plan;

#[cfg(kv_sim)]
fn main() -> anyhow::Result<std::process::ExitCode> {
    campaign::main()
}

#[cfg(not(kv_sim))]
fn main() {
    eprintln!("the simulation is built and run by scripts/sim");
}
