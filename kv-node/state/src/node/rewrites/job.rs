//! The loop that surveys the node's files and runs the planner's steps.
//!
//! Invariants: the job works at most half of the time, unless the disk is full, an operator waits, or most of the
//! data is garbage; only a full disk and an operator's request may use the reserve below `disk_free_min`.
//!
//! Not here: any choice of files (kv-raft, `data_engine::rewrite`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_proto::ids::ShardId;
use kv_raft::blocking::off_async_threads;
use kv_raft::data_engine::{Conditions, DataEngine, Demand, Plan, Planner, ReplicaCompaction, Step, Survey};
use kv_raft::disk_space::floor;
use kv_raft::ticks;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Stall;
use super::pacing::{RecentWrites, Scope, Surveys};
use super::reencryption::Reencryption;
use super::replicas::{Candidate, Schedule};
use crate::node::disk::node_space;
use crate::node::shared::NodeShared;
use crate::node::tenants::measure;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause after a failure, which also grows with the duration of the failed pass.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
const FAILURE_PAUSE_FACTOR: u32 = 4;

/// A step that ran out of space is repeated after this time, in case other space was freed.
const ABORT_BACKOFF: Duration = Duration::from_secs(60);

/// How often a read-only node flushes, so that deletions free their space.
const URGENT_FLUSH_INTERVAL: Duration = Duration::from_secs(3);

/// Waiting longer for RocksDB's own compactions is a stall.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// With less free space, even the manifest's record of a step might not fit.
const FREE_BYTES_MIN: u64 = 1 << 20;

#[derive(Default)]
struct Job {
    planner: Planner,
    writes: RecentWrites,
    surveys: Surveys,
    reencryption: Reencryption,
    schedule: Schedule,
    replicas: Option<ReplicaPass>,
    request: Option<Request>,
    /// Unknown at first, because the job may have been restarted.
    was_disk_full: Option<bool>,
    /// The job's own last flush, and the bytes logged until then.
    flushed: Option<(Instant, u64)>,
    aborted: Vec<Step>,
    aborted_at: Option<Instant>,
    waiting_since: Option<Instant>,
    has_work: bool,
    /// Reported as a stall, while the work on the other files goes on.
    read_error: Option<String>,
}

/// A running compaction of whole replicas.
struct ReplicaPass {
    replicas: Vec<Candidate>,
    compaction: ReplicaCompaction,
    started: Instant,
}

/// A running `kvctl compact`.
#[derive(Clone, Copy)]
struct Request {
    ticket: u64,
    log_bytes: u64,
}

/// When the next pass begins.
enum Next {
    Poll,
    /// After as long as this pass took.
    Paced,
    AtOnce,
}

/// Runs the job until cancelled.
pub(in crate::node) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut job = Job::default();
    while !cancel.is_cancelled() {
        let started = Instant::now();
        // The log must not close during a step. Closing the data engine aborts its step, and waits for it.
        let of_log = job.reencryption.pass(&shared).await;
        let Some(of_data) = cancel.run_until_cancelled(job.pass(&shared)).await else { return };
        let problem = of_data.as_ref().err().or(of_log.as_ref().err()).map(ToString::to_string);
        let problem = job.read_error.clone().or(problem);
        job.reencryption.report_problem(&shared, problem.as_deref());
        report_stall(&shared, problem);
        let pause = async {
            match of_data {
                Ok(Next::Poll) if !of_log.unwrap_or(false) => ticks::sleep(POLL_INTERVAL).await,
                Ok(Next::Poll | Next::Paced) => job.rest(&shared, started.elapsed()).await,
                Ok(Next::AtOnce) => {}
                Err(_) => {
                    job.rest(&shared, (started.elapsed() * FAILURE_PAUSE_FACTOR).clamp(FAILURE_BACKOFF, ABORT_BACKOFF))
                        .await
                }
            }
        };
        cancel.run_until_cancelled(pause).await;
    }
}

