//! Stands in for caches that are too small: in some seeds, each node's block and row caches are emptied again and again.
//!
//! A full cache would choose its victim by addresses, which no seed can replay. Evicting everything needs no choice.
//!
//! Not here: the simulated disk's latency (world).

use std::convert::Infallible;
use std::time::Duration;

use kv_node::node::NodeShared;
use rand::RngExt as _;

use crate::plan::{FULL, SICK};
use crate::world::World;

/// The name of the seed's draw, and of the code path in its record.
const NAME: &str = "cache_evictions";
const SHARE: f64 = 0.3;
/// Often shorter than the time from appending an entry to applying it.
const INTERVAL_MS_MAX: u64 = 20;

/// Empties the node's caches at random times, if the seed has evictions. Seeds below the fresh ones keep their runs.
pub(crate) async fn run(world: &World, node: usize, shared: &NodeShared) -> Infallible {
    if world.plan.seed < SICK + FULL || !world.plan.draws(NAME, SHARE) {
        std::future::pending::<()>().await;
    }
    let mut rng = world.plan.rng(&format!("{NAME} {node}"));
    let engine = shared.host.context().data();
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..=INTERVAL_MS_MAX))).await;
        engine.limit_caches(0);
        engine.limit_caches(100);
        *world.state.lock().paths.entry(NAME).or_default() += 1;
    }
}
