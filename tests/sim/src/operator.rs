//! The operator: finishes the upgrade, splits and merges shards, and switches fast failover while the load runs.
//!
//! Invariants: a change counts once the catalog shows it as done, not when it is requested.
//!
//! Not here: restarting the nodes of the old build (`faults::required`).

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kv_client::Client;
use kv_node::catalog::view::{CatalogView, layout};
use kv_proto::ids::{KeyspaceId, SYSTEM_KEYSPACE};
use kv_proto::keys::{self, Layout};
use kv_proto::levels::{FAST_FAILOVER, NEWEST};
use kv_proto::pb::admin::v1::{
    ActionKind, ActionState, FinishUpgradeRequest, MergeShardsRequest, SplitShardRequest, UpdateKeyspaceRequest,
};
use kv_workloads::environment::Phase;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use tokio::time::sleep;

use crate::environment::connect;
use crate::focus::Focus;
use crate::plan::RANGE_KEYSPACE;
use crate::world::World;

const STEP_INTERVAL_MS: std::ops::Range<u64> = 200..1_800;
const SWITCH_INTERVAL_MS: std::ops::Range<u64> = 100..8_000;
const UPGRADE_INTERVAL: Duration = Duration::from_millis(300);
/// A keyspace with this many shards is not split further.
const SHARDS_MAX: usize = 3;

/// Upgrades and reshards the cluster of a full seed until the load is over.
pub(crate) async fn run(world: World) -> turmoil::Result {
    let client = connect(&world)?;
    tokio::join!(upgrade(&world, &client), reshard(&world, &client));
    Ok(())
}

/// Turns fast failover on and off until the load is over: each time in the keyspace of the register clients, and in
/// about half of the others, the catalog's included.
pub(crate) async fn switch_failover(world: World) -> turmoil::Result {
    let client = connect(&world)?;
    let mut rng = world.plan.rng("fast failover");
    loop {
        sleep(Duration::from_millis(rng.random_range(SWITCH_INTERVAL_MS))).await;
        let Some(view) = world.catalog().filter(|view| view.feature_levels().0 >= FAST_FAILOVER) else { continue };
        for keyspace in &view.catalog().keyspaces {
            if world.state.lock().phase != Phase::Load {
                return Ok(());
            }
            if keyspace.name == world.plan.keyspace() || rng.random_bool(0.5) {
                let fast_failover = Some(!keyspace.fast_failover);
                let request =
                    UpdateKeyspaceRequest { name: keyspace.name.clone(), fast_failover, ..Default::default() };
                if keyspace.fast_failover {
                    for shard in view.shards_of(KeyspaceId(keyspace.keyspace_id)) {
                        world.state.lock().progress.count_order(shard.id());
                    }
                }
                let switched = client.admin().latest().update_keyspace(request).await.map(drop);
                tracing::info!(keyspace = %keyspace.name, ?fast_failover, ?switched, "switch");
                world.state.lock().completed.switches += u64::from(switched.is_ok());
            }
        }
    }
}

async fn upgrade(world: &World, client: &Client) {
    while world.feature_level() < NEWEST {
        let finished = client.admin().latest().finish_upgrade(FinishUpgradeRequest {}).await;
        tracing::info!(?finished, "upgrade");
        sleep(UPGRADE_INTERVAL).await;
    }
    world.state.lock().completed.is_upgraded = true;
}

async fn reshard(world: &World, client: &Client) {
    let mut rng = world.plan.rng("operator");
    while world.state.lock().phase == Phase::Load {
        if let Some(view) = world.catalog() {
            count_actions(world, &view);
            // Shards must be able to hibernate.
            if !world.state.lock().silent {
                let requested = change_a_shard(world, client, &view, &mut rng).await;
                tracing::info!(requested = ?requested.map_err(|error| error.to_string()), "reshard");
            }
        }
        sleep(Duration::from_millis(rng.random_range(STEP_INTERVAL_MS))).await;
    }
}

fn count_actions(world: &World, view: &CatalogView) {
    let done = |kind: ActionKind| {
        let done = view.catalog().actions.iter().filter(|action| action.state() == ActionState::Done);
        done.filter(move |action| action.kind() == kind).map(|action| action.action_id)
    };
    let completed = &mut world.state.lock().completed;
    completed.splits.extend(done(ActionKind::Split));
    completed.merges.extend(done(ActionKind::Merge));
}

/// Requests a split or a merge in a random keyspace. An etcd keyspace would refuse both.
async fn change_a_shard(world: &World, client: &Client, view: &CatalogView, rng: &mut StdRng) -> Result<ActionKind> {
    let admin = client.admin().latest();
    let keyspaces = view.catalog().keyspaces.iter().filter(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    // After the heal any merge will do, and pinned snapshots may prevent those of the watched keyspace.
    let only_watched = world.plan.focus == Some(Focus::Merges) && world.are_stalls_active();
    let keyspaces = keyspaces.filter(|keyspace| !only_watched || keyspace.name == world.plan.keyspace());
    let keyspace = keyspaces.filter(|keyspace| keyspace.etcd.is_none()).choose(rng).context("no keyspace")?;
    let id = KeyspaceId(keyspace.keyspace_id);
    let shards = view.shards_of(id);
    if let Some(left) = shards.iter().rev().skip(1).choose(rng)
        && (shards.len() >= SHARDS_MAX || rng.random_bool(0.7))
    {
        admin.merge_shards(MergeShardsRequest { shard_id: left.id().0, epoch: 0 }).await?;
        return Ok(ActionKind::Merge);
    }
    // A restored keyspace has the keys of the range keyspace.
    let hot_key = [keyspace.name.as_str(), RANGE_KEYSPACE]
        .iter()
        .find_map(|name| world.state.lock().hot_keys.get(*name).cloned());
    let hot_key = hot_key.filter(|_| layout(keyspace) == Layout::Range);
    let at = Bytes::from(hot_key.unwrap_or_else(|| rng.random::<u32>().to_string()));
    let shard = view.shard_of_key(&keys::encode(id, layout(keyspace), &at)).context("no shard holds the key")?;
    admin.split_shard(SplitShardRequest { shard_id: shard.id().0, at, epoch: 0 }).await?;
    Ok(ActionKind::Split)
}
