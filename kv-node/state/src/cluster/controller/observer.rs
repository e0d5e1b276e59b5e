//! Builds the planner's observation from the nodes' reports, and from what the controller remembers between rounds:
//! downtime, restarts, and the steps that have failed.
//!
//! Not here: fetching the reports (`reports`); the steps in flight (`tasks`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::{Config, live};
use kv_node_base::time::now_ms;
use kv_node_catalog::{Records, view};
use kv_node_planner::controller::downtime::DowntimeTracker;
use kv_node_planner::controller::load::LoadTracker;
use kv_node_planner::controller::observed::{Observed, SplitRefusal};
use kv_node_planner::controller::restarts::RestartTracker;
use kv_node_planner::controller::retention::CommitTracker;
use kv_proto::pb::admin::v1::Shard;
use tokio::time::Instant;

use super::executor::StepOutcome;
use super::reports::Reports;
use crate::cluster::peers::Peers;

/// Balancing waits for this long after a node has failed or returned, so leaders return gradually after a restart.
const CALM_AFTER: Duration = Duration::from_secs(5);

/// How long the balancer skips a shard after a failed leader transfer.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(30);

/// How long a shard is not split after its leader has found that no key divides it.
const SPLIT_BACKOFF: Duration = Duration::from_secs(600);

/// How long a shard is not split by load after its leader had sampled too few requests.
const SAMPLING_BACKOFF: Duration = Duration::from_secs(30);

/// Interval between refreshes of the shard sizes, which also fetch the status of dormant replicas.
const SIZE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The same while a shard has no size, because it is new or its range has changed, and so is neither moved nor merged.
const MISSING_SIZE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The controller waits this many leases for the lease of a leader that it cannot reach.
const LEASE_MARGIN_FACTOR: u128 = 2;

/// The controller's knowledge of the nodes.
pub(super) struct Observer {
    peers: Peers,
    /// The node's configuration at startup.
    config: Arc<Config>,
    reports: Reports,
    last_poll: Instant,
    alive: BTreeSet<u64>,
    /// When `alive` last changed.
    disturbed: Instant,
    /// The shards that had a leader in the last poll, which can report their size.
    led: BTreeSet<u64>,
    downtime: DowntimeTracker,
    /// Kept while this controller is inactive.
    restarts: RestartTracker,
    /// The origin of the times in `restarts`.
    created: Instant,
    loads: LoadTracker,
    commits: CommitTracker,
    /// Shards whose leader could not be moved, and when.
    stuck: BTreeMap<u64, Instant>,
    /// Shards in which no key halves the data, and when that was found.
    unsplittable: BTreeMap<u64, Instant>,
    /// Shards in which no key halves the requests, why, and when that was found.
    split_refusals: BTreeMap<u64, (SplitRefusal, Instant)>,
}

impl Observer {
    pub(super) fn new(peers: Peers, config: Arc<Config>) -> Self {
        let now = Instant::now();
        Self {
            peers,
            config,
            reports: Reports::default(),
            last_poll: now,
            alive: BTreeSet::new(),
            disturbed: now,
            led: BTreeSet::new(),
            downtime: DowntimeTracker::default(),
            restarts: RestartTracker::default(),
            created: now,
            loads: LoadTracker::default(),
            commits: CommitTracker::default(),
            stuck: BTreeMap::new(),
            unsplittable: BTreeMap::new(),
            split_refusals: BTreeMap::new(),
        }
    }

    /// Forgets the observations of this node's previous leadership.
    pub(super) fn take_over(&mut self) {
        self.disturbed = Instant::now();
        self.last_poll = Instant::now();
        self.downtime.forget();
        self.loads = LoadTracker::default();
    }

    /// Abandons the polls in flight, and drops the reports.
    pub(super) async fn stop(&mut self) {
        std::mem::take(&mut self.reports).stop().await;
    }

    /// Makes the next poll fetch all replicas, also the dormant ones.
    pub(super) fn expect_changes(&mut self) {
        self.reports.invalidate();
    }

