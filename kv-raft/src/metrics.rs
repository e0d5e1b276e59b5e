//! Prometheus metrics for consensus, replication and storage.
//!
//! Invariants: histograms have no key, client or shard label; each handle is looked up once, so recording never takes
//! the metric family's lock.
//!
//! Not here: per-shard gauges, which kv-node derives from [`ReplicaState`](crate::types::ReplicaState) at scrape time.

use std::time::{Duration, Instant};

use kv_net::compression::grpc::BodyHooks;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::timeline::Timeline;

/// 50 us to 13 s: from a cached read to a write that waits out an election.
const STAGE_BUCKETS: u16 = 19;

type StageLabel = [(&'static str, &'static str); 1];

/// The timed stages of a request in this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// A command waits in the proposal queue.
    Queue,
    /// From proposing an entry until all its replies are available.
    Propose,
    /// One group commit of the log: a write and its fsync.
    Fsync,
    /// From sending entries to a follower until it has them on disk.
    Replicate,
    /// From proposing an entry until a quorum has stored it.
    Commit,
    /// Applying one chunk of entries.
    Apply,
    /// From requesting a read until its view is available.
    Read,
}

/// The bytes of one kind of traffic before and after compression. Uncompressed messages count equally in both.
#[derive(Clone, Debug, Default)]
pub struct CompressionMetrics {
    input: Counter,
    output: Counter,
}

impl CompressionMetrics {
    /// Registers both counters. `traffic` describes the messages in their help.
    #[must_use]
    pub fn new(registry: &mut Registry, prefix: &str, traffic: &str) -> Self {
        let metrics = Self::default();
        for (name, when, counter) in [("input", "before", &metrics.input), ("output", "after", &metrics.output)] {
            let help = format!("Bytes of {traffic}, {when} compression");
            registry.register(format!("{prefix}_compression_{name}_bytes"), help, counter.clone());
        }
        metrics
    }

    /// Counts a message.
    pub fn count(&self, input_bytes: usize, output_bytes: usize) {
        self.input.inc_by(input_bytes as u64);
        self.output.inc_by(output_bytes as u64);
    }
}

impl BodyHooks for CompressionMetrics {
    fn record(&self, input_bytes: usize, output_bytes: usize) {
        self.count(input_bytes, output_bytes);
    }
}

/// The kind of request that waits for a transaction's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWaiter {
    /// A read or a watch.
    Read,
    /// A write, or the prepare step of another transaction.
    Write,
}

/// Records a wait when it is dropped, so that a wait that times out counts too.
#[derive(Debug)]
#[must_use = "the wait ends when the timer is dropped"]
pub struct WaitTimer<'m> {
    histogram: &'m Histogram,
    since: Instant,
}

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        self.histogram.observe(self.since.elapsed().as_secs_f64());
    }
}

/// The crate's metric handles, registered once per process.
#[derive(Debug)]
pub struct RaftMetrics {
    queue: Histogram,
    propose: Histogram,
    fsync: Histogram,
    replicate: Histogram,
    commit: Histogram,
    apply: Histogram,
    read: Histogram,
    read_lock_waits: Histogram,
    write_lock_waits: Histogram,
    /// Recent individual events, for explaining slow requests.
    pub timeline: Timeline,
    /// Entries proposed to Raft.
    pub proposals: Counter,
    /// Commands in proposed entries.
    pub commands: Counter,
    /// Commands refused because a queue was full.
    pub overloaded: Counter,
    /// Writes that waited for flow control.
    pub paced_writes: Counter,
    /// Writes that flow control could not admit in time.
    pub rejected_paced_writes: Counter,
    /// Uncached keys that were read ahead.
    pub read_ahead_keys: Counter,
    /// ReadIndex rounds. Each serves all reads that were waiting.
    pub read_rounds: Counter,
    /// ReadIndex rounds that fell back to openraft because the voters' stored votes did not confirm the leader.
    pub consensus_read_rounds: Counter,
    /// Links established to other nodes.
    pub links_opened: Counter,
    /// Frames sent to other nodes.
    pub frames_sent: Counter,
    /// Transport messages sent, each a batch of frames.
    pub messages_sent: Counter,
    /// Bytes of the frames sent, except the catalog's.
    pub compression: CompressionMetrics,
    /// Bytes of snapshots sent.
    pub snapshot_bytes_sent: Counter,
    /// Bytes of snapshots received.
    pub snapshot_bytes_received: Counter,
    /// Interrupted incoming snapshot transfers that were resumed.
    pub snapshots_resumed: Counter,
    /// Snapshots installed here.
    pub snapshots_installed: Counter,
    /// Log bytes retained beyond the normal limit for replicas that are catching up.
    pub log_bytes_held: Gauge,
    /// Shards hibernated by a leader on this node.
    pub hibernations: Counter,
    /// Replicas woken here.
    pub wakes: Counter,
    /// Keys that expired and were removed by their leader here.
    pub expired: Counter,
    /// Elections this node's replicas won.
    pub elections_won: Counter,
    /// Elections started before the election timeout.
    pub early_elections: Counter,
    /// Peers that this node began to suspect.
    pub peer_suspicions: Counter,
    /// Replica checksums computed on this node.
    pub checks: Counter,
    /// Consistency checks led by this node in which all replicas matched.
    pub checks_equal: Counter,
    /// Consistency checks led by this node in which replicas differed.
    pub checks_differing: Counter,
}