fn report_stall(shared: &NodeShared, problem: Option<String>) {
    let mut status = shared.rewrites.0.lock();
    let since_ms = status.stall.as_ref().map(|stall| stall.since_ms);
    if let (Some(problem), None) = (&problem, since_ms) {
        log::warn!(problem, "the node cannot rewrite its files, and will retry");
    }
    status.stall = problem.map(|reason| Stall { since_ms: since_ms.unwrap_or_else(now_ms), reason });
}

impl Job {
    /// Pauses, unless the disk becomes full meanwhile.
    async fn rest(&self, shared: &NodeShared, duration: Duration) {
        let end = Instant::now() + duration;
        loop {
            sleep_until(end.min(Instant::now() + POLL_INTERVAL)).await;
            if Instant::now() >= end || (shared.is_read_only() && self.was_disk_full == Some(false)) {
                return;
            }
        }
    }

    /// Takes at most one survey and one step.
    async fn pass(&mut self, shared: &Arc<NodeShared>) -> io::Result<Next> {
        let demand = self.prepare(shared).await?;
        let has_stale_files = self.reencryption.has_stale_files() && !shared.is_read_only();
        let has_work = self.has_work || has_stale_files || self.replicas.is_some();
        let Some(scope) = self.surveys.begin(demand, data(shared).flushed_sequence(), has_work, Instant::now()) else {
            return Ok(Next::Poll);
        };
        self.has_work = true;
        let survey = shared.blocking(move |shared| {
            if scope == Scope::AllFiles {
                data(shared).outdate_survey();
            }
            data(shared).survey(has_stale_files)
        });
        let survey = survey.await?;
        self.surveys.end(survey.is_complete, Instant::now());
        shared.rewrites.0.lock().usage = survey.usage;
        self.read_error =
            survey.read_error.as_ref().map(|error| format!("{error}: check the disk, or replace the node"));
        let is_urgent = matches!(demand, Demand::All { .. });
        if survey.is_complete && !self.step(shared, &survey, demand).await? {
            return Ok(Next::Poll);
        }
        Ok(if is_urgent || survey.usage.garbage > survey.usage.needed() { Next::AtOnce } else { Next::Paced })
    }

    /// Reacts to a full disk, an operator's request and quotas. Returns how much garbage should go.
    async fn prepare(&mut self, shared: &Arc<NodeShared>) -> io::Result<Demand> {
        let (now, log_bytes) = (Instant::now(), shared.host.context().log_bytes());
        let demand = self.writes.demand(log_bytes, shared.config.flush_interval, now);
        let is_disk_full = shared.is_read_only() && has_disk(shared);
        if self.was_disk_full.replace(is_disk_full) != Some(is_disk_full) {
            let pause = move |shared: &NodeShared| {
                data(shared).pause_automatic_compactions(is_disk_full);
                Ok(())
            };
            shared.blocking(pause).await?;
            self.aborted.clear();
        }
        let status = shared.rewrites.status();
        if status.requested > self.request.map_or(status.completed, |request| request.ticket) {
            self.flush(shared).await?;
            self.request = Some(Request { ticket: status.requested, log_bytes });
            self.surveys = Surveys::default();
            self.aborted.clear();
        }
        let is_flush_due = |(at, bytes): (Instant, u64)| {
            now >= at + URGENT_FLUSH_INTERVAL && (bytes != log_bytes || data(shared).has_unflushed_rows())
        };
        if shared.is_read_only() && self.flushed.is_none_or(is_flush_due) {
            self.flush(shared).await?;
        }
        if (is_disk_full || self.request.is_some()) && !is_exhausted(shared).await {
            shared.blocking(|shared| shared.host.context().log().shrink_step()).await?;
        }
        self.begin_replica_pass(shared).await?;
        Ok(match self.request {
            _ if shared.is_read_only() => Demand::All { written_bytes: 0 },
            Some(request) => Demand::All { written_bytes: log_bytes.saturating_sub(request.log_bytes) },
            None => demand,
        })
    }

