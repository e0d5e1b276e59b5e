//! Benchmarks a local cluster against etcd, Redis, the machine's limits and the project's goals.
//!
//! Invariants: all child processes exit with this program; compared systems get the same load from the same code.
//!
//! Not here: load on an existing cluster (`kvctl bench`), correctness tests (`tests/tests`).

// Modules: the run, the benchmarks, then their results.
mod run;
mod attempts;
mod renderer;

mod benchmarks;
mod cli;
mod measurements;
mod ours;
mod unary_client;
mod flushes;
mod storage;
mod awake;
mod etcd;
mod etcd_client;
mod shapes;
mod rounds;

mod conditions;
mod sample;
mod results;
mod statistics;
mod machine;
mod smoke;

use clap::Parser as _;
// Its build script supplies the RocksDB library.
use kv_env as _;

/// The nodes' allocator. The load generator must be cheap, since it shares CPUs with the systems under test. The
/// RocksDB microbenchmarks also use it.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> anyhow::Result<()> {
    let arguments = cli::Arguments::parse();
    // One thread, as kvctl has: it leaves the other core to the nodes, and is cheaper than several.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run::run(arguments))
}
