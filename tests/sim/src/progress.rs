//! Checks that every shard, including the catalog, keeps committing while one node is sick.
//!
//! One writer for each shard sends its writes to the healthy nodes, which forward them. It repeats a write until it is
//! acknowledged, and that must take no longer than [its bound](crate::sickness::Sickness::bound_ms).
//!
//! Not here: the sicknesses, and the preconditions of this check (`faults::course`).

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::{join_all, try_join_all};
use kv_net::dial::{Settings, dial};
use kv_node::catalog::view::layout;
use kv_proto::ids::KeyspaceId;
use kv_proto::keys;
use kv_proto::pb::admin::v1::UpdateKeyspaceRequest;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{PutRequest, RequestHeader, WrongNode};
use kv_workloads::environment::{Environment as _, Phase};
use rand::seq::IteratorRandom as _;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::node::name;
use crate::world::World;

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
const KEY_WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Longer, because every node fetches each change of the catalog.
const CATALOG_WRITE_INTERVAL: Duration = Duration::from_millis(700);
/// So large that changing a keyspace's split size never causes a split.
const SPLIT_BYTES: u64 = 1 << 30;

/// The shard that a writer checks.
#[derive(Debug)]
enum Target {
    Catalog,
    /// The shard with this key of the register clients' keyspace.
    Key(String),
}

/// Runs the writers until the faults end.
pub(crate) async fn run(world: World) -> turmoil::Result {
    let addresses = world.addresses();
    let nodes = try_join_all(addresses.iter().map(|address| dial(address, Settings::default()))).await?;
    let targets = targets(&world).ok_or("the catalog lacks the keyspace of the register clients")?;
    join_all(targets.iter().map(|target| keep_writing(&world, &nodes, target))).await;
    Ok(())
}

fn targets(world: &World) -> Option<Vec<Target>> {
    let view = world.catalog()?;
    let keyspace = view.keyspace(world.plan.keyspace())?;
    let id = KeyspaceId(keyspace.keyspace_id);
    let mut targets = vec![Target::Catalog];
    for shard in view.shards_of(id) {
        let is_in_shard = |key: &String| {
            let encoded = keys::encode(id, layout(keyspace), key.as_bytes());
            view.shard_of_key(&encoded).is_some_and(|holder| holder.id() == shard.id())
        };
        targets.push(Target::Key((0..10_000).map(|number| format!("progress/{number}")).find(is_in_shard)?));
    }
    Some(targets)
}

async fn keep_writing(world: &World, nodes: &[Channel], target: &Target) {
    let mut rng = world.plan.rng(&format!("progress of {target:?}"));
    let mut waiting_since = None;
    while world.phase() == Phase::Load {
        if waiting_since.is_none() && world.is_paused() {
            sleep(RETRY_BACKOFF).await;
            continue;
        }
        let now = world.state.lock().now;
        let began = *waiting_since.get_or_insert(now);
        let sick = world.state.lock().progress.sickness.map(|sickness| sickness.node);
        let healthy = nodes.iter().enumerate().filter(|(node, _)| Some(*node) != sick);
        let Some((node, channel)) = healthy.choose(&mut rng) else { return };
        let attempt = timeout(ATTEMPT_TIMEOUT, write(world, channel.clone(), target, now)).await;
        let outcome = attempt.context("no response").and_then(|outcome| outcome);
        if let Some(excess) = judge(world, began, outcome.is_ok()) {
            let last = outcome.as_ref().map_err(|error| format!("{error:#}"));
            world.violated(format!("the write to {target:?} {excess}; last attempt, through {}: {last:?}", name(node)));
        }
        waiting_since = waiting_since.filter(|_| outcome.is_err());
        let pause = match (outcome, target) {
            (Err(_), _) => RETRY_BACKOFF,
            (Ok(()), Target::Catalog) => CATALOG_WRITE_INTERVAL,
            (Ok(()), Target::Key(_)) => KEY_WRITE_INTERVAL,
        };
        sleep(pause).await;
    }
}

/// Records how long a write has waited. Describes the wait if it exceeds the bound.
fn judge(world: &World, began: u64, is_acknowledged: bool) -> Option<String> {
    let mut state = world.state.lock();
    let waited = state.now - began;
    let sickness = state.progress.sickness?;
    state.progress.writes += u64::from(is_acknowledged);
    state.progress.note(if sickness.is_disk { "disk_wait_ms" } else { "network_wait_ms" }, waited);
    let (bound, node) = (sickness.bound_ms(), name(sickness.node));
    (waited > bound)
        .then(|| format!("has waited {waited} ms since {began}, more than {bound} ms, with only {node} sick"))
}

/// Sends one attempt. `now` makes each change of the catalog differ from the one before.
async fn write(world: &World, node: Channel, target: &Target, now: u64) -> Result<()> {
    let keyspace = world.plan.keyspace().to_owned();
    match target {
        Target::Catalog => {
            let split_bytes = Some(SPLIT_BYTES + now);
            let request = UpdateKeyspaceRequest { name: keyspace, split_bytes, ..Default::default() };
            AdminServiceClient::new(node).update_keyspace(request).await?;
        }
        Target::Key(key) => {
            let (wrong_node, timeout_ms) = (WrongNode::Forward.into(), ATTEMPT_TIMEOUT.as_millis().try_into()?);
            let header = RequestHeader { keyspace, wrong_node, timeout_ms, ..Default::default() };
            let request =
                PutRequest { header: Some(header), key: key.clone().into(), value: "x".into(), ..Default::default() };
            KvServiceClient::new(node).put(request).await?;
        }
    }
    Ok(())
}
