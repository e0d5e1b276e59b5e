//! Builds this node's status report for the admin API and the controller: resources, peers, clock and replicas.
//!
//! Not here: the status of one replica (`cluster::host::report`), the disk monitor (`disk`).

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::stalls;
use kv_node_base::time::now_ms;
use kv_node_base::version;
use kv_proto::ids::Epoch;
use kv_proto::pb::admin::v1::{
    EtcdWatches, GetNodeStatusRequest, NodeStatus, PeerStatus, RefusedProcess, ReplicaStatus, StalledJob, StorageStatus,
};
use kv_proto::pb::raft::v1::{FetchStatusRequest, FetchStatusResponse};
use kv_proto::phrases::REWRITE_JOB;
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::{Listing, Replica};
use kv_raft::transport::{FitnessReport, PeerState, Refused};

use super::disk::node_space;
use super::resources::node_resources;
use super::shared::NodeShared;
use crate::cluster::host::distance::too_far;
use crate::cluster::host::report::replica_status;

/// A peer's clock sample is ignored once it is this old.
pub(super) const CLOCK_AGE_MAX: Duration = Duration::from_secs(5);

/// Clock ticks per second in /proc, fixed on every Linux that matters.
const TICKS_PER_SECOND: f64 = 100.0;

const PAGE_BYTES: u64 = 4096;

/// Returns the node's status. Blocking: reads /proc and queries sizes from storage.
#[must_use]
pub fn node_status(shared: &Arc<NodeShared>, asked: GetNodeStatusRequest) -> NodeStatus {
    // Before the view, whose version must include the change that has cleared the mark.
    let is_restored = Some(shared.restore_mark.is_set());
    let view = shared.view.load();
    let peers = shared.host.context().transport().peers();
    let process = Process::read();
    let (disk_total_bytes, disk_free_bytes) = node_space(shared).map_or((0, 0), |space| (space.total, space.free));
    let may_not_lead = shared.host.may_not_lead();
    let transport = shared.host.context().transport();
    let FitnessReport { unfitness, probation_ms } = transport.fitness_report(shared.node());
    NodeStatus {
        node_id: shared.node().0,
        version: version::current().to_owned(),
        uptime_seconds: shared.started.elapsed().as_secs(),
        unclean_restarts_ms: shared.unclean_restarts_ms.clone(),
        is_restored,
        unfitness,
        probation_ms,
        container: shared.config.container.clone(),
        resident_bytes: process.resident_bytes,
        processor_seconds: process.cpu_seconds(),
        disk_total_bytes,
        disk_free_bytes,
        disk_forecast: *shared.forecast.lock(),
        in_memory: shared.config.is_in_memory(),
        // Simulated nodes share one process, and so its record of failures.
        stalled_jobs: if cfg!(feature = "sim") { Vec::new() } else { stalled_jobs(shared) },
        read_only: shared.is_read_only(),
        disk_level: shared.disk_level(shared.node()).into(),
        clock_offset_ms: furthest_clock(&peers),
        may_lead: may_not_lead.is_none(),
        may_not_lead_reason: may_not_lead.unwrap_or_default(),
        // Other nodes rely on this version after a crash of this one.
        catalog_version: view.version().min(shared.current.saved_version()),
        peers: peers
            .iter()
            .map(|peer| peer_status(peer, transport.fitness_report(peer.node), &shared.config))
            .collect(),
        replicas: if asked.brief {
            Vec::new()
        } else {
            replica_statuses(shared, &shared.host.replicas(), !asked.without_sizes)
        },
        pid: u64::from(std::process::id()),
        data_dir: shared.config.data_dir.display().to_string(),
        disk_free_min_bytes: shared.disk_free_min(),
        refused: transport.refused().into_iter().map(refused).collect(),
        known_feature_level: shared.config.known_feature_level,
        noted_feature_level: shared.host.context().data().noted_level(),
        encryption: super::rewrites::reencryption::status(shared, !asked.brief && !asked.without_sizes),
        is_secured: shared.keyring.connector().is_set(),
        unknown_callers: shared.anonymous_clients.recent().iter().map(ToString::to_string).collect(),
        certificate_expires_ms: shared.keyring.expires_ms(),
        key_files_problem: shared.keyring.problem(),
        is_open: !shared.config.listen.ip().is_loopback() && !view.access().is_required(),
        given_up_node_ids: transport.given_up().into_iter().map(|node| node.0).collect(),
        cores: std::thread::available_parallelism().map_or(0, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX)),
        consumers: if asked.brief || asked.without_sizes { Vec::new() } else { shared.consumers.lock().clone() },
        unmonitored_consumer_keyspaces: if asked.brief || asked.without_sizes {
            Vec::new()
        } else {
            shared.unmonitored_consumer_keyspaces.lock().clone()
        },
        standbys: if asked.brief || asked.without_sizes { Vec::new() } else { shared.standbys.lock().clone() },
        etcd_watches: (!asked.brief)
            .then(|| EtcdWatches { counts: shared.etcd_watches.lock().clone().into_iter().collect() }),
        worker_threads: u32::try_from(shared.config.worker_threads()).unwrap_or(u32::MAX),
        election_timeout_max_ms: u64::try_from(shared.config.election_timeout_max.as_millis()).unwrap_or(u64::MAX),
        cores_used: shared.host.context().cores_used(),
        // The controller's frequent polls do not need the limits, and the simulation must not depend on its host.
        resources: (!asked.brief && !asked.without_sizes && !cfg!(feature = "sim")).then(|| node_resources(shared)),
        storage: (!asked.brief && !asked.without_sizes && !cfg!(feature = "sim")).then(|| storage_status(shared)),
    }
}

