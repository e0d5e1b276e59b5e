//! Computes when a schedule's next backup is due, and whether it is full or incremental. Does no I/O.

use std::time::Duration;

use kv_proto::pb::admin::v1::{BackupSchedule, BackupState};

/// Delay before a failed backup is retried, unless the next one is due earlier.
const RETRY_DELAY_MS: u64 = 60_000;

/// A backup that is dated further in the future than this was made under a wrong clock.
const FUTURE_MAX_MS: u64 = 60_000;

/// The next action of a backup schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupDue {
    /// Take a full backup.
    Full,
    /// Take an incremental backup.
    Incremental,
    /// No backup is due for this long.
    Later(Duration),
}

/// Returns the latest scheduled time at or before `now_ms`, or `None` if the first is still in the future.
fn last(first_ms: u64, every_seconds: u64, now_ms: u64) -> Option<u64> {
    let every_ms = every_seconds.saturating_mul(1000).max(1);
    now_ms.checked_sub(first_ms).map(|passed| now_ms - passed % every_ms)
}

/// The most recent of a schedule's states. A state from the future is ignored, because it would suspend backups until
/// then.
#[must_use]
pub fn latest_state<'s>(states: impl IntoIterator<Item = &'s BackupState>, now_ms: u64) -> Option<BackupState> {
    let is_past = |state: &&BackupState| state.tried_ms.max(state.done_ms).saturating_sub(now_ms) <= FUTURE_MAX_MS;
    states.into_iter().filter(is_past).max_by_key(|state| state.tried_ms).cloned()
}

/// Returns the schedule's next action. If the last backup began before `gap_ms`, a gap in the change archive, another
/// is due at once.
#[must_use]
pub fn due(schedule: &BackupSchedule, gap_ms: u64, now_ms: u64) -> BackupDue {
    let state = schedule.state.clone().unwrap_or_default();
    let Some(scheduled_ms) = last(schedule.first_ms, schedule.every_seconds, now_ms) else {
        return BackupDue::Later(Duration::from_millis(schedule.first_ms - now_ms));
    };
    let next = scheduled_ms.saturating_add(schedule.every_seconds.saturating_mul(1000));
    let is_enough = state.done_ms >= gap_ms || state.done_ms == 0;
    if state.done_ms >= scheduled_ms && is_enough {
        return BackupDue::Later(Duration::from_millis(next - now_ms));
    }
    let again = state.tried_ms.saturating_add(RETRY_DELAY_MS).min(next);
    if !state.failure.is_empty() && state.tried_ms >= scheduled_ms && again > now_ms {
        return BackupDue::Later(Duration::from_millis(again - now_ms));
    }
    due_now(schedule, now_ms)
}

/// Returns the kind of a backup that starts now, whether it is scheduled or requested.
#[must_use]
pub fn due_now(schedule: &BackupSchedule, now_ms: u64) -> BackupDue {
    let full_ms = schedule.state.as_ref().map_or(0, |state| state.full_ms);
    let has_full = |scheduled_ms| full_ms > 0 && full_ms >= scheduled_ms;
    let is_incremental = schedule.full_every_seconds > 0
        && last(schedule.first_ms, schedule.full_every_seconds, now_ms).is_some_and(has_full);
    if is_incremental { BackupDue::Incremental } else { BackupDue::Full }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every hundred seconds from the thousandth on, all of it every three hundred.
    fn at(now: u64, [done, full, failed]: [u64; 3]) -> BackupDue {
        let state = BackupState {
            done_ms: done * 1000,
            full_ms: full * 1000,
            tried_ms: done.max(failed) * 1000,
            failure: if failed > 0 { "full disk".into() } else { String::new() },
            ..BackupState::default()
        };
        let schedule = BackupSchedule {
            first_ms: 1_000_000,
            every_seconds: 100,
            full_every_seconds: 300,
            state: Some(state),
            ..BackupSchedule::default()
        };
        due(&schedule, 0, now * 1000)
    }

    #[test]
    fn a_backup_is_due_at_its_scheduled_time_or_soon_after_a_missed_one() {
        let later = |seconds| BackupDue::Later(Duration::from_secs(seconds));
        assert_eq!(at(990, [0, 0, 0]), later(10));
        assert_eq!(at(1000, [0, 0, 0]), BackupDue::Full);
        assert_eq!(at(1050, [1001, 1001, 0]), later(50));
        assert_eq!(at(1100, [1001, 1001, 0]), BackupDue::Incremental);
        assert_eq!(at(1290, [1001, 1001, 0]), BackupDue::Incremental, "several were missed: one is made");
        assert_eq!(at(1300, [1201, 1001, 0]), BackupDue::Full);
        assert_eq!(at(1400, [1301, 1001, 0]), BackupDue::Full, "as long as there was none");
    }

    #[test]
    fn a_backup_that_was_made_under_a_clock_that_was_ahead_does_not_suspend_the_schedule() {
        let state = |tried_ms, done_ms| BackupState { tried_ms, done_ms, ..BackupState::default() };
        let states = [state(1000, 1000), state(2000, 1000), state(3000, 900_000), state(900_000, 0)];
        assert_eq!(latest_state(&states, 5000), Some(state(2000, 1000)));
        assert_eq!(latest_state(&states[2..], 5000), None);
        assert_eq!(latest_state(&states, 899_000), Some(state(900_000, 0)));
    }

    #[test]
    fn a_requested_backup_does_not_shift_the_regular_times() {
        let later = |seconds| BackupDue::Later(Duration::from_secs(seconds));
        assert_eq!(at(995, [990, 990, 0]), later(5));
        assert_eq!(at(1000, [990, 990, 0]), BackupDue::Full);
        assert_eq!(at(1095, [1090, 1001, 0]), later(5));
        assert_eq!(at(1100, [1090, 1001, 0]), BackupDue::Incremental);
        assert_eq!(at(1090, [1001, 1001, 1010]), later(10), "a requested backup that failed is not retried");
    }

    #[test]
    fn a_gap_in_the_archive_makes_a_backup_due() {
        let state = BackupState { done_ms: 10_000, full_ms: 10_000, ..BackupState::default() };
        let schedule =
            BackupSchedule { first_ms: 1000, every_seconds: 100, state: Some(state), ..BackupSchedule::default() };
        assert_eq!(due(&schedule, 9_000, 20_000), BackupDue::Later(Duration::from_secs(81)));
        assert_eq!(due(&schedule, 15_000, 20_000), BackupDue::Full);
    }

    #[test]
    fn a_failed_backup_is_retried_after_a_minute_or_when_the_next_is_due() {
        let later = |seconds| BackupDue::Later(Duration::from_secs(seconds));
        assert_eq!(at(1110, [1001, 1001, 1105]), later(55));
        assert_eq!(at(1165, [1001, 1001, 1105]), BackupDue::Incremental);
        assert_eq!(at(1198, [1001, 1001, 1190]), later(2));
        assert_eq!(at(1200, [1001, 1001, 1190]), BackupDue::Incremental);
    }
}
