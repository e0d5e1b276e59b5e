//! The backup worker: takes scheduled backups when they are due or requested, and archives changes for point-in-time recovery.
//!
//! Invariants: the next worker restarts an interrupted backup; a failing schedule does not block the others.
//!
//! Not here: choosing the node that runs the worker (`backups`).

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, pending};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_backup::archiving::{ArchiveEvent, archive};
use kv_backup::baseline::Baselines;
use kv_backup::create::{Options, create};
use kv_backup::error::{BackupError, Result};
use kv_backup::keyspaces::serving;
use kv_backup::listing::{self, BackupSelector, Listed};
use kv_backup::manifest::Manifest;
use kv_backup::progress::Progress;
use kv_backup::prune::prune;
use kv_backup::resume::unfinished_restores;
use kv_backup::target::Target;
use kv_client::latest::as_maintenance;
use kv_client::{Client, Timestamp};
use kv_node_base::log;
use kv_node_base::panics::supervise;
use kv_node_base::time::now_ms;
use kv_node_catalog::Records;
use kv_node_planner::edits::backups::note;
use kv_node_state::cluster::editor::EditOptions;
use kv_node_state::connections::limits::NODE_AGENT;
use kv_node_state::node::NodeShared;
use kv_proto::pb::admin::v1::{BackupSchedule, BackupState};
use kv_proto::words::short_list;
use kv_raft::panic_failpoint;
use kv_raft::panics::{self, Scope, contain_future};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::due::{BackupDue, due, due_now, latest_state};
use super::target_check;

/// Interval between reads of the schedules from the catalog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between writes to the change archive.
const ARCHIVE_FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between updates of the archive's progress in the catalog.
const PROGRESS_INTERVAL_MS: u64 = 60_000;

/// Delay before archiving restarts after a failure.
const ARCHIVE_BACKOFF: Duration = Duration::from_secs(10);

/// Timeout for saving a schedule's state in the catalog.
const SAVE_STATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most keyspaces that the warning about a backup names. The catalog stores the warning.
const KEYSPACES_NAMED_MAX: usize = 10;

/// Runs the worker on the calling thread until cancelled.
pub(super) fn run(shared: Arc<NodeShared>, node_runtime: Handle, until: &CancellationToken) {
    // The blocking threads of this runtime work only on backups, so they stay in the scope until they end.
    let contain_thread = || std::mem::forget(panics::enter(Some(Scope::Job)));
    let runtime = match Builder::new_current_thread().enable_all().on_thread_start(contain_thread).build() {
        Ok(runtime) => runtime,
        Err(error) => return log::warn!(%error, "cannot start the runtime for scheduled backups"),
    };
    runtime.block_on(async {
        let mut builder = Client::builder().endpoints([shared.config.advertise.clone()]).user_agent(NODE_AGENT);
        builder = builder.cluster_id(shared.cluster_id()).tls(shared.keyring.connector().clone());
        match builder.build_lazy() {
            Ok(client) => {
                let worker = Worker { shared, node_runtime, client, backup_lock: Mutex::default() };
                _ = until.run_until_cancelled(as_maintenance(worker.follow())).await;
                worker.client.close().await;
            }
            Err(error) => log::warn!(%error, "cannot create the client for scheduled backups"),
        }
    });
}

/// Turns a panic into the failure of one backup or archive run, which the schedule's state then shows.
async fn contained<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = contain_future(Scope::Job, work).await;
    result.unwrap_or_else(|panicked| Err(BackupError::Target(format!("internal error: {panicked}"))))
}

async fn wait_for_store(target: &str) -> Result<()> {
    if target.starts_with("s3://") { Target::open(target, true)?.wait_until_available().await } else { Ok(()) }
}

/// A finished backup.
struct Completed {
    manifest: Manifest,
    /// Why the backup may be incomplete; usually empty.
    warning: String,
}

fn restore_warning(backup_id: &str, unfinished: &[&String]) -> String {
    if unfinished.is_empty() {
        return String::new();
    }
    let names = short_list(unfinished, KEYSPACES_NAMED_MAX);
    format!("backup {backup_id} may be incomplete, because a restore into {names} was running or had been interrupted")
}

