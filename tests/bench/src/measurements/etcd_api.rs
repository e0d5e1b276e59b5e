//! Benchmarks the etcd API with etcd's own Go client: speed beside etcd, a large store, an hour of updates, many stores.
//!
//! Invariants:
//! - every benchmark has its own servers, ports and directories;
//! - a result states the sizes and durations of its run.
//!
//! Not here: kv's native API beside etcd (versus), the workloads and their checks (`tests/bench/etcd-load`).

mod speed;
mod bursts;
mod size;
mod churn;
pub(crate) mod setup;
mod series;
mod generator;

use anyhow::{Result, bail};

use self::setup::Setup;
use crate::results::Results;

pub(crate) const HOUR: &str = "etcd-hour";
/// The benchmarks whose baseline is etcd or another build.
pub(crate) const COMPARISONS: [&str; 5] = ["etcd-requests", "etcd-list", "etcd-events", "etcd-bursts", HOUR];

/// Returns whether this module has the benchmark.
pub(crate) fn includes(name: &str) -> bool {
    name.starts_with("etcd-")
}

pub(crate) async fn measure(name: &str, setup: &Setup<'_>) -> Result<Results> {
    match name {
        "etcd-requests" => speed::requests(setup).await,
        "etcd-list" => speed::list(setup).await,
        "etcd-events" => speed::events(setup).await,
        "etcd-bursts" => bursts::measure(setup).await,
        "etcd-large" => size::large_store(setup).await,
        "etcd-stores" => size::many_stores(setup).await,
        HOUR => churn::measure(setup).await,
        name => bail!("the benchmark {name} is listed, but not implemented"),
    }
}