/// Returns the node's status for the controller, without the dormant replicas that it already knows. Blocking.
#[must_use]
pub fn status_since(shared: &Arc<NodeShared>, asked: FetchStatusRequest) -> FetchStatusResponse {
    let Listing { replicas, version } = shared.host.context().replicas_since(asked.have_replicas_version);
    let status = NodeStatus {
        replicas: replica_statuses(shared, &replicas, !asked.without_sizes),
        ..node_status(shared, GetNodeStatusRequest { brief: true, without_sizes: true })
    };
    FetchStatusResponse { status: Some(status), replicas_version: version }
}

/// Returns the background jobs that make no progress. Doctor, the webhook and the metrics all use this list.
#[must_use]
pub fn stalled_jobs(shared: &NodeShared) -> Vec<StalledJob> {
    let mut jobs = stalls::current();
    if let Some(stall) = shared.rewrites.status().stall {
        let time = Duration::from_millis(now_ms().saturating_sub(stall.since_ms));
        if time >= stalls::STALL_TIME_MIN && jobs.iter().all(|job| job.name != REWRITE_JOB) {
            jobs.push(StalledJob {
                name: REWRITE_JOB.to_owned(),
                stalled_seconds: time.as_secs(),
                reason: stall.reason,
            });
        }
    }
    jobs
}

/// Reports how well the disk keeps up. Blocking: takes RocksDB's mutex.
pub(super) fn storage_status(shared: &NodeShared) -> StorageStatus {
    let context = shared.host.context();
    let compactions = context.data().compaction_stats();
    let rates = context.transport().write_rates(shared.node()).unwrap_or_default();
    StorageStatus {
        log_sync_us: u64::try_from(context.log().typical_sync_time().as_micros()).unwrap_or(u64::MAX),
        level0_files: compactions.level0_files,
        compaction_debt_bytes: compactions.debt_bytes,
        paced_bytes_per_second: rates.regular.map_or(0, NonZeroU64::get),
        bulk_bytes_per_second: rates.bulk.map_or(0, NonZeroU64::get),
        is_stalled: compactions.is_stalled,
        blob_garbage_bytes: if shared.is_read_only() { context.data().blob_stats().garbage_bytes } else { 0 },
    }
}