impl RaftMetrics {
    /// Registers all families.
    #[must_use]
    pub fn new(registry: &mut Registry) -> Self {
        let histogram = || Histogram::new(exponential_buckets(50e-6, 2.0, STAGE_BUCKETS));
        let stages = Family::<StageLabel, Histogram>::new_with_constructor(histogram);
        registry.register_with_unit("kv_stage", "Time spent in each stage of a request", Unit::Seconds, stages.clone());
        let stage = |name| stages.get_or_create(&[("stage", name)]).clone();
        let lock_waits = Family::<StageLabel, Histogram>::new_with_constructor(histogram);
        let help = "Time that a blocked request waited for the locks of cross-shard transactions";
        registry.register_with_unit("kv_transaction_lock_wait", help, Unit::Seconds, lock_waits.clone());
        let lock_wait = |waiter| lock_waits.get_or_create(&[("waiter", waiter)]).clone();
        let log_bytes_held = Gauge::default();
        let help = "Raft log bytes retained beyond the normal limit for replicas that are catching up";
        registry.register_with_unit("kv_log_held", help, Unit::Bytes, log_bytes_held.clone());
        let compression = CompressionMetrics::new(registry, "kv_raft", "Raft requests sent for data shards");
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        Self {
            queue: stage("queue"),
            propose: stage("propose"),
            fsync: stage("fsync"),
            replicate: stage("replicate"),
            commit: stage("commit"),
            apply: stage("apply"),
            read: stage("read"),
            read_lock_waits: lock_wait("read"),
            write_lock_waits: lock_wait("write"),
            timeline: Timeline::default(),
            proposals: counter("kv_proposals", "Log entries proposed to Raft"),
            commands: counter("kv_commands", "Commands in proposed entries"),
            overloaded: counter("kv_proposals_overloaded", "Commands refused because a queue was full"),
            paced_writes: counter("kv_flow_paced_writes", "Writes that waited for flow control at this leader"),
            rejected_paced_writes: counter(
                "kv_flow_rejected_writes",
                "Writes that flow control could not admit in time",
            ),
            read_ahead_keys: counter(
                "kv_read_ahead_keys",
                "Uncached keys that were read ahead for entries and batches",
            ),
            read_rounds: counter(
                "kv_read_rounds",
                "ReadIndex rounds, in which a leader contacts a quorum or a follower contacts its leader",
            ),
            consensus_read_rounds: counter(
                "kv_read_rounds_by_consensus",
                "ReadIndex rounds that fell back to Raft heartbeats because stored votes did not confirm the \
                 leader",
            ),
            links_opened: counter("kv_links_opened", "Raft connections established to other nodes"),
            frames_sent: counter("kv_frames_sent", "Raft frames sent to other nodes"),
            messages_sent: counter("kv_messages_sent", "Transport messages sent, each a batch of Raft frames"),
            snapshot_bytes_sent: counter("kv_snapshot_sent_bytes", "Bytes of snapshots sent"),
            snapshot_bytes_received: counter("kv_snapshot_received_bytes", "Bytes of snapshots received"),
            snapshots_resumed: counter("kv_snapshots_resumed", "Interrupted snapshot transfers that were resumed"),
            snapshots_installed: counter("kv_snapshots_installed", "Snapshots installed"),
            log_bytes_held,
            compression,
            hibernations: counter("kv_hibernations", "Idle shards hibernated by a leader on this node"),
            wakes: counter("kv_wakes", "Replicas woken from hibernation on this node"),
            expired: counter("kv_keys_expired", "Expired keys removed by a leader on this node"),
            elections_won: counter("kv_elections_won", "Elections won by replicas of this node"),
            early_elections: counter("kv_early_elections", "Elections started because a leader's connections closed"),
            peer_suspicions: counter("kv_peer_suspicions", "Times that a peer's connections closed and did not reopen"),
            checks: counter("kv_replica_checks", "Replica checksums computed on this node"),
            checks_equal: counter("kv_replica_checks_equal", "Consistency checks in which all replicas matched"),
            checks_differing: counter("kv_replica_checks_differing", "Consistency checks in which replicas differed"),
        }
    }

    /// Records the duration of a stage that started at `since`.
    pub fn observe(&self, stage: Stage, since: Instant) {
        self.observe_duration(stage, since.elapsed());
    }

    /// Records the duration of a stage.
    pub fn observe_duration(&self, stage: Stage, taken: Duration) {
        self.stage(stage).observe(taken.as_secs_f64());
    }

    pub(crate) fn time_lock_wait(&self, waiter: LockWaiter) -> WaitTimer<'_> {
        let histogram = match waiter {
            LockWaiter::Read => &self.read_lock_waits,
            LockWaiter::Write => &self.write_lock_waits,
        };
        WaitTimer { histogram, since: Instant::now() }
    }

    fn stage(&self, stage: Stage) -> &Histogram {
        match stage {
            Stage::Queue => &self.queue,
            Stage::Propose => &self.propose,
            Stage::Fsync => &self.fsync,
            Stage::Replicate => &self.replicate,
            Stage::Commit => &self.commit,
            Stage::Apply => &self.apply,
            Stage::Read => &self.read,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_and_counters_appear_under_their_published_names() {
        let mut registry = Registry::default();
        let metrics = RaftMetrics::new(&mut registry);
        metrics.observe_duration(Stage::Fsync, Duration::from_millis(1));
        metrics.proposals.inc();
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for name in ["kv_stage_seconds_count{stage=\"fsync\"} 1", "kv_proposals_total 1", "stage=\"read\""] {
            assert!(text.contains(name), "{name} is missing from:\n{text}");
        }
    }
}
