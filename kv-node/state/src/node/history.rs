//! Records this node's ticks, use of resources and cluster events, and copies the histories of its neighbours.
//!
//! Invariants: no request waits for this job; a node of an older build is never asked for a history.
//!
//! Not here: storing and merging histories (`observe::activity::history`); queries (`services::activity`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_memory::Class;
use kv_node_base::time::now_ms;
use kv_node_base::version;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::levels;
use kv_proto::pb::admin::v1::{ActivityPoint, ClassMemory, ClusterEvent, EventKind, FetchHistoryRequest, NodeState};
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::disk::node_space;
use super::shared::NodeShared;
use super::status::{cpu_time, resident_bytes, storage_status};
use crate::observe::activity::events::{self, Description};
use crate::observe::activity::history;
use crate::observe::activity::series::TICK_MS;

/// The time after the end of a tick at which every node has closed it.
const CLOSED_MS: u64 = 500;
/// The time after the end of a tick at which the neighbours have copied it. Queries omit younger ticks.
pub const COPIED_MS: u64 = 2000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive polls that must find a node silent before it is reported as down. A busy machine causes
/// shorter silences. Counting polls instead of time also ignores a stall of the observer.
const SILENT_POLLS_MIN: u32 = 5;
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of removed nodes, by descending id, whose histories a restarted node fetches again.
const REMOVED_NODES_MAX: usize = 5;
/// A sample omits a class of the memory account that holds less, which keeps a day of samples small.
const CLASS_BYTES_MIN: u64 = 64 << 10;

/// Runs until cancelled.
pub async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    tokio::join!(
        shared.activity.tick(shared.node(), cancel.clone()),
        cancel.run_until_cancelled(record_events(&shared)),
        cancel.run_until_cancelled(sample_resources(&shared)),
        cancel.run_until_cancelled(copy_histories(&shared)),
    );
}

/// Samples the node's use of resources in the middle of each tick.
async fn sample_resources(shared: &Arc<NodeShared>) {
    // The simulation must not depend on its host.
    if cfg!(feature = "sim") {
        return;
    }
    let mut last = (shared.started, Duration::ZERO);
    loop {
        ticks::sleep(Duration::from_millis(TICK_MS - (now_ms() + TICK_MS / 2) % TICK_MS)).await;
        let Ok((point, cpu)) = shared.blocking(|node| Ok((resources(node), cpu_time().unwrap_or_default()))).await
        else {
            continue;
        };
        let (then, cpu_then) = std::mem::replace(&mut last, (Instant::now(), cpu));
        let millicores = cpu.saturating_sub(cpu_then).as_micros() / then.elapsed().as_millis().max(1);
        shared
            .activity
            .note_resources(&ActivityPoint { cpu_millicores: u64::try_from(millicores).unwrap_or(0), ..point });
    }
}

/// Measures everything but the CPU, whose use is a difference. Blocking.
fn resources(shared: &NodeShared) -> ActivityPoint {
    let storage = storage_status(shared);
    let classes = Class::ALL.into_iter().filter_map(|class| {
        let used_bytes = shared.admission.memory().used(class) as u64;
        (used_bytes >= CLASS_BYTES_MIN).then(|| ClassMemory { name: class.name().to_owned(), used_bytes })
    });
    ActivityPoint {
        resident_bytes: resident_bytes(),
        disk_used_bytes: node_space(shared).map_or(0, |space| space.total.saturating_sub(space.free)),
        log_sync_us: storage.log_sync_us,
        level0_files: storage.level0_files,
        compaction_debt_bytes: storage.compaction_debt_bytes,
        memory_classes: classes.collect(),
        memory_account_limit_bytes: shared.admission.memory().capacity() as u64,
        ..ActivityPoint::default()
    }
}

fn neighbours(shared: &NodeShared) -> BTreeSet<u64> {
    history::neighbours(shared.node().0, &shared.view.load().members().map(|node| node.node_id).collect())
}

/// Turns liveness polls into `down` and `up` events.
#[derive(Default)]
struct OutageDetector {
    /// The consecutive polls that found each node silent. A node that was never alive has no entry, because its outage
    /// began before this node could observe it.
    silent_polls: BTreeMap<u64, u32>,
}

impl OutageDetector {
    fn observe(&mut self, node: u64, is_alive: bool) -> Option<Description> {
        if is_alive {
            let polls = self.silent_polls.insert(node, 0)?;
            return (polls >= SILENT_POLLS_MIN).then(|| ("up", format!("Node {node} responds again")));
        }
        let polls = self.silent_polls.get_mut(&node)?;
        *polls = polls.saturating_add(1);
        (*polls == SILENT_POLLS_MIN).then(|| ("down", format!("Node {node} stopped responding")))
    }
}

