//! The backups that users request outside a schedule's regular times (`kvctl backup schedule run`), and their results.
//!
//! Runs exist only in the memory of the catalog leader, so nodes of earlier releases never see them. A new leader does
//! not know the runs of its predecessor, and the client requests another one.
//!
//! Invariants: a run is served by a backup that starts after the request; a schedule has at most one waiting run.
//!
//! Not here: taking the backups (`backups`).

use std::collections::VecDeque;

use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{BackupRun, BackupRunState, BackupSchedule};
use parking_lot::Mutex;

/// The number of runs that are remembered: several for each of the at most 16 schedules.
const RUNS_MAX: usize = 128;

/// The recent runs of all schedules, the oldest first.
#[derive(Debug, Default)]
pub struct BackupRuns(Mutex<VecDeque<Entry>>);

#[derive(Debug)]
struct Entry {
    schedule_id: u64,
    run: BackupRun,
}

impl Entry {
    fn is(&self, schedule_id: u64, state: BackupRunState) -> bool {
        self.schedule_id == schedule_id && self.run.state() == state
    }
}

/// Returns a new run without an ID.
#[must_use]
pub fn waiting_run(schedule: &BackupSchedule, node: NodeId) -> BackupRun {
    BackupRun {
        schedule: schedule.name.clone(),
        target: schedule.target.clone(),
        node_id: node.0,
        state: BackupRunState::Waiting.into(),
        ..BackupRun::default()
    }
}

impl BackupRuns {
    /// Returns the schedule's waiting run, and adds one if there is none.
    pub fn request(&self, schedule: &BackupSchedule, node: NodeId) -> BackupRun {
        let schedule_id = schedule.schedule_id;
        let mut entries = self.0.lock();
        if let Some(entry) = entries.iter().find(|entry| entry.is(schedule_id, BackupRunState::Waiting)) {
            return entry.run.clone();
        }
        if entries.len() >= RUNS_MAX {
            entries.pop_front();
        }
        // A random ID is not mistaken for that of an earlier leader's run. JSON numbers hold 32 bits exactly.
        let run = BackupRun { run_id: u64::from(rand::random::<u32>()) + 1, ..waiting_run(schedule, node) };
        entries.push_back(Entry { schedule_id, run: run.clone() });
        run
    }

    /// Returns a run, unless it was abandoned or is no longer remembered.
    pub fn get(&self, schedule_id: u64, run_id: u64) -> Option<BackupRun> {
        let entries = self.0.lock();
        let entry = entries.iter().find(|entry| entry.schedule_id == schedule_id && entry.run.run_id == run_id);
        entry.map(|entry| entry.run.clone())
    }

    /// Returns whether a run of the schedule waits for a backup.
    pub fn is_requested(&self, schedule_id: u64) -> bool {
        self.0.lock().iter().any(|entry| entry.is(schedule_id, BackupRunState::Waiting))
    }

    /// Records why the schedule's waiting run, if there is one, has not started.
    pub fn explain_wait(&self, schedule_id: u64, cause: &str) {
        for entry in self.0.lock().iter_mut().filter(|entry| entry.is(schedule_id, BackupRunState::Waiting)) {
            cause.clone_into(&mut entry.run.waiting_for);
        }
    }

    /// Records that a backup of the schedule starts. It serves the waiting run, if there is one.
    pub fn start(&self, schedule_id: u64) -> RunningBackup<'_> {
        for entry in self.0.lock().iter_mut().filter(|entry| entry.is(schedule_id, BackupRunState::Waiting)) {
            entry.run.set_state(BackupRunState::Running);
            entry.run.waiting_for.clear();
        }
        RunningBackup { runs: self, schedule_id }
    }

    /// Abandons the waiting runs, which would otherwise start whenever this node leads again.
    pub fn abandon_waiting(&self) {
        self.0.lock().retain(|entry| entry.run.state() != BackupRunState::Waiting);
    }
}

/// A backup in progress. Dropping it without a result abandons its run.
#[derive(Debug)]
pub struct RunningBackup<'a> {
    runs: &'a BackupRuns,
    schedule_id: u64,
}

impl RunningBackup<'_> {
    /// Records the finished backup, with its base if it is incremental. The warning is usually empty.
    pub fn succeed(self, backup_id: &str, base_backup_id: Option<&str>, warning: &str) {
        self.update(|run| {
            run.set_state(BackupRunState::Done);
            backup_id.clone_into(&mut run.backup_id);
            base_backup_id.unwrap_or_default().clone_into(&mut run.base_backup_id);
            warning.clone_into(&mut run.warning);
        });
    }

    /// Records why the backup failed.
    pub fn fail(self, failure: String) {
        self.update(|run| {
            run.set_state(BackupRunState::Failed);
            run.failure = failure;
        });
    }

    fn update(&self, edit: impl FnOnce(&mut BackupRun)) {
        let mut entries = self.runs.0.lock();
        if let Some(entry) = entries.iter_mut().find(|entry| entry.is(self.schedule_id, BackupRunState::Running)) {
            edit(&mut entry.run);
        }
    }
}

impl Drop for RunningBackup<'_> {
    fn drop(&mut self) {
        self.runs.0.lock().retain(|entry| !entry.is(self.schedule_id, BackupRunState::Running));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(runs: &BackupRuns, schedule_id: u64) -> u64 {
        runs.request(&BackupSchedule { schedule_id, ..BackupSchedule::default() }, NodeId(1)).run_id
    }

    #[test]
    fn a_run_is_served_by_a_backup_that_starts_after_the_request() {
        let runs = BackupRuns::default();
        let regular = runs.start(1);
        let first = request(&runs, 1);
        assert_eq!(request(&runs, 1), first, "waiting requests share a run");
        regular.succeed("regular", None, "");
        assert!(runs.is_requested(1) && !runs.is_requested(2));
        let backup = runs.start(1);
        let second = request(&runs, 1);
        backup.succeed("requested", Some("regular"), "");
        runs.start(1).fail("disk full".to_owned());
        let done = runs.get(1, first).unwrap();
        assert_eq!(
            (done.state(), &*done.backup_id, &*done.base_backup_id),
            (BackupRunState::Done, "requested", "regular")
        );
        let failed = runs.get(1, second).unwrap();
        assert_eq!((failed.state(), &*failed.failure), (BackupRunState::Failed, "disk full"));
        assert_eq!(runs.get(2, first), None);
    }

    #[test]
    fn a_former_leader_forgets_its_unfinished_runs() {
        let runs = BackupRuns::default();
        let running = request(&runs, 1);
        let waiting = request(&runs, 2);
        drop(runs.start(1));
        runs.abandon_waiting();
        assert_eq!((runs.get(1, running), runs.get(2, waiting)), (None, None));
    }
}
