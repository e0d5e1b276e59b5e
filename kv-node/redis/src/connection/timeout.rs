//! Fails a waiting pipeline before its library times out, because the library would then repeat the applied writes.
//!
//! The waits of a burst (`retries`) add up, since go-redis has one timeout for a whole pipeline. A lone command or
//! transaction keeps waiting, so that an election stays invisible.
//!
//! Invariants:
//! - A write that was submitted fails with an unknown outcome, because withdrawing its job may come too late.
//! - After a timeout, the burst starts no further command on data.
//!
//! Not here: the ten seconds for which the node holds a job (`Node::submit`).

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::{Connection, InFlightRequest, RequestState};
use crate::commands::Command;
use crate::failure::{Failure, error};
use crate::retries::LIBRARY_TIMEOUT;

/// How long the requests of a burst wait in all. Older versions of go-redis give a whole pipeline 3 s.
const PIPELINE_TIMEOUT: Duration = Duration::from_millis(2300);
/// An interval without any reply counts as a wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The libraries that time out and repeat a pipeline by default. Overload only slows the pipelines of other clients.
const REPEATING_LIBRARIES: [&str; 2] = ["redis-py", "go-redis"];

pub(super) const TIMED_OUT: Failure =
    error("NOTAPPLIED the pipeline waited too long for a leaderless or overloaded shard: retry this command");
const TIMED_OUT_IN_FLIGHT: &str =
    "UNKNOWN the command may have been applied: its pipeline waited too long for a leaderless or overloaded shard";

/// The commands and waits of the current burst.
#[derive(Default)]
pub(super) struct Burst {
    /// The number of commands on data that have started. A transaction counts once.
    pub(super) commands: usize,
    pub(super) may_write: bool,
    pub(super) has_timed_out: bool,
    /// No request has completed since the last check.
    pub(super) is_stalled: bool,
    first_wait: Option<Instant>,
    waited: Duration,
}

impl Burst {
    /// Records the interval since the last check. Returns whether the burst is waiting and has used up its time.
    fn check(&mut self, is_waiting: bool, interval: Duration, now: Instant) -> bool {
        if std::mem::replace(&mut self.is_stalled, is_waiting) && is_waiting {
            self.first_wait.get_or_insert(now);
            self.waited += interval;
            return self.may_write && self.waited >= PIPELINE_TIMEOUT;
        }
        // Old waits are forgotten, because the burst of a shared connection may never end.
        if self.first_wait.take_if(|first| now - *first > LIBRARY_TIMEOUT).is_some() {
            self.waited = Duration::ZERO;
        }
        false
    }
}

/// Runs only while a pipeline is in flight, and is reused by later bursts.
pub(super) type CheckTimer = Option<Pin<Box<Sleep>>>;

impl InFlightRequest {
    fn is_pending(&self) -> bool {
        !matches!(self.work, RequestState::Done(_) | RequestState::Refused(_))
    }
}

impl Connection {
    /// Fails the requests in flight if their burst has waited too long. Returns whether it did.
    pub(super) fn poll_timeout(&mut self, context: &mut Context<'_>) -> bool {
        if self.in_flight.is_empty() || (self.burst.commands < 2 && self.next.is_none() && !self.wire.has_input()) {
            return false;
        }
        loop {
            let timer = self.check_timer.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
            if timer.as_mut().poll(context).is_pending() {
                return false;
            }
            let now = Instant::now();
            let interval = now - timer.deadline() + CHECK_INTERVAL;
            timer.as_mut().reset(now + CHECK_INTERVAL);
            let is_waiting = self.is_waiting();
            if self.burst.check(is_waiting, interval, now) && self.may_time_out() {
                self.time_out(context);
                return true;
            }
        }
    }

    /// Returns whether the client waits for a shard. A blocked client has asked to wait, and a muted one expects no reply.
    fn is_waiting(&self) -> bool {
        let waits = |first: &InFlightRequest| {
            first.is_pending() && !first.is_muted && first.command.is_some_and(Command::uses_data)
        };
        self.in_flight.front().is_some_and(waits) && !self.is_blocked()
    }

    fn may_time_out(&self) -> bool {
        // A task, such as FLUSHDB, may take long without ever waiting.
        let is_task = self.in_flight.front().is_some_and(|first| matches!(first.work, RequestState::Task(_)));
        let is_repeating_library = {
            let state = self.session.client.state.lock();
            REPEATING_LIBRARIES.iter().any(|name| state.library.starts_with(name))
        };
        (is_repeating_library && !is_task) || self.session.shared.node.lacks_leader(self.settings.database)
    }

    #[cold]
    fn time_out(&mut self, context: &mut Context<'_>) {
        self.burst.has_timed_out = true;
        for index in 0..self.in_flight.len() {
            self.receive_results(index, context);
        }
        // The last job is withdrawn first, so that no job runs without the jobs before it.
        for request in self.in_flight.iter_mut().rev().filter(|request| request.is_pending()) {
            self.watches -= usize::from(matches!(request.work, RequestState::Watch(..)));
            let may_be_applied = request.may_write && !matches!(request.work, RequestState::Held(_));
            let failure = if may_be_applied { Failure::MaybeApplied(TIMED_OUT_IN_FLIGHT.into()) } else { TIMED_OUT };
            request.work = RequestState::Done(Err(failure));
        }
    }
}
