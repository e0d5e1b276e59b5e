//! Decides when a command that runs under a lock gets SIGTERM and SIGKILL, so that it stops before the lock expires.
//!
//! Does no I/O: all times are values of `channel::now`.

use std::time::Duration;

use super::channel::{Cause, Deadline};

/// The longest time between SIGTERM and SIGKILL.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long other processes may run after the command has exited. A `tee` that still writes its output needs it.
const LINGER: Duration = Duration::from_secs(2);

/// SIGKILL is repeated, because a process can fork between being listed and being killed.
const KILL_INTERVAL: Duration = Duration::from_millis(100);

/// The signal that the supervisor sends next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Terminate,
    Kill,
}

/// The state machine that escalates from SIGTERM to SIGKILL.
#[derive(Debug)]
pub(super) struct SignalSchedule {
    deadline: Deadline,
    /// When the job has to end even though its lock is held.
    stop_at: Duration,
    last_step: Option<(Step, Duration)>,
}

impl SignalSchedule {
    pub(super) fn new(deadline: Deadline) -> Self {
        Self { deadline, stop_at: Duration::MAX, last_step: None }
    }

    /// After SIGTERM a renewal only extends the grace period.
    pub(super) fn set_deadline(&mut self, deadline: Deadline) {
        self.deadline = deadline;
    }

    pub(super) fn stop(&mut self, now: Duration) {
        self.stop_at = self.stop_at.min(now);
    }

    pub(super) fn command_exited(&mut self, now: Duration) {
        self.stop(now + LINGER);
    }

    /// Returns the time of the next step.
    pub(super) fn due(&self) -> Duration {
        match self.last_step {
            None => self.stop_at.min(self.deadline.terminate_at),
            Some((Step::Terminate, at)) => (at + GRACE_PERIOD).min(self.deadline.kill_at),
            Some((Step::Kill, at)) => at + KILL_INTERVAL,
        }
    }

    /// Returns why the first step is due.
    pub(super) fn cause(&self) -> Cause {
        if self.stop_at <= self.deadline.terminate_at { Cause::Stop } else { Cause::Deadline }
    }

    /// Takes the step that is due. A job whose lock may have expired already gets no grace period.
    pub(super) fn advance(&mut self, now: Duration) -> Step {
        let step = if self.last_step.is_none() && now < self.deadline.kill_at { Step::Terminate } else { Step::Kill };
        self.last_step = Some((step, now));
        step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn deadline(terminate_at: u64, kill_at: u64) -> Deadline {
        Deadline { terminate_at: at(terminate_at), kill_at: at(kill_at) }
    }

    #[test]
    fn a_job_is_killed_when_its_lock_can_expire() {
        let mut schedule = SignalSchedule::new(deadline(10, 12));
        schedule.set_deadline(deadline(14, 16));
        assert_eq!((schedule.due(), schedule.cause()), (at(14), Cause::Deadline));
        assert_eq!(schedule.advance(at(14)), Step::Terminate);
        assert_eq!(schedule.due(), at(16));
        assert_eq!(schedule.advance(at(16)), Step::Kill);
        assert_eq!(schedule.due(), at(16) + KILL_INTERVAL);
        assert_eq!(schedule.advance(at(17)), Step::Kill);
    }

    #[test]
    fn a_stopped_job_has_the_whole_grace_period_only_while_its_lock_is_renewed() {
        let mut schedule = SignalSchedule::new(deadline(5, 6));
        schedule.stop(at(1));
        assert_eq!((schedule.due(), schedule.cause()), (at(1), Cause::Stop));
        assert_eq!(schedule.advance(at(1)), Step::Terminate);
        assert_eq!(schedule.due(), at(6));
        schedule.set_deadline(deadline(20, 21));
        assert_eq!(schedule.due(), at(1) + GRACE_PERIOD);
    }

    #[test]
    fn a_supervisor_that_was_frozen_beyond_the_deadline_kills_at_once() {
        assert_eq!(SignalSchedule::new(deadline(5, 6)).advance(at(60)), Step::Kill);
    }

    #[test]
    fn leftover_processes_may_finish_unless_the_job_is_stopped() {
        let mut schedule = SignalSchedule::new(deadline(50, 60));
        schedule.command_exited(at(1));
        assert_eq!(schedule.due(), at(1) + LINGER);
        schedule.stop(at(2));
        assert_eq!(schedule.due(), at(2));
    }
}