/// Returns the keyspaces that a schedule names, without deleted ones. If all are deleted it returns all, so that the
/// backup fails.
fn remaining_keyspaces(schedule: &BackupSchedule, existing: &[String]) -> Vec<String> {
    let (remaining, deleted): (Vec<String>, Vec<String>) =
        schedule.keyspaces.iter().cloned().partition(|name| existing.contains(name));
    if remaining.is_empty() { deleted } else { remaining }
}

struct Worker {
    shared: Arc<NodeShared>,
    /// The runtime of consensus, which outlives the runtime of this thread.
    node_runtime: Handle,
    client: Client,
    /// Allows one backup at a time.
    backup_lock: Mutex<()>,
}

/// The state of a schedule's change archive that its backups depend on.
#[derive(Default)]
struct ArchiveState {
    /// Whether archiving has started, or has tried to and failed.
    has_begun: Cell<bool>,
    /// When a baseline last failed. A backup that begins later takes its place.
    gap_ms: Cell<u64>,
}

impl Worker {
    /// Runs every schedule until it is deleted.
    async fn follow(&self) {
        let mut working = FuturesUnordered::new();
        let mut known = BTreeSet::new();
        loop {
            for schedule in self.shared.view.load().catalog().backup_schedules.clone() {
                if known.insert(schedule.schedule_id) {
                    let work = |schedule, _| self.work_on(schedule);
                    working.push(supervise("backup schedule", schedule, CancellationToken::new(), work).boxed_local());
                }
            }
            // Reap the futures of deleted schedules.
            tokio::select! {
                Some(()) = working.next() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    fn now(&self, schedule_id: u64) -> Option<BackupSchedule> {
        let view = self.shared.view.load();
        view.catalog().backup_schedules.iter().find(|schedule| schedule.schedule_id == schedule_id).cloned()
    }

    /// Runs one schedule until it is deleted.
    async fn work_on(&self, schedule: BackupSchedule) {
        let id = schedule.schedule_id;
        let archived = ArchiveState::default();
        let archiving = async {
            if schedule.archive {
                self.archive(&schedule, &archived).await;
            }
            pending::<()>().await;
        };
        let gone = async {
            while self.now(id).is_some() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = archiving => {}
            () = self.back_up_when_due(&schedule, &archived) => {}
            () = gone => {}
        }
    }

    async fn back_up_when_due(&self, schedule: &BackupSchedule, archived: &ArchiveState) {
        // Point-in-time recovery needs a backup that was taken after archiving began.
        while schedule.archive && !archived.has_begun.get() {
            sleep(POLL_INTERVAL).await;
        }
        // Keep a local copy of the state, because the catalog view may lag.
        let mut own = BackupState::default();
        while let Some(mut schedule) = self.now(schedule.schedule_id) {
            let Some(now_ms) = self.shared.clock.millis() else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            // If both were tried at the same time, the later one in this order counts.
            schedule.state = latest_state(std::iter::once(&own).chain(&schedule.state), now_ms);
            let next = if self.shared.backup_runs.is_requested(schedule.schedule_id) {
                due_now(&schedule, now_ms)
            } else {
                due(&schedule, archived.gap_ms.get(), now_ms)
            };
            match next {
                BackupDue::Later(wait) => sleep(wait.min(POLL_INTERVAL)).await,
                BackupDue::Full => own = self.back_up(schedule, false).await,
                BackupDue::Incremental => own = self.back_up(schedule, true).await,
            }
        }
    }

    /// Takes one backup and returns the schedule's new state.
    async fn back_up(&self, schedule: BackupSchedule, is_incremental: bool) -> BackupState {
        // A schedule whose store is down waits for it without holding up the other schedules.
        let available = contained(wait_for_store(&schedule.target)).await;
        // Backups run one at a time, because no budget of the node accounts for their memory.
        let _guard = self.backup_lock.lock().await;
        let running = self.shared.backup_runs.start(schedule.schedule_id);
        let begun_ms = now_ms();
        log::info!(schedule = schedule.name, is_incremental, "a backup started");
        let made = match available {
            Ok(()) => contained(self.make(&schedule, is_incremental)).await,
            Err(error) => Err(error),
        };
        match &made {
            Ok(Completed { manifest, warning }) => {
                log::info!(schedule = schedule.name, backup = manifest.id, "a backup is done");
                if !warning.is_empty() {
                    log::warn!(schedule = schedule.name, warning, "a backup has copied an unfinished restore");
                }
            }
            Err(error) => log::warn!(schedule = schedule.name, %error, "a backup failed"),
        }
        let node_id = self.shared.node().0;
        let edit = |state: &mut BackupState| {
            state.tried_ms = begun_ms;
            state.node_id = node_id;
            match &made {
                Ok(Completed { manifest, warning }) => {
                    state.done_ms = begun_ms;
                    state.warning.clone_from(warning);
                    state.failure = String::new();
                    state.done_id.clone_from(&manifest.id);
                    if manifest.base.is_none() {
                        state.full_ms = begun_ms;
                    }
                }
                Err(error) => state.failure = error.to_string(),
            }
        };
        self.note(&schedule, edit).await;
        match &made {
            Ok(Completed { manifest, warning }) => running.succeed(&manifest.id, manifest.base.as_deref(), warning),
            Err(error) => running.fail(error.to_string()),
        }
        let mut state = schedule.state.unwrap_or_default();
        edit(&mut state);
        state
    }

    async fn make(&self, schedule: &BackupSchedule, is_incremental: bool) -> Result<Completed> {
        let target = self.open(schedule).await?;
        // A clock that is ahead would delete backups that are still wanted.
        if schedule.keep_seconds > 0 && self.shared.clock.sample().confirmed.is_some() {
            let from = now_ms().saturating_sub(schedule.keep_seconds.saturating_mul(1000));
            // Prune first, to free space for the new backup.
            if let Err(error) = prune(&target, Timestamp::from_millis(from), Some(self.shared.cluster_id())).await {
                log::warn!(schedule = schedule.name, %error, "cannot delete old backups");
            }
        }
        let existing: Vec<String> = serving(&self.client).await?.into_iter().map(|one| one.name).collect();
        let keyspaces = remaining_keyspaces(schedule, &existing);
        // A restore may end or begin while the backup runs, so the markers are read before and after it.
        let copied = if keyspaces.is_empty() { existing } else { keyspaces.clone() };
        let before = unfinished_restores(&self.client, copied).await;
        let options =
            Options { keyspaces, is_incremental, users: schedule.users, whole_or_nothing: true, ..Options::default() };
        let progress = Progress::new(Some(schedule.bytes_per_second).filter(|limit| *limit > 0));
        let manifest = create(&self.client, &target, &options, &progress).await?;
        let after = unfinished_restores(&self.client, manifest.keyspaces.keys().cloned().collect()).await;
        let is_unfinished = |name: &&String| before.contains_key(*name) || after.contains_key(*name);
        let unfinished: Vec<&String> = manifest.keyspaces.keys().filter(is_unfinished).collect();
        Ok(Completed { warning: restore_warning(&manifest.id, &unfinished), manifest })
    }

    /// Opens the target, and checks that it is the same storage that received the schedule's earlier backups.
    async fn open(&self, schedule: &BackupSchedule) -> Result<Target> {
        panic_failpoint!("backup.open", schedule.name);
        target_check::check(&schedule.target, &self.shared.config.backup_folder).map_err(BackupError::Target)?;
        target_check::check_mounted(&schedule.target, &self.shared.config.backup_folder)
            .map_err(BackupError::Target)?;
        let target = Target::open(&schedule.target, true)?;
        let last = schedule.state.as_ref().map(|state| state.done_id.as_str()).filter(|id| !id.is_empty());
        if let Some(last) = last {
            let is_own = |listed: &Listed| {
                if let Listed::Done(manifest) = listed {
                    manifest.cluster_id == self.shared.cluster_id()
                } else {
                    false
                }
            };
            // Try the last backup first, because a full listing reads every manifest.
            let wanted = BackupSelector { id: Some(last), ..BackupSelector::default() };
            if listing::find(&target, wanted).await.is_err() && !listing::list(&target).await?.iter().any(is_own) {
                let why = format!(
                    "{} on node {} has no backups, although {last} was written there: all nodes must share \
                     this directory. If the backups were deleted, delete the schedule and create it again",
                    schedule.target,
                    self.shared.node()
                );
                return Err(BackupError::Target(why));
            }
        }
        Ok(target)
    }

    /// Archives changes forever, retrying after failures.
    async fn archive(&self, schedule: &BackupSchedule, archived: &ArchiveState) {
        let reached_ms = Cell::new(0);
        let report = |made: Result<Manifest>| match made {
            Ok(baseline) => log::info!(schedule = schedule.name, baseline = baseline.id, "a baseline is done"),
            Err(error) => {
                log::warn!(schedule = schedule.name, %error, "a baseline failed, so the next backup is due now");
                archived.gap_ms.set(now_ms());
            }
        };
        let handle = |event: ArchiveEvent<'_>, baselines: &Baselines<'_>| match event {
            ArchiveEvent::Reached(at) => {
                reached_ms.set(at.millis());
                archived.has_begun.set(true);
            }
            ArchiveEvent::Begins(keyspace, at) => {
                baselines.request(keyspace, at);
                log::info!(schedule = schedule.name, keyspace, from = at.millis(), "started archiving changes");
            }
            ArchiveEvent::Gone(keyspace) => {
                baselines.cancel(keyspace);
                log::info!(keyspace, "stopped archiving a deleted keyspace");
            }
            ArchiveEvent::Trouble(error) => {
                log::warn!(schedule = schedule.name, %error, "some changes cannot be archived right now");
                archived.has_begun.set(true);
            }
        };
        let following = async {
            loop {
                let ended = contained(async {
                    let target = self.open(schedule).await?;
                    // Each run requests the baselines that it needs. An earlier request may name a keyspace that was
                    // deleted since.
                    let baselines = Baselines::limited(Some(schedule.bytes_per_second), &self.backup_lock);
                    let event = |event: ArchiveEvent<'_>| handle(event, &baselines);
                    tokio::select! {
                        ended = archive(&self.client, &target, &schedule.keyspaces, ARCHIVE_FLUSH_INTERVAL, &event) => ended,
                        never = baselines.run(&self.client, &target, &report) => match never {},
                    }
                })
                .await;
                reached_ms.set(0);
                archived.has_begun.set(true);
                if let Err(error) = ended {
                    log::warn!(schedule = schedule.name, %error, "archiving failed; retrying");
                    let failure = error.to_string();
                    self.note(schedule, |state| state.archive_failure.clone_from(&failure)).await;
                }
                sleep(ARCHIVE_BACKOFF).await;
            }
        };
        let noting = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let state = self.now(schedule.schedule_id).and_then(|schedule| schedule.state).unwrap_or_default();
                let at = reached_ms.get();
                if at >= state.archived_ms + PROGRESS_INTERVAL_MS || (at > 0 && !state.archive_failure.is_empty()) {
                    self.note(schedule, |state| (state.archived_ms, state.archive_failure) = (at, String::new())).await;
                }
            }
        };
        join(following, noting).await;
    }

    /// Saves the schedule's state in the catalog. If that fails, the next worker only repeats some work.
    async fn note(&self, schedule: &BackupSchedule, edit: impl Fn(&mut BackupState)) {
        let limits = EditOptions { may_forward: false, until: Instant::now() + SAVE_STATE_TIMEOUT, is_dry: false };
        let decide = |records: &Records| Ok((note(records, schedule.schedule_id, &edit), ()));
        // Never forward the edit: if another node leads the catalog shard, that node runs the schedules.
        let mut edit = pin!(self.shared.editor.run_at_leader(&self.shared.view, limits, decide, |_| pending().boxed()));
        // The catalog's replica spawns its read and proposal tasks on the current runtime. If they ended with this
        // thread's runtime, the replica would wait for them forever.
        let noted = poll_fn(|context| {
            let _runtime = self.node_runtime.enter();
            edit.as_mut().poll(context)
        });
        if let Err(error) = noted.await {
            log::info!(%error, schedule = schedule.name, "cannot save the state of a backup schedule");
        }
    }
}