async fn record_events(shared: &NodeShared) {
    let own = shared.node().0;
    let record = |(kind, what): Description| {
        let event = ClusterEvent { time_ms: now_ms(), kind: kind.to_owned(), what, observer_node_ids: vec![own] };
        shared.activity.history.lock().record(own, event);
    };
    record(("start", format!("Node {own} started with version {}", version::current())));
    let mut before = shared.view.load_full();
    let mut outages = OutageDetector::default();
    let mut since_us = 0;
    loop {
        ticks::sleep(POLL_INTERVAL).await;
        for node in neighbours(shared) {
            let is_alive = shared.host.context().transport().alive(NodeId(node));
            outages.observe(node, is_alive).into_iter().for_each(record);
        }

        let mut won = shared.host.context().timeline().events(since_us, u64::MAX);
        since_us = won.iter().map(|event| event.ended_us + 1).max().unwrap_or(since_us);
        won.retain(|event| event.kind() == EventKind::Election);
        events::elections(own, &won.iter().map(|event| event.subject).collect()).into_iter().for_each(record);

        // Only the catalog's leader reports changes: a node that catches up would report old changes as new.
        let after = shared.view.load_full();
        let is_leader = shared.host.replica(SYSTEM_SHARD).is_some_and(|replica| replica.is_leader());
        if is_leader && after.catalog().version != before.catalog().version {
            events::catalog_changes(before.catalog(), after.catalog()).into_iter().for_each(record);
        }
        before = after;
    }
}

/// How much of a neighbour's history this node has copied.
#[derive(Clone, Copy)]
struct CopyProgress {
    /// The tick during which the last copy was attempted.
    tick: u64,
    /// Where the next copy starts. `None` until the first copy has succeeded.
    since_ms: Option<u64>,
}

/// Copies from each neighbour as soon as it is alive, and then once per tick.
async fn copy_histories(shared: &NodeShared) {
    let mut progress: BTreeMap<u64, CopyProgress> = BTreeMap::new();
    loop {
        let tick = now_ms().saturating_sub(CLOSED_MS) / TICK_MS;
        let mut copies = Vec::new();
        for node in neighbours(shared) {
            let last = progress.get(&node).copied();
            let is_ready = shared.host.context().transport().known_level(NodeId(node)) >= Some(levels::HISTORY);
            if is_ready && last.is_none_or(|last| last.tick != tick) {
                let since_ms = last.and_then(|last| last.since_ms);
                copies.push(async move {
                    (node, CopyProgress { tick, since_ms: copy(shared, node, since_ms).await.or(since_ms) })
                });
            }
        }
        progress.extend(join_all(copies).await);
        ticks::sleep(POLL_INTERVAL).await;
    }
}

/// Copies a neighbour's history, and returns where to continue. The first copy also recovers the other histories that
/// this node held before it restarted.
async fn copy(shared: &NodeShared, neighbour: u64, since_ms: Option<u64>) -> Option<u64> {
    if since_ms.is_none() {
        for node in held_histories(shared) {
            if node != neighbour {
                fetch(shared, neighbour, node, 0).await?;
            }
        }
    }
    fetch(shared, neighbour, neighbour, since_ms.unwrap_or(0)).await
}

fn held_histories(shared: &NodeShared) -> Vec<u64> {
    let view = shared.view.load();
    let removed = view.catalog().nodes.iter().rev().filter(|node| node.state() == NodeState::Removed);
    let removed = removed.take(REMOVED_NODES_MAX).map(|node| node.node_id);
    [shared.node().0].into_iter().chain(neighbours(shared)).chain(removed).collect()
}

async fn fetch(shared: &NodeShared, holder: u64, node_id: u64, since_ms: u64) -> Option<u64> {
    let response = shared.peers.call(NodeId(holder), FetchHistoryRequest { node_id, since_ms }, FETCH_TIMEOUT).await?;
    let next_since_ms = response.next_since_ms;
    shared.activity.history.lock().merge(node_id, response);
    Some(next_since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_silence_is_reported_as_an_outage() {
        let kinds = |polls: &str| -> Vec<&'static str> {
            let mut outages = OutageDetector::default();
            polls.chars().filter_map(|poll| outages.observe(2, poll == '+')).map(|(kind, _)| kind).collect()
        };
        assert!(kinds("------+-+----+----+").is_empty());
        assert_eq!(kinds("+-----++-+-------"), ["down", "up", "down"]);
    }
}
