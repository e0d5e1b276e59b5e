//! Checks that a clock that was wrong at boot has no effect: no key expires early, no commit has the wrong time, and
//! every node follows the step. `SystemTime` is the simulation's true time; a node's offset is added only inside its
//! `Clock`.
//!
//! Not here: that an expired key does not come back (clients).

use std::time::{Duration, UNIX_EPOCH};

use kv_client::{Error, Keyspace};

use crate::world::World;

/// Longer than a run, and shorter than the offset of a clock at boot.
const TTL: Duration = Duration::from_secs(6 * 3600);

/// How far a commit timestamp may be off. A majority of nodes can share jumps of up to ten minutes each.
const COMMIT_ERROR_MAX: Duration = Duration::from_secs(3600);

fn offset_of(millis: u64) -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default().abs_diff(Duration::from_millis(millis))
}

/// Writes a key whose TTL outlasts the run, and checks its commit timestamp.
pub(crate) async fn write_lasting_key(world: &World, keyspace: &Keyspace, key: String) {
    let Ok(version) = keyspace.put(&key, "v").ttl(TTL).await else { return };
    let error = offset_of(kv_proto::timestamp::Timestamp(version.0).millis());
    if error > COMMIT_ERROR_MAX {
        world.violated(format!("the commit timestamp of {key} is off by {error:?}"));
    }
    world.state.lock().lasting_keys.push(key);
}

/// Checks that no key of [`write_lasting_key`] has expired.
pub(crate) async fn check_lasting_keys(world: &World, keyspace: &Keyspace) -> Result<(), Error> {
    let keys = world.state.lock().lasting_keys.clone();
    for key in keys {
        if keyspace.get(&key).await?.is_none() {
            world.violated(format!("{key} expired before its TTL of {TTL:?}"));
        }
    }
    Ok(())
}

/// Whether every running node has the true time, within the permitted offset.
pub(crate) fn are_correct(world: &World) -> bool {
    // A node's wall clock is right by now, so it does not matter that this runs outside its host.
    world
        .running()
        .iter()
        .all(|node| node.clock.millis().is_some_and(|now| offset_of(now) <= node.config.clock_offset_max))
}
