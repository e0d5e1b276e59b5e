//! Watchers of the register clients' keys, which record in the main history and resume after random numbers of commits.
//!
//! Invariants: each watcher has its own random number generator, so it changes no other client's choices.
//!
//! Not here: the watcher itself (`kv_workloads::watcher`).

use std::time::Duration;

use kv_checkers::history::WatchTarget;
use kv_workloads::watcher::{self, Disconnect, FeedRecorder};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use crate::environment::connect;
use crate::focus::Focus;
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const FIRST_PROCESS: u64 = 2_000;

/// Runs one watcher until the simulation ends.
pub(crate) async fn run(world: World, number: usize) -> turmoil::Result {
    let mut rng = StdRng::seed_from_u64(world.plan.seed ^ (0xfeed_0000 + number as u64));
    // All keys, the contended keys, or one of them.
    let choices = if world.plan.focus == Some(Focus::Merges) { 1 } else { 3 };
    let keys = match rng.random_range(0..choices) {
        0 => WatchTarget::Prefix(String::new()),
        1 => WatchTarget::Prefix("k".to_owned()),
        _ => WatchTarget::Key("k0".to_owned()),
    };
    let feed = FeedRecorder::new(&world.recorder, FIRST_PROCESS + number as u64, keys);
    let keyspace = connect(&world)?.keyspace(world.plan.keyspace());
    // The keyspace must exist.
    while !world.state.lock().begun {
        sleep(POLL_INTERVAL).await;
    }
    watcher::run(feed, Disconnect::AfterRandomCommits(Box::new(rng)), || Ok(keyspace.clone())).await;
    Ok(())
}