fn replica_statuses(shared: &NodeShared, replicas: &[Arc<Replica>], sizes: bool) -> Vec<ReplicaStatus> {
    let view = shared.view.load();
    let epoch = |shard| view.shard(shard).map_or(Epoch(0), |info| info.epoch());
    let transport = shared.host.context().transport();
    let data = shared.host.context().data();
    let now = Timestamp::from_millis(now_ms());
    let status = |replica: &Arc<Replica>| {
        let mut state = if sizes { replica.status() } else { replica.standing() };
        // A follower's progress is invalid once its node was restored from an older copy.
        state.followers.retain(|follower| !transport.is_refused(follower.node));
        let keeps_history = sizes && data.keeps_history(replica.shard(), now);
        let full_node_ids =
            view.shard(replica.shard()).map_or_else(Vec::new, |shard| shared.full_nodes(shard, replica));
        state.no_quorum |= shared.is_stopped_by_disks(replica);
        ReplicaStatus {
            keeps_history,
            full_node_ids,
            ..replica_status(&state, shared.node().0, epoch(replica.shard()))
        }
    };
    replicas.iter().map(status).collect()
}

/// The largest offset of a peer's wall clock that is still current, in milliseconds.
fn furthest_clock(peers: &[PeerState]) -> i64 {
    let is_current =
        |peer: &&PeerState| peer.is_clock_compared && peer.last_heard.is_some_and(|heard| heard < CLOCK_AGE_MAX);
    let offsets = peers.iter().filter(is_current).map(|peer| peer.clock_offset_ms);
    offsets.max_by_key(|offset| offset.unsigned_abs()).unwrap_or(0)
}

fn peer_status(peer: &PeerState, fitness: FitnessReport, config: &Config) -> PeerStatus {
    let heard = peer.last_heard.map_or(u64::MAX, |heard| u64::try_from(heard.as_millis()).unwrap_or(u64::MAX));
    PeerStatus {
        node_id: peer.node.0,
        connected: peer.connected,
        last_heard_ms: heard,
        round_trip_us: peer.round_trip.map_or(0, |way| u64::try_from(way.as_micros()).unwrap_or(u64::MAX)),
        too_far: peer.round_trip.and_then(|way| too_far(config, way)).unwrap_or_default(),
        unfitness: fitness.unfitness,
        probation_ms: fitness.probation_ms,
    }
}

fn refused(Refused { node, address, why, help }: Refused) -> RefusedProcess {
    RefusedProcess { node_id: node.0, address, why, help }
}

/// Returns the CPU time that this process has used, if available.
pub(super) fn cpu_time() -> Option<Duration> {
    let seconds = Process::read().cpu_seconds();
    (seconds > 0.0).then(|| Duration::from_secs_f64(seconds))
}

/// Returns the resident set size of this process.
#[must_use]
pub fn resident_bytes() -> u64 {
    Process::parse(&read_proc("/proc/self/statm"), "").resident_bytes
}

fn read_proc(path: &str) -> String {
    if cfg!(feature = "sim") { String::new() } else { std::fs::read_to_string(path).unwrap_or_default() }
}

/// This process's resource use from /proc; zero where unavailable, and in the deterministic simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Process {
    pub(crate) resident_bytes: u64,
    /// CPU time in user mode.
    pub user_seconds: f64,
    /// CPU time in the kernel.
    pub system_seconds: f64,
}

impl Process {
    /// Reads the current values.
    pub fn read() -> Self {
        Self::parse(&read_proc("/proc/self/statm"), &read_proc("/proc/self/stat"))
    }

    fn parse(statm: &str, stat: &str) -> Self {
        let pages: u64 = statm.split_whitespace().nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
        // The process name may contain parentheses and spaces, so fields are counted from the last closing parenthesis.
        let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
        let ticks = |at: usize| fields.split_whitespace().nth(at).and_then(|ticks| ticks.parse().ok()).unwrap_or(0_u64);
        Self {
            resident_bytes: pages * PAGE_BYTES,
            user_seconds: ticks(11) as f64 / TICKS_PER_SECOND,
            system_seconds: ticks(12) as f64 / TICKS_PER_SECOND,
        }
    }

    fn cpu_seconds(self) -> f64 {
        self.user_seconds + self.system_seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_cpu_time_are_parsed_for_any_process_name() {
        let stat = "7 (a b) (c) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 9 0 100 1000 20";
        let process = Process::parse("5000 1000 300 1 0 200 0\n", stat);
        assert_eq!(process, Process { resident_bytes: 4_096_000, user_seconds: 2.5, system_seconds: 0.5 });
        assert_eq!(Process::parse("", ""), Process::default());
    }
}
