//! Monitors the lag of standby keyspaces for the node's status and metrics. A standby's replication state is one of its
//! keys, so the leader of the shard with that key reads it.
//!
//! Invariants: the state is read again only after its shard has changed, so an idle shard stays hibernated; a node
//! without standbys sends no request.
//!
//! Not here: when a lag is a problem (kv-view, `doctor::standbys`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use kv_backup::standby::is_standby;
use kv_client::Client;
use kv_client::latest::as_maintenance;
use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_node_catalog::view::{layout, serves};
use kv_node_state::node::NodeShared;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::pb::admin::v1::StandbyStatus;
use kv_proto::timestamp::Timestamp;
use kv_proto::{bookmark, keys};
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use crate::own_client;

const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// How many states are read concurrently.
const CONCURRENT_READS_MAX: usize = 8;

/// A standby keyspace under one link. A state that was written under another link says nothing about it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Standby {
    keyspace_id: u32,
    name: String,
    link: u64,
}

/// The last read of a standby's state.
#[derive(Clone, Copy)]
struct Reading {
    /// The shard with the state, and its last commit before the read.
    covered: (ShardId, Timestamp),
    reached_ms: Option<u64>,
    first_read_ms: u64,
}

/// Keeps [`NodeShared::standbys`] up to date until cancelled.
pub fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut client = None;
        cancel.run_until_cancelled(as_maintenance(monitor(&shared, &mut client))).await;
        if let Some(client) = client {
            client.close().await;
        }
    })
}

/// Waits for the first standby, creates the client, and then reads the states in rounds.
async fn monitor(shared: &NodeShared, client: &mut Option<Client>) {
    while led_here(shared).is_empty() {
        ticks::sleep(ROUND_INTERVAL).await;
    }
    let client: &Client = match own_client::create(shared) {
        Ok(created) => client.insert(created),
        Err(error) => return log::warn!(%error, "cannot create the client that monitors standby keyspaces"),
    };
    let mut readings = BTreeMap::<Standby, Reading>::new();
    loop {
        let mut reads = Vec::new();
        for (standby, covered) in led_here(shared) {
            let last = readings.remove(&standby);
            reads.push(refresh(client, standby, covered, last));
        }
        let refreshed: Vec<_> = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX).collect().await;
        readings = refreshed.into_iter().flatten().collect();
        *shared.standbys.lock() = readings.iter().map(|(standby, reading)| status(standby, reading)).collect();
        ticks::sleep(ROUND_INTERVAL).await;
    }
}

/// Returns the standbys whose state is in a shard that this node leads, with that shard and its last commit.
fn led_here(shared: &NodeShared) -> Vec<(Standby, (ShardId, Timestamp))> {
    let view = shared.view.load();
    let led = view.catalog().keyspaces.iter().filter(|keyspace| serves(keyspace)).filter_map(|keyspace| {
        let link = keyspace.link.as_ref().filter(|link| is_standby(link))?;
        let key = keys::encode(KeyspaceId(keyspace.keyspace_id), layout(keyspace), bookmark::KEY);
        let shard = view.shard_of_key(&key)?.id();
        let replica = shared.host.replica(shard).filter(|replica| replica.is_leader())?;
        let standby = Standby { keyspace_id: keyspace.keyspace_id, name: keyspace.name.clone(), link: link.number };
        Some((standby, (shard, replica.last_commit())))
    });
    led.collect()
}

/// Reads a state unless `last` is current. If the read fails, `last` stays, and its lag grows.
async fn refresh(
    client: &Client,
    standby: Standby,
    covered: (ShardId, Timestamp),
    last: Option<Reading>,
) -> Option<(Standby, Reading)> {
    if last.is_none_or(|last| last.covered != covered)
        && let Ok(entry) = client.keyspace(standby.name.as_str()).get(bookmark::KEY).await
    {
        let reached_ms = entry.and_then(|entry| bookmark::reached(&entry.value, standby.link)).map(Timestamp::millis);
        let first_read_ms = last.map_or_else(now_ms, |last| last.first_read_ms);
        return Some((standby, Reading { covered, reached_ms, first_read_ms }));
    }
    Some((standby, last?))
}

fn status(standby: &Standby, reading: &Reading) -> StandbyStatus {
    StandbyStatus {
        keyspace: standby.name.clone(),
        reached_ms: reading.reached_ms,
        lag_ms: now_ms().saturating_sub(reading.reached_ms.unwrap_or(reading.first_read_ms)),
    }
}
