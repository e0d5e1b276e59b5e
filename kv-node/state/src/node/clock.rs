//! Compares this node's clock with those of its peers and applies the result: the node's time, and whether it may lead.
//!
//! Not here: the decision (`host/clocks`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::log;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::{Clock, TimeBasis};
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use super::status::CLOCK_AGE_MAX;
use crate::cluster::host::clocks::{ClockVerdict, Comparison};
use crate::observe::readiness::Check;

/// Between comparisons, and so about how long it takes to follow a step that the peers confirm.
const COMPARE_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between scans of all replicas for the newest commit. In between, only awake replicas can raise it.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until cancelled.
pub async fn watch_clock(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let transport = shared.host.context().transport();
    let mut compared = transport.watch_clocks();
    let mut catalog = shared.current.watch();
    let mut verdict = ClockVerdict::Open;
    let mut answering = 0;
    let mut answering_since = Instant::now();
    let mut agreed_at = Instant::now();
    let mut data_commit = Timestamp(0);
    let mut scanned_at = Instant::now();
    loop {
        let peers = transport.clock_samples(CLOCK_AGE_MAX);
        if std::mem::replace(&mut answering, peers.len()) != peers.len() {
            answering_since = Instant::now();
        }
        let catalog_commit = Timestamp(shared.view.load().version());
        let is_healthy = verdict == ClockVerdict::Trusted && !shared.host.has_shard_ahead();
        if is_healthy && scanned_at.elapsed() < FULL_SCAN_INTERVAL {
            data_commit = data_commit.max(newest_data_commit(&shared.host.context().awake()));
        } else {
            data_commit = newest_data_commit(&shared.host.replicas());
            scanned_at = Instant::now();
        }
        let comparison = Comparison {
            own: shared.clock.sample(),
            peers: &peers,
            members: members(&shared),
            unchanged_for: answering_since.elapsed(),
            since_agreement: agreed_at.elapsed(),
            not_before: shared.clock.origin_at(catalog_commit),
            newest_commit: shared.clock.origin_at(data_commit.max(catalog_commit)),
            max_offset: shared.config.clock_offset_max,
        };
        if comparison.is_own_clock_agreed() {
            agreed_at = Instant::now();
        }
        // In this order, so that a node that may lead has a time.
        set_basis(&shared.clock, comparison.basis(), comparison.max_offset);
        verdict = comparison.verdict(verdict);
        let check = match &verdict {
            ClockVerdict::Off(why) => Check::Warned(format!("refuses to lead: {why}")),
            ClockVerdict::Open | ClockVerdict::Trusted => Check::Passed,
        };
        shared.readiness.set("clock", check);
        shared.host.set_clock(verdict.clone());
        shared.host.set_has_shard_ahead(shared.clock.excess(data_commit).is_some());
        tokio::select! {
            () = cancel.cancelled() => return,
            () = ticks::sleep(COMPARE_INTERVAL) => {}
            Ok(()) = compared.changed() => {}
            // The catalog may show that there is no peer to wait for.
            Ok(()) = catalog.changed(), if verdict == ClockVerdict::Open => {}
        }
    }
}

/// Counts the nodes whose clocks can be compared. Nodes that `unsafe-recover-shard` excluded never respond again.
fn members(shared: &NodeShared) -> usize {
    let given_up = shared.host.context().transport().given_up();
    shared.view.load().members().filter(|node| !given_up.contains(&NodeId(node.node_id))).count()
}

/// The newest commit of the data shards among `replicas`; 0 if there is none.
fn newest_data_commit(replicas: &[Arc<Replica>]) -> Timestamp {
    let newest = replicas.iter().filter(|replica| replica.shard() != SYSTEM_SHARD).map(|replica| replica.last_commit());
    newest.max().unwrap_or(Timestamp(0))
}

/// Sets the basis and logs the changes that an operator should be able to find.
fn set_basis(clock: &Clock, basis: TimeBasis, max_offset: Duration) {
    let before = clock.basis();
    clock.set_basis(basis);
    if let Some((old, new)) = before.origin().zip(basis.origin())
        && u128::from(old.abs_diff(new)) > max_offset.as_millis()
    {
        log::info!(step_ms = new.saturating_sub(old), "the node's time follows a step of the clocks");
    }
    if std::mem::discriminant(&before) == std::mem::discriminant(&basis) {
        return;
    }
    match basis {
        TimeBasis::Unknown => log::info!("the node has no time until its peers confirm one"),
        TimeBasis::Assumed(_) => log::info!("no peer is reachable: the node uses its unconfirmed wall clock"),
        TimeBasis::SingleNode(_) => {}
        TimeBasis::Wall(_) => log::info!("the wall clock is confirmed"),
        TimeBasis::Monotonic(_) => log::info!("the wall clock is off: the node uses the cluster's time"),
    }
}