    /// Does nothing on an exhausted disk, where a failed write would stop a node that can still serve reads.
    async fn flush(&mut self, shared: &Arc<NodeShared>) -> io::Result<()> {
        if !is_exhausted(shared).await {
            self.flushed = Some((Instant::now(), shared.host.context().log_bytes()));
            shared.host.context().flush().await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn begin_replica_pass(&mut self, shared: &Arc<NodeShared>) -> io::Result<()> {
        let (started, candidates) = (Instant::now(), candidates(shared));
        if candidates.is_empty() {
            self.replicas = None;
        }
        let mut replicas = if self.replicas.is_some() { Vec::new() } else { self.schedule.due(&candidates, started) };
        if replicas.is_empty() {
            return Ok(());
        }
        self.flush(shared).await?;
        // The flush has counted the deletions in the write buffers.
        for Candidate { shard, churn, .. } in &mut replicas {
            churn.deletions = data(shared).churn(*shard).unwrap_or(*churn).deletions;
        }
        let shards: Vec<_> = replicas.iter().map(|replica| replica.shard).collect();
        let compaction = shared.blocking(move |shared| Ok(data(shared).replica_compaction(&shards))).await?;
        self.replicas = Some(ReplicaPass { replicas, compaction, started });
        Ok(())
    }

    /// Plans and runs a step. Returns false if there is nothing to do now.
    async fn step(&mut self, shared: &Arc<NodeShared>, survey: &Survey, demand: Demand) -> io::Result<bool> {
        let uses_reserve = matches!(demand, Demand::All { .. });
        let (free, reserve) = (shared.blocking(free_bytes).await?, shared.disk_free_min());
        let free_min = has_disk(shared).then(|| free_min(free, reserve, uses_reserve));
        let room = free_min.map_or(u64::MAX, |free_min| free.saturating_sub(free_min));
        if self.aborted_at.take_if(|at| at.elapsed() >= ABORT_BACKOFF).is_some() {
            self.aborted.clear();
        }
        let conditions = Conditions {
            demand,
            room,
            headroom: free.saturating_sub(reserve),
            is_disk_full: self.was_disk_full == Some(true),
            replicas: self.replicas.as_ref().map(|pass| &pass.compaction),
            aborted: &self.aborted,
        };
        let plan = off_async_threads(|| self.planner.plan(survey, conditions));
        let plan = if room == 0 && matches!(plan, Plan::Run(_)) { Plan::NoSpace(0) } else { plan };
        // The next scans may find steps, or steps that fit the disk.
        if survey.has_unscanned_files && !matches!(plan, Plan::Run(_)) {
            return Ok(true);
        }
        if let Some(request) = self.request.take_if(|_| !self.planner.has_garbage()) {
            shared.rewrites.0.lock().completed = request.ticket;
        }
        shared.rewrites.0.lock().pending_bytes = if plan == Plan::Done { 0 } else { survey.reclaimable_bytes() };
        self.end_replica_pass(shared, survey, &plan).await;
        let waiting_since = self.waiting_since.take().unwrap_or_else(Instant::now);
        match plan {
            Plan::Run(step) => {
                if self.run_step(shared, step, free_min).await? {
                    return Ok(true);
                }
            }
            Plan::Wait => {}
            Plan::NoSpace(bytes) => return Err(lack_of_space(bytes, room, uses_reserve)),
            Plan::Done => {
                self.has_work = false;
                return Ok(false);
            }
        }
        if self.waiting_since.insert(waiting_since).elapsed() >= WAIT_MAX {
            return Err(io::Error::other("the node's other compactions are behind the writes: reduce the load"));
        }
        Ok(false)
    }

    /// Returns false if the step has changed nothing.
    async fn run_step(&mut self, shared: &Arc<NodeShared>, step: Step, free_min: Option<u64>) -> io::Result<bool> {
        let running = step.clone();
        let written = shared.blocking(move |shared| data(shared).rewrite(&running, free_min)).await;
        if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            self.aborted.push(step);
            self.aborted_at = Some(Instant::now());
            return Err(io::Error::other("a rewrite ran out of disk space: grow the disk, or remove other files"));
        }
        Ok(written?.inspect(|bytes| shared.rewrites.0.lock().rewritten_bytes += bytes).is_some())
    }

    /// A pass that lacks space ends too, so that it holds up no other replica. Its replicas stay due.
    async fn end_replica_pass(&mut self, shared: &Arc<NodeShared>, survey: &Survey, plan: &Plan) {
        let is_finished = self.replicas.as_ref().is_some_and(|pass| pass.compaction.is_finished(survey));
        if let Some(pass) = self.replicas.take_if(|_| is_finished || matches!(plan, Plan::NoSpace(_) | Plan::Done)) {
            self.schedule.note_pass(&pass.replicas, is_finished, pass.started, Instant::now());
            measure(shared).await;
        }
    }
}

fn data(shared: &NodeShared) -> &DataEngine {
    shared.host.context().data()
}

/// A memory node reserves the space for compactions, and the simulation's disks are not real.
fn has_disk(shared: &NodeShared) -> bool {
    !shared.config.is_in_memory() && !cfg!(feature = "sim")
}

async fn is_exhausted(shared: &Arc<NodeShared>) -> bool {
    has_disk(shared) && shared.blocking(node_space).await.is_ok_and(|space| space.free < floor(shared.disk_free_min()))
}

/// Returns the space that the next flush and the accepted deletions leave. Blocking.
fn free_bytes(shared: &NodeShared) -> io::Result<u64> {
    let pending = data(shared).unflushed_bytes() + data(shared).disk().reserved_bytes();
    Ok(node_space(shared)?.free.saturating_sub(pending))
}

/// Returns the free space at which a step is aborted. Within the reserve it leaves room for the deletions that go on
/// meanwhile, but gets at least half of the space, because deletions free nothing without it.
fn free_min(free: u64, reserve: u64, uses_reserve: bool) -> u64 {
    if uses_reserve { (2 * floor(reserve)).min(free / 2) } else { reserve }.max(FREE_BYTES_MIN)
}

fn lack_of_space(needed: u64, room: u64, uses_reserve: bool) -> io::Error {
    let remedy = if uses_reserve { "delete more data" } else { "run `kvctl compact`, which may use the reserve" };
    io::Error::other(format!(
        "too little free disk space to rewrite a file, which needs {} MiB and may use {} MiB: grow the disk, remove \
         other files, or {remedy}",
        (needed >> 20) + 1,
        room >> 20
    ))
}

/// Followers compact too: the leader's replica is measured for a quota, and any of them may become the leader.
fn candidates(shared: &NodeShared) -> Vec<Candidate> {
    let view = shared.view.load();
    let is_read_only = shared.is_read_only();
    if !is_read_only && !view.policies().tenants().any(|tenant| tenant.bytes > 0) {
        return Vec::new();
    }
    let now = std::time::Instant::now();
    let is_at_quota = |shard: ShardId| {
        let policy = view.policies().of(view.shard(shard)?.keyspace().0)?;
        let tenant = policy.tenant.as_ref().filter(|tenant| tenant.bytes > 0)?;
        Some(shared.quotas.is_full(tenant, now))
    };
    let candidate = |shard: ShardId| {
        let is_at_quota = is_at_quota(shard).or(is_read_only.then_some(false))?;
        Some(Candidate {
            shard,
            churn: data(shared).churn(shard)?,
            is_at_quota,
            is_urgent: is_at_quota || is_read_only,
        })
    };
    shared.host.replicas().into_iter().filter_map(|replica| candidate(replica.shard())).collect()
}
