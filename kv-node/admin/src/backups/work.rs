//! The backup worker: takes scheduled backups when they are due or requested, and archives changes for point-in-time recovery.
//!
//! Invariants: the next worker restarts an interrupted backup; a failing schedule does not block the others.
//!
//! Not here: choosing the node that runs the worker (`backups`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::pending;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_backup::archiving::{ArchiveEvent, KeyspaceEvent, archive_with_details};
use kv_backup::baseline::Baselines;
use kv_backup::coverage::{self, KeyspaceCoverage};
use kv_backup::error::{BackupError, Result};
use kv_backup::listing::{self, BackupSelector, Listed};
use kv_backup::manifest::Manifest;
use kv_backup::prune::prune;
use kv_backup::target::Target;
use kv_client::latest::as_maintenance;
use kv_client::{Client, Timestamp};
use kv_memory::{Class, Owner};
use kv_node_base::log;
use kv_node_base::panics::supervise;
use kv_node_base::time::now_ms;
use kv_node_catalog::Records;
use kv_node_planner::edits::backups::note;
use kv_node_state::cluster::editor::EditOptions;
use kv_node_state::connections::limits::NODE_AGENT;
use kv_node_state::node::NodeShared;
use kv_proto::pb::admin::v1::{BackupSchedule, BackupState};
use kv_raft::panic_failpoint;
use kv_raft::panics::{self, Scope, contain_future};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::copy::{Completed, back_up};
use super::due::{BackupDue, due, due_now, latest_state};
use super::restorable::Restorable;
use super::target_check;

/// Interval between reads of the schedules from the catalog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between writes to the change archive.
const ARCHIVE_FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// A keyspace whose archive advances by more than this at once was interrupted, and may have a gap.
const INTERRUPTION_MS: u64 = 30_000;

/// After reading the restorable ranges from a target, the worker pauses this many times as long as the read took.
const COVERAGE_PAUSE_FACTOR: u32 = 4;

/// Delay before archiving restarts after a failure.
const ARCHIVE_BACKOFF: Duration = Duration::from_secs(10);

/// Timeout for saving a schedule's state in the catalog.
const SAVE_STATE_TIMEOUT: Duration = Duration::from_secs(10);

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
                let worker =
                    Worker { shared, node_runtime, client, backup_lock: Mutex::default(), running: RefCell::default() };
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

/// Returns whether the archives of all keyspaces have passed a time, except those that are interrupted or have ended.
fn have_passed(reached_ms: &BTreeMap<u32, u64>, at_ms: u64) -> bool {
    let newest_ms = reached_ms.values().copied().max().unwrap_or_default();
    newest_ms > at_ms && reached_ms.values().all(|ms| *ms > at_ms || newest_ms - *ms > INTERRUPTION_MS)
}

struct Worker {
    shared: Arc<NodeShared>,
    /// The runtime of consensus, which outlives the runtime of this thread.
    node_runtime: Handle,
    client: Client,
    /// Allows one backup at a time.
    backup_lock: Mutex<()>,
    /// The schedule whose backup holds the lock. It is also unset while a baseline holds it.
    running: RefCell<Weak<String>>,
}