    /// Returns the number that the next poll will have.
    pub(super) fn next_poll(&self) -> u64 {
        self.reports.next_poll()
    }

    /// Returns whether the observation holds no report that the node made before this poll.
    pub(super) fn is_current(&self, node: u64, poll: u64) -> bool {
        self.reports.is_current(node, poll)
    }

    /// Remembers a step that the planner should not repeat for a while.
    pub(super) fn note(&mut self, outcome: StepOutcome) {
        let now = Instant::now();
        match outcome {
            StepOutcome::Done | StepOutcome::Failed => {}
            StepOutcome::LeaderStayed { shard } => _ = self.stuck.insert(shard, now),
            StepOutcome::NotSplitBySize { shard } => _ = self.unsplittable.insert(shard, now),
            StepOutcome::NotSplitByLoad { shard, why } => _ = self.split_refusals.insert(shard, (why, now)),
        }
    }

    /// Polls the nodes.
    pub(super) async fn observe(&mut self, records: &Records) -> Observed {
        let members = records.nodes.values().filter(|node| view::is_member(node)).map(|node| node.node_id);
        let members: BTreeSet<u64> = members.collect();
        self.reports.sizes.retain(|shard, _| records.shards.contains_key(shard));
        let size_age_max = self.size_age_max(records);
        self.reports.poll(&self.peers, &members, size_age_max).await;
        let mut observed = Observed::new(now_ms(), &self.reports.statuses).with_sizes(&self.reports.sizes);
        self.led = observed.groups.keys().copied().collect();
        if observed.alive != self.alive {
            self.alive.clone_from(&observed.alive);
            self.disturbed = Instant::now();
        }
        observed.calm = self.disturbed.elapsed() >= CALM_AFTER;
        let config = live::apply(&self.config, records.cluster.as_ref().map_or(&[], |cluster| &cluster.settings));
        self.downtime.set_max(config.node_silence_max);
        observed.merge_after_ms = u64::try_from(config.merge_after.as_millis()).unwrap_or(u64::MAX);
        observed.lease_ms =
            u64::try_from(config.election_timeout_max.as_millis() * LEASE_MARGIN_FACTOR).unwrap_or(u64::MAX);
        let passed = std::mem::replace(&mut self.last_poll, Instant::now()).elapsed();
        observed.silent = self.downtime.note(records, &observed.heard, passed);
        observed.held_off = self.restarts.note(&observed.machines, self.created.elapsed());
        self.add_backoffs(&mut observed);
        observed.aged_commits = self.commits.note(records, &observed);
        observed.loads = self.loads.note(records, &observed, passed);
        observed
    }

    fn add_backoffs(&mut self, observed: &mut Observed) {
        self.stuck.retain(|_, since| since.elapsed() < TRANSFER_BACKOFF);
        observed.stuck = self.stuck.keys().copied().collect();
        self.unsplittable.retain(|_, since| since.elapsed() < SPLIT_BACKOFF);
        observed.unsplittable = self.unsplittable.keys().copied().collect();
        self.split_refusals.retain(|_, (why, since)| {
            since.elapsed() < if *why == SplitRefusal::Unknown { SAMPLING_BACKOFF } else { SPLIT_BACKOFF }
        });
        observed.split_refusals = self.split_refusals.iter().map(|(shard, (why, _))| (*shard, *why)).collect();
    }

    /// Returns how old the shard sizes may be. They are costly to measure and change slowly, but must be fresh before an
    /// unreachable node's replicas are replaced.
    fn size_age_max(&self, records: &Records) -> Duration {
        let sizes = &self.reports.sizes;
        let has_size = |shard: &Shard| sizes.get(&shard.shard_id).is_some_and(|(epoch, _)| *epoch >= shard.range_epoch);
        if records.nodes.values().any(|node| node.silence.is_some()) {
            Duration::ZERO
        } else if records.shards.values().all(|shard| has_size(shard) || !self.led.contains(&shard.shard_id)) {
            SIZE_REFRESH_INTERVAL
        } else {
            MISSING_SIZE_REFRESH_INTERVAL
        }
    }
}
