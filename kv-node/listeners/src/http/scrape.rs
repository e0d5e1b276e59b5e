//! Renders `/metrics`: the registered counters, plus gauges of the node and its replicas that are sampled at scrape
//! time.
//!
//! Not here: updating the counters (`observe::metrics`, `kv_raft::metrics`).

use std::fmt;
use std::sync::atomic::AtomicU64;

use kv_memory::{Account, Class};
use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_node_state::node::{NodeShared, disk, disk_usage, status};
use kv_proto::pb::admin::v1::{Catalog, ConsumerStatus, StandbyStatus, UnfitCause};
use kv_raft::types::{ReplicaState, Role};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

type ShardLabel = [(&'static str, String); 1];
type RoleLabels = [(&'static str, String); 2];
type ByShard = Family<ShardLabel, Gauge>;

/// Maximum number of shards whose CPU load is exported.
const LOADS_MAX: usize = 32;

/// Returns all metrics in the OpenMetrics text format.
pub(super) fn text(counted: &Registry, node: Option<&NodeShared>) -> String {
    let mut text = String::new();
    if let Err(error) = write(&mut text, counted, node) {
        log::warn!(%error, "cannot encode the metrics");
    }
    text
}

fn write(text: &mut String, counted: &Registry, node: Option<&NodeShared>) -> fmt::Result {
    encode_registry(text, counted)?;
    if let Some(node) = node {
        let mut now = Registry::default();
        of_node(&mut now, node);
        of_fitness(&mut now, node);
        of_memory(&mut now, node.admission.memory());
        of_caches(&mut now, node);
        of_compactions(&mut now, node);
        of_disk_usage(&mut now, node);
        of_expiry(&mut now, node);
        let replicas = node.host.replicas();
        let states = replicas.iter().map(|replica| {
            let state = replica.status();
            ReplicaState { no_quorum: state.no_quorum || node.is_stopped_by_disks(replica), ..state }
        });
        let states: Vec<ReplicaState> = states.collect();
        of_replicas(&mut now, &states);
        of_loads(&mut now, &states);
        of_consumers(&mut now, &node.consumers.lock());
        of_standbys(&mut now, &node.standbys.lock());
        of_backups(&mut now, node.view.load().catalog());
        encode_registry(text, &now)?;
    }
    encode_eof(text)
}

fn of_node(now: &mut Registry, node: &NodeShared) {
    let (requests, bytes) = node.admission.held();
    gauge(now, "kv_requests_in_flight", "Requests in flight on this node", requests);
    gauge(now, "kv_request_in_flight_bytes", "Total bytes of the requests in flight on this node", bytes);
    let help = "Bytes of responses that clients have not read yet";
    gauge(now, "kv_unread_answer_bytes", help, node.admission.held_answers());
    gauge(now, "kv_read_only", "1 while the node is read-only", node.admission.read_only().is_some().into());
    gauge(now, "kv_ready", "1 while the node is ready", node.readiness.is_ready().into());
    gauge(now, "kv_may_lead", "0 while the node declines leadership", node.host.may_not_lead().is_none().into());
    gauge(now, "kv_catalog_version", "Version of this node's copy of the catalog", node.view.load().version());
    gauge(now, "kv_stalled_jobs", "Background jobs that make no progress", status::stalled_jobs(node).len() as u64);
    if let Some(encryption) = node.encryption.status() {
        let help = "Size of the files that encryption at rest must still rewrite";
        gauge(now, "kv_encryption_pending_bytes", help, encryption.pending_bytes);
    }
    let expires = node.keyring.expires_ms();
    if expires > 0 {
        let left = expires.saturating_sub(now_ms()) / 1000;
        gauge(now, "kv_certificate_expiry_seconds", "Time until the client-facing TLS certificate expires", left);
    }
    let help = "Free disk space below which the node becomes read-only";
    gauge(now, "kv_disk_free_min_bytes", help, node.disk_free_min());
    let account = node.host.context().data().disk();
    gauge(
        now,
        "kv_disk_reserved_bytes",
        "Disk space that accepted deletions have yet to fill",
        account.reserved_bytes(),
    );
    let help = "Replicas that lack the disk space for a committed log entry";
    gauge(now, "kv_disk_waiting_replicas", help, account.waits().len() as u64);
    if let Some(days) = node.forecast.lock().and_then(|forecast| forecast.days_min) {
        let help = "Time until the disk is full at the faster observed growth rate; absent while usage is not growing";
        gauge(now, "kv_disk_full_in_seconds", help, u64::from(days) * 24 * 3600);
    }
    if let Ok(space) = disk::node_space(node) {
        gauge(now, "kv_disk_free_bytes", "Free space on the file system of the data directory", space.free);
        gauge(now, "kv_disk_total_bytes", "Size of the file system of the data directory", space.total);
    }
}

fn of_fitness(now: &mut Registry, node: &NodeShared) {
    let unfit = Family::<[(&str, &str); 1], Gauge>::default();
    now.register("kv_unfit", "1 while the node is unfit to lead, by cause", unfit.clone());
    let current = node.host.context().transport().fitness(node.node()).cause;
    for cause in UnfitCause::ALL {
        unfit.get_or_create(&[("cause", cause.label())]).set((current == Some(cause)).into());
    }
}

fn of_memory(now: &mut Registry, account: &Account) {
    let used = Family::<[(&str, &str); 1], Gauge>::default();
    now.register("kv_memory_account_bytes", "Memory that is reserved for work in progress, by class", used.clone());
    for class in Class::ALL {
        used.get_or_create(&[("class", class.name())]).set(signed(account.used(class) as u64));
    }
    let help = "Size of the memory account, which all classes share";
    gauge(now, "kv_memory_account_limit_bytes", help, account.capacity() as u64);
    gauge(now, "kv_memory_account_waiters", "Reservations that wait for memory", account.waiting() as u64);
}

fn of_caches(now: &mut Registry, node: &NodeShared) {
    let [hits, misses] = [(); 2].map(|()| Family::<[(&'static str, &'static str); 1], Counter>::default());
    now.register("kv_cache_hits", "Lookups of point reads that the row cache or the block cache served", hits.clone());
    now.register(
        "kv_cache_misses",
        "Lookups of point reads that missed the row cache or the block cache",
        misses.clone(),
    );
    let help = "Memory that the caches have lent to connections beyond their share of the budget";
    now.register("kv_cache_lent_bytes", help, node.lent_cache_bytes.clone());
    let stats = node.host.context().data().cache_stats();
    for (cache, lookups) in [("row", stats.rows), ("block", stats.blocks)] {
        hits.get_or_create(&[("cache", cache)]).inc_by(lookups.hits);
        misses.get_or_create(&[("cache", cache)]).inc_by(lookups.misses);
    }
}

fn of_compactions(now: &mut Registry, node: &NodeShared) {
    let context = node.host.context();
    let stats = context.data().compaction_stats();
    let [files, bytes] = [(); 2].map(|()| Family::<[(&str, usize); 1], Gauge>::default());
    now.register("kv_data_level_files", "SST files in each level of RocksDB", files.clone());
    now.register("kv_data_level_bytes", "Size of the SST files in each level of RocksDB", bytes.clone());
    for (level, stats) in stats.levels.iter().enumerate() {
        files.get_or_create(&[("level", level)]).set(signed(stats.files));
        bytes.get_or_create(&[("level", level)]).set(signed(stats.bytes));
    }
    gauge(now, "kv_data_level0_files", "Level-0 files of the column family that has the most", stats.level0_files);
    gauge(now, "kv_data_compaction_debt_bytes", "Estimated bytes that compactions must rewrite", stats.debt_bytes);
    gauge(now, "kv_data_memtable_bytes", "Memory of the writes that RocksDB has not flushed", stats.memtable_bytes);
    gauge(now, "kv_data_write_stalled", "1 while RocksDB delays or stops writes", stats.is_stalled.into());
    let help = "Times that RocksDB decided to delay writes";
    now.register("kv_data_write_delays", help, ConstCounter::new(stats.write_delays));
    let help = "Times that RocksDB decided to stop writes";
    now.register("kv_data_write_stops", help, ConstCounter::new(stats.write_stops));
    let blobs = context.data().blob_stats();
    gauge(now, "kv_data_blob_files", "Files that hold large values", blobs.files);
    gauge(now, "kv_data_blob_bytes", "Size of the files that hold large values", blobs.bytes);
    let help = "Size of the deleted and overwritten values that compactions have found in those files";
    gauge(now, "kv_data_blob_garbage_bytes", help, blobs.garbage_bytes);
    let ingested = context.data().ingestion_stats();
    now.register(
        "kv_data_ingested_files",
        "Sorted files that bulk loads have added",
        ConstCounter::new(ingested.files),
    );
    now.register(
        "kv_data_ingested_bytes",
        "Size of the sorted files that bulk loads have added",
        ConstCounter::new(ingested.bytes),
    );
    let limits = Family::<[(&str, &str); 1], Gauge>::default();
    let help = "Bytes per second that each leader may write to this node; 0 while writes are not paced";
    now.register("kv_flow_write_rate_bytes", help, limits.clone());
    let rates = context.transport().write_rates(node.node()).unwrap_or_default();
    for (class, rate) in [("regular", rates.regular), ("bulk", rates.bulk)] {
        limits.get_or_create(&[("class", class)]).set(rate.map_or(0, |rate| signed(rate.get())));
    }
}

fn of_disk_usage(now: &mut Registry, node: &NodeShared) {
    let rewrites = node.rewrites.status();
    let used = Family::<[(&str, &str); 1], Gauge>::default();
    let help = "Size of the data directory by kind: live, retained, pinned and garbage (estimates), log and other";
    now.register("kv_disk_used_bytes", help, used.clone());
    for (kind, bytes) in [
        ("live", rewrites.usage.live),
        ("retained", rewrites.usage.retained),
        ("pinned", rewrites.usage.pinned),
        ("garbage", rewrites.usage.garbage),
        ("log", disk_usage::log_bytes(node).unwrap_or(0)),
        ("other", if node.config.is_in_memory() { 0 } else { disk_usage::other_bytes(&node.config.data_dir) }),
    ] {
        used.get_or_create(&[("kind", kind)]).set(signed(bytes));
    }
    gauge(now, "kv_data_reclaim_pending_bytes", "Garbage that the node is about to reclaim", rewrites.pending_bytes);
    let help = "Bytes written by the job that reclaims space and re-encrypts files";
    now.register("kv_data_rewritten_bytes", help, ConstCounter::new(rewrites.rewritten_bytes));
}

fn of_expiry(now: &mut Registry, node: &NodeShared) {
    let backlog = node.host.replicas().iter().filter_map(|replica| replica.expiry_backlog()).max().unwrap_or_default();
    let help = "Time since the oldest key expired that a leader on this node has yet to delete; 0 if there is none";
    now.register("kv_expiry_backlog_seconds", help, ConstGauge::new(backlog.as_secs_f64()));
}

fn of_replicas(now: &mut Registry, states: &[ReplicaState]) {
    let role = Family::<RoleLabels, Gauge>::default();
    now.register("kv_shard_role", "1 for the role of this node's replica of a shard", role.clone());
    let lag = Family::<RoleLabels, Gauge>::default();
    now.register("kv_shard_lag_entries", "Log entries by which a follower lags behind this leader", lag.clone());
    let mut family = |name: &str, help: &str| {
        let family = ByShard::default();
        now.register(name, help, family.clone());
        family
    };
    let leader = family("kv_shard_leader", "1 if this node's replica leads the shard");
    let no_quorum = family("kv_shard_no_quorum", "1 while this node's replica leads but cannot reach a quorum");
    let term = family("kv_shard_term", "Raft term of this node's replica");
    let last = family("kv_shard_last_index", "Last index in the Raft log");
    let committed = family("kv_shard_committed_index", "Last committed Raft log index");
    let applied = family("kv_shard_applied_index", "Last applied Raft log index");
    let durable = family("kv_shard_durable_index", "Last applied index that is durable without the Raft log");
    let purged = family("kv_shard_purged_index", "Index up to which the Raft log was compacted");
    let bytes = family("kv_shard_data_bytes", "Estimated size of the replica's data");
    let locked =
        family("kv_shard_oldest_lock_seconds", "Age of the oldest transaction that keeps keys locked; 0 if none does");
    let hibernated = family("kv_shard_hibernated", "1 while the replica is hibernated");
    let quarantined = family("kv_shard_quarantined", "1 if this node's replica differs from the majority");
    let checked = family("kv_shard_checked_index", "Log index of the last consistency check between replicas");
    for state in states {
        let shard = state.shard.to_string();
        let set =
            |family: &ByShard, value: u64| _ = family.get_or_create(&[("shard", shard.clone())]).set(signed(value));
        set(&leader, (state.role == Role::Leader).into());
        set(&no_quorum, state.no_quorum.into());
        set(&term, state.term);
        set(&last, state.last);
        set(&committed, state.committed);
        set(&applied, state.applied);
        set(&durable, state.durable);
        set(&purged, state.purged);
        set(&bytes, state.data_bytes);
        set(&locked, state.oldest_lock.as_ref().map_or(0, |(_, age)| age.as_secs()));
        set(&hibernated, state.hibernated.into());
        set(&quarantined, state.quarantined.into());
        set(&checked, state.checked);
        role.get_or_create(&[("shard", shard.clone()), ("role", state.role.as_str().to_owned())]).set(1);
        for follower in &state.followers {
            let labels = [("shard", shard.clone()), ("node", follower.node.to_string())];
            lag.get_or_create(&labels).set(signed(follower.lag));
        }
    }
}

/// Exports the CPU load of the busiest replicas. The load of the others does not justify a time series.
fn of_loads(now: &mut Registry, states: &[ReplicaState]) {
    let cores = Family::<ShardLabel, Gauge<f64, AtomicU64>>::default();
    let help = "CPU cores recently used by this node's replica, for the busiest shards";
    now.register("kv_shard_cores", help, cores.clone());
    let mut loads: Vec<_> = states.iter().filter_map(|state| Some((state.shard, state.load?.cores))).collect();
    loads.sort_by(|(_, left), (_, right)| right.total_cmp(left));
    for (shard, used) in loads.into_iter().take(LOADS_MAX) {
        cores.get_or_create(&[("shard", shard.to_string())]).set(used);
    }
}

/// Exports the consumer groups that this node monitors.
fn of_consumers(now: &mut Registry, groups: &[ConsumerStatus]) {
    let [members, lag, lost] = [(); 3].map(|()| Family::<[(&'static str, String); 2], Gauge>::default());
    now.register("kv_consumer_members", "Members of a consumer group", members.clone());
    let help = "Age of the oldest change that a consumer group has not acknowledged; 0 if there is none";
    now.register("kv_consumer_lag_seconds", help, lag.clone());
    now.register("kv_consumer_lost", "1 if a consumer group has lost its position and must be reset", lost.clone());
    for group in groups.iter().filter(|group| group.error.is_empty()) {
        let labels = [("keyspace", group.keyspace.clone()), ("consumer", group.name.clone())];
        members.get_or_create(&labels).set(group.members.into());
        lag.get_or_create(&labels).set(signed(group.lag_ms.unwrap_or(0) / 1000));
        lost.get_or_create(&labels).set(group.is_lost.into());
    }
}

/// Exports the standby keyspaces that this node monitors.
fn of_standbys(now: &mut Registry, standbys: &[StandbyStatus]) {
    let lag = Family::<[(&'static str, String); 1], Gauge>::default();
    let help = "Age of the time up to which a standby keyspace has all changes of its primary";
    now.register("kv_standby_lag_seconds", help, lag.clone());
    for standby in standbys {
        lag.get_or_create(&[("keyspace", standby.keyspace.clone())]).set(signed(standby.lag_ms / 1000));
    }
}

/// Exports the backup metrics. Every node does so, to keep them available while the node that runs backups is down.
fn of_backups(now: &mut Registry, catalog: &Catalog) {
    let [age, interval, lag, unarchived] = [(); 4].map(|()| Family::<[(&'static str, String); 1], Gauge>::default());
    let help = "Time since a schedule's last successful backup began, or since its first backup was due";
    now.register("kv_backup_age_seconds", help, age.clone());
    now.register(
        "kv_backup_interval_seconds",
        "Configured interval between the backups of a schedule",
        interval.clone(),
    );
    let help = "Age of the time up to which all keyspaces of an archiving schedule can be restored";
    now.register("kv_backup_archive_lag_seconds", help, lag.clone());
    let help = "Keyspaces that an archiving schedule selects but leaves out, because they have no retention";
    now.register("kv_backup_unarchived_keyspaces", help, unarchived.clone());
    for schedule in &catalog.backup_schedules {
        let label = [("schedule", schedule.name.clone())];
        let since_ms = schedule.state.as_ref().map_or(0, |state| state.done_ms).max(schedule.first_ms);
        age.get_or_create(&label).set(signed(now_ms().saturating_sub(since_ms) / 1000));
        interval.get_or_create(&label).set(signed(schedule.every_seconds));
        if schedule.archive {
            let since_ms = schedule.state.as_ref().map_or(0, |state| state.archived_ms).max(schedule.first_ms);
            lag.get_or_create(&label).set(signed(now_ms().saturating_sub(since_ms) / 1000));
            let left_out = catalog.keyspaces.iter().filter(|keyspace| schedule.leaves_out(keyspace, &catalog.tenants));
            unarchived.get_or_create(&label).set(signed(left_out.count() as u64));
        }
    }
}

fn gauge(now: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge = Gauge::<i64>::default();
    gauge.set(signed(value));
    now.register(name, help, gauge);
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