/// The state of a schedule's change archive that its backups depend on.
#[derive(Default)]
struct ArchiveState {
    /// Whether archiving has started, or has tried to and failed.
    has_begun: Cell<bool>,
    /// When a baseline last failed. A backup that begins later takes its place.
    gap_ms: Cell<u64>,
    /// How far the current archiver has come, by keyspace ID.
    reached_ms: RefCell<BTreeMap<u32, u64>>,
    /// Whether a gap or a baseline may have changed the restorable ranges since they were read.
    is_coverage_stale: Cell<bool>,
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
            () = self.publish_restorable(id, &archived) => {}
            () = gone => {}
        }
    }

    async fn back_up_when_due(&self, schedule: &BackupSchedule, archived: &ArchiveState) {
        // Point-in-time recovery needs a backup that was taken after archiving began.
        while schedule.archive && !archived.has_begun.get() {
            let cause = format!("the archive to write its first files to {}, usually within 15 s", schedule.target);
            self.shared.backup_runs.explain_wait(schedule.schedule_id, &cause);
            sleep(POLL_INTERVAL).await;
        }
        // Keep a local copy of the state, because the catalog view may lag.
        let mut own = BackupState::default();
        while let Some(mut schedule) = self.now(schedule.schedule_id) {
            let Some(now_ms) = self.shared.clock.millis() else {
                self.shared.backup_runs.explain_wait(schedule.schedule_id, "other nodes to confirm the leader's clock");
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

    /// Awaits `work`, and meanwhile shows `cause` in the schedule's waiting run.
    async fn explaining<T>(
        &self,
        schedule: &BackupSchedule,
        cause: impl Fn() -> String,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        loop {
            match timeout(POLL_INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.shared.backup_runs.explain_wait(schedule.schedule_id, &cause()),
            }
        }
    }

    /// Takes one backup and returns the schedule's new state.
    async fn back_up(&self, schedule: BackupSchedule, is_incremental: bool) -> BackupState {
        // A schedule whose store is down waits for it without holding up the other schedules.
        let store = || format!("{} to respond; the log of node {} has the error", schedule.target, self.shared.node());
        let available = self.explaining(&schedule, store, contained(wait_for_store(&schedule.target))).await;
        let lock_holder = || match self.running.borrow().upgrade() {
            Some(name) => format!("the running backup of schedule {name} to end"),
            None => "the baseline of a keyspace to be copied".to_owned(),
        };
        // Backups run one at a time, because no budget of the node accounts for their memory.
        let _guard = self.explaining(&schedule, lock_holder, self.backup_lock.lock()).await;
        let name = Rc::new(schedule.name.clone());
        self.running.replace(Rc::downgrade(&name));
        let running = self.shared.backup_runs.start(schedule.schedule_id);
        let begun_ms = now_ms();
        log::info!(schedule = schedule.name, is_incremental, "a backup started");
        let made = match available {
            Ok(()) => {
                self.explaining(&schedule, lock_holder, contained(self.make(&schedule, is_incremental)).boxed_local())
                    .await
            }
            Err(error) => Err(error),
        };
        match &made {
            Ok(Completed { manifest, .. }) => {
                log::info!(schedule = schedule.name, backup = manifest.id, "a backup is done");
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
            Err(error) => running.fail(error.with_key_names()),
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
        back_up(&self.client, schedule, &target, is_incremental).await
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
        let report = |made: Result<Manifest>| match made {
            Ok(baseline) => {
                log::info!(schedule = schedule.name, baseline = baseline.id, "a baseline is done");
                archived.is_coverage_stale.set(true);
            }
            Err(error) => {
                log::warn!(schedule = schedule.name, %error, "a baseline failed, so the next backup is due now");
                archived.gap_ms.set(now_ms());
            }
        };
        let handle = |event: ArchiveEvent<'_>, baselines: &Baselines<'_>| match event {
            ArchiveEvent::Reached(_) => archived.has_begun.set(true),
            ArchiveEvent::Begins(keyspace, at) => {
                baselines.request(keyspace, at);
                archived.is_coverage_stale.set(true);
                log::info!(schedule = schedule.name, keyspace, from = at.millis(), "started archiving changes");
            }
            ArchiveEvent::Gone(keyspace) => {
                baselines.cancel(keyspace);
                log::info!(keyspace, "stopped archiving a deleted or erased keyspace");
            }
            ArchiveEvent::Trouble(error) => {
                log::warn!(schedule = schedule.name, %error, "some changes cannot be archived right now");
                archived.has_begun.set(true);
            }
        };
        let unread = RefCell::new(self.shared.admission.memory().charge(Class::Responses, Owner::default()));
        let details = |event: KeyspaceEvent<'_>| {
            if let KeyspaceEvent::Unread(bytes) = event {
                unread.borrow_mut().set(bytes);
            } else if let KeyspaceEvent::Reached(keyspace_id, at) = event {
                let before_ms = archived.reached_ms.borrow_mut().insert(keyspace_id, at.millis()).unwrap_or_default();
                if at.millis().saturating_sub(before_ms) > INTERRUPTION_MS {
                    archived.is_coverage_stale.set(true);
                }
            }
        };
        loop {
            let ended = contained(async {
                let target = self.open(schedule).await?;
                // Each run requests the baselines that it needs. An earlier request may name a keyspace that was
                // deleted since.
                let baselines = Baselines::limited(Some(schedule.bytes_per_second), &self.backup_lock);
                let event = |event: ArchiveEvent<'_>| handle(event, &baselines);
                let only = &schedule.keyspaces;
                let archiving =
                    archive_with_details(&self.client, &target, only, ARCHIVE_FLUSH_INTERVAL, &event, &details);
                tokio::select! {
                    ended = archiving => ended,
                    never = baselines.run(&self.client, &target, &report) => match never {},
                }
            })
            .await;
            unread.borrow_mut().set(0);
            archived.reached_ms.borrow_mut().clear();
            archived.is_coverage_stale.set(true);
            archived.has_begun.set(true);
            if let Err(error) = ended {
                log::warn!(schedule = schedule.name, %error, "archiving failed; retrying");
                let failure = error.to_string();
                self.note(schedule, |state| state.archive_failure.clone_from(&failure)).await;
            }
            sleep(ARCHIVE_BACKOFF).await;
        }
    }

    /// Keeps the restorable times in the schedule's state current, until the schedule is deleted.
    async fn publish_restorable(&self, schedule_id: u64, archived: &ArchiveState) {
        let mut stored = BTreeMap::new();
        let mut read_after_ms = 0;
        let mut was_complete = false;
        // Until the archive has passed the last backup, the target shows only that backup as the latest range.
        let mut awaited_ms = None::<u64>;
        let mut pause = POLL_INTERVAL;
        loop {
            sleep(std::mem::replace(&mut pause, POLL_INTERVAL)).await;
            let Some(schedule) = self.now(schedule_id) else { return };
            let state = schedule.state.clone().unwrap_or_default();
            // Copied first, so that the read of the target shows every gap before these times.
            let reached_ms = archived.reached_ms.borrow().clone();
            if !reached_ms.is_empty() && !state.archive_failure.is_empty() {
                self.note(&schedule, |state| state.archive_failure.clear()).await;
            }
            let is_backup_new = std::mem::replace(&mut read_after_ms, state.tried_ms) != state.tried_ms;
            let has_passed = awaited_ms.take_if(|ms| have_passed(&reached_ms, *ms)).is_some();
            if is_backup_new {
                awaited_ms = Some(now_ms());
            }
            if archived.is_coverage_stale.take() || is_backup_new || has_passed {
                let begun = Instant::now();
                match contained(self.read_coverage(&schedule)).await {
                    Ok(read) => stored = read,
                    Err(error) => {
                        log::debug!(%error, schedule = schedule.name, "cannot read the restorable ranges");
                        archived.is_coverage_stale.set(true);
                        pause = ARCHIVE_BACKOFF;
                        continue;
                    }
                }
                pause = (begun.elapsed() * COVERAGE_PAUSE_FACTOR).clamp(POLL_INTERVAL, ARCHIVE_BACKOFF);
            }
            let now = Restorable::of(&schedule, self.shared.view.load().catalog(), &stored, &reached_ms);
            if std::mem::replace(&mut was_complete, now.is_complete) != now.is_complete
                || has_passed
                || now.outdates(&state)
            {
                let edit = |state: &mut BackupState| {
                    state.archived_ms = now.archived_ms;
                    state.restorable.clone_from(&now.ranges);
                };
                self.note(&schedule, edit).await;
            }
        }
    }

    /// Reads what the schedule's target holds, by keyspace ID.
    async fn read_coverage(&self, schedule: &BackupSchedule) -> Result<BTreeMap<u32, KeyspaceCoverage>> {
        target_check::check(&schedule.target, &self.shared.config.backup_folder).map_err(BackupError::Target)?;
        let target = Target::open(&schedule.target, false)?;
        let all = coverage::read(&target, self.shared.cluster_id(), &schedule.keyspaces).await?;
        Ok(all.into_iter().map(|keyspace| (keyspace.keyspace_id, keyspace)).collect())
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
