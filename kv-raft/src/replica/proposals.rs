//! The leader's proposal queue, which batches waiting commands into Raft log entries (group commit).
//!
//! Invariants:
//! - when an entry completes, the queued commands form the next one, after at most a short batching delay;
//! - a second entry is pipelined only behind a large one;
//! - every dequeued command gets exactly one result;
//! - a command that is cancelled or times out in the queue is never proposed, so its caller knows whether it may still
//!   apply;
//! - while commands are queued, a task is proposing, and enforces all their deadlines with one timer;
//! - while the entries in flight cannot reach a quorum, queued commands fail instead of waiting.
//!
//! Not here: proposing one entry (`entry`); applying commands (`state_machine`); finding the leader (kv-node,
//! `router`).

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use kv_proto::limits::BATCH_BYTES_MAX;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant as Deadline;

use super::batching_delay::BatchingDelay;
use super::completions::{Caller, Callers, ProposeResult, ProposeResults};
use super::slow_replies::SLOW_ENTRY;
use super::{ProposeError, Replica};
use crate::command::{EncodedCommand, Reply};
use crate::grouping::Grouping;
use crate::metrics::Stage;

/// The maximum entries in flight per replica. Raft's cost is per entry, so batching usually beats pipelining, except
/// while a large entry is sent and synced.
const IN_FLIGHT: usize = 2;

/// The bytes in flight from which a second entry is pipelined.
const LARGE_BYTES: usize = 64 << 10;

/// The maximum entry size, unless a single command is larger. An entry then delays the next only briefly, and the 64
/// entries that openraft reads at once during replay fit in memory for several shards.
const ENTRY_BYTES_TARGET: usize = 256 << 10;

/// The maximum commands per entry, which bounds the time to apply it.
const ENTRY_COMMANDS_MAX: usize = 4096;

/// The maximum queued commands per replica: one second's worth at full speed. Longer waits are useless.
const QUEUE_COMMANDS: usize = 65_536;

/// The maximum queued bytes per replica.
const QUEUE_BYTES: usize = 64 << 20;

/// The minimum interval between deadline scans, because a scan locks the whole queue.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_millis(5);

const _: () = assert!(QUEUE_BYTES > 2 * BATCH_BYTES_MAX);

struct QueuedCommand {
    command: EncodedCommand,
    caller: Caller,
    since: Instant,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<QueuedCommand>,
    bytes: usize,
    /// Tasks that propose entries. Invariant: at most [`IN_FLIGHT`].
    in_flight: usize,
    /// The total size of the entries in flight.
    in_flight_bytes: usize,
    /// When to scan the deadlines next: at most [`DEADLINE_POLL_INTERVAL`] after the earliest. `None` if no queued
    /// command has one.
    next_deadline_scan: Option<Deadline>,
    /// Whether the entries in flight cannot reach a quorum.
    silent: bool,
    /// Whether proposals are paused for a leader transfer.
    paused: bool,
}

/// The queue of one replica.
#[derive(Default)]
pub(super) struct Proposals {
    queue: Mutex<Queue>,
    batching_delay: BatchingDelay,
    /// Signals a new earliest deadline.
    earlier_deadline: Notify,
    /// Signals that a proposing task has ended.
    ended: Notify,
    /// Signals a pause, which must not wait for the next commit group.
    pausing: Notify,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.waiting.len() >= QUEUE_COMMANDS || self.bytes >= QUEUE_BYTES
    }

    /// Queues a command. Returns whether its deadline is the earliest.
    fn push(&mut self, waiting: QueuedCommand) -> bool {
        let deadline = waiting.caller.deadline;
        let is_first = deadline.is_some_and(|deadline| self.next_deadline_scan.is_none_or(|at| deadline < at));
        if is_first {
            self.next_deadline_scan = deadline;
        }
        self.bytes += waiting.command.bytes();
        self.waiting.push_back(waiting);
        is_first
    }

    fn pop(&mut self) -> Option<QueuedCommand> {
        let waiting = self.waiting.pop_front()?;
        self.bytes -= waiting.command.bytes();
        if self.waiting.is_empty() {
            self.next_deadline_scan = None;
        }
        Some(waiting)
    }

    /// Removes and returns the commands whose deadline has passed.
    fn take_late(&mut self, now: Deadline) -> VecDeque<QueuedCommand> {
        if self.next_deadline_scan.is_none_or(|at| now < at) {
            return VecDeque::new();
        }
        let (late, waiting): (VecDeque<_>, _) = self.waiting.drain(..).partition(|waiting| waiting.caller.is_late(now));
        self.bytes -= late.iter().map(|waiting| waiting.command.bytes()).sum::<usize>();
        let first = waiting.iter().filter_map(|waiting| waiting.caller.deadline).min();
        self.next_deadline_scan = first.map(|first| first.max(now + DEADLINE_POLL_INTERVAL));
        self.waiting = waiting;
        late
    }

    /// Whether an entry may be proposed beside `others` in flight.
    fn may_propose(&self, others: usize) -> bool {
        !self.paused && (others == 0 || (others < IN_FLIGHT && self.in_flight_bytes >= LARGE_BYTES))
    }

    /// Returns the next entry's commands and size, for a task with no entry in flight. On `None` the task must end.
    fn next_entry(&mut self) -> Option<(Vec<QueuedCommand>, usize)> {
        let (taken, bytes) = if self.may_propose(self.in_flight - 1) { self.take() } else { Default::default() };
        if taken.is_empty() {
            self.in_flight -= 1;
            return None;
        }
        self.in_flight_bytes += bytes;
        Some((taken, bytes))
    }

    /// Returns whether the caller must start another proposing task, and counts that task.
    fn begin_another(&mut self) -> bool {
        let begin = !self.waiting.is_empty() && self.may_propose(self.in_flight);
        self.in_flight += usize::from(begin);
        begin
    }

    fn drain(&mut self) -> Vec<QueuedCommand> {
        std::iter::from_fn(|| self.pop()).collect()
    }

    /// Dequeues the next entry's commands, skipping cancelled ones, and returns them with their size.
    fn take(&mut self) -> (Vec<QueuedCommand>, usize) {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            let full = bytes + next.command.bytes() > ENTRY_BYTES_TARGET || taken.len() >= ENTRY_COMMANDS_MAX;
            if full && !taken.is_empty() {
                break;
            }
            let Some(next) = self.pop() else { break };
            if !next.caller.has_gone() {
                bytes += next.command.bytes();
                taken.push(next);
            }
        }
        (taken, bytes)
    }
}

impl Proposals {
    /// Returns whether no command is queued or in flight.
    pub(super) fn is_idle(&self) -> bool {
        let queue = self.queue.lock();
        queue.in_flight == 0 && queue.waiting.is_empty()
    }

    /// Returns whether there is an entry to propose that gains from a commit group. A large one would only delay it.
    fn is_next_entry_small(&self) -> bool {
        let queue = self.queue.lock();
        !queue.paused && !queue.waiting.is_empty() && queue.bytes < LARGE_BYTES
    }

    /// Fails all queued commands.
    pub(super) fn fail_waiting(&self, error: &ProposeError) {
        let waiting = self.queue.lock().drain();
        refuse(waiting, error);
    }

    /// Applies the batching delay, given the numbers of just-answered writers and current readers.
    async fn gather(&self, answered: usize, reading: usize) {
        let (waiting, alone) = {
            let queue = self.queue.lock();
            (queue.waiting.len(), queue.in_flight == 1)
        };
        if alone {
            self.batching_delay.gather(waiting, answered, reading).await;
        }
    }

    /// Pauses or resumes proposals. Returns whether the caller must start a proposing task.
    fn set_paused(&self, paused: bool) -> bool {
        let mut queue = self.queue.lock();
        queue.paused = paused;
        queue.begin_another()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.queue.lock().paused
    }

    /// Waits until no entry is in flight. Proposals must be paused.
    pub(super) async fn landed(&self) {
        while self.queue.lock().in_flight > 0 {
            self.ended.notified().await;
        }
    }

    /// Fails the queued commands whose deadline has passed.
    fn fail_late(&self, now: Deadline) {
        let late = self.queue.lock().take_late(now);
        refuse(late, &ProposeError::TimedOut { proposed: false });
    }

    /// Waits until a queued command's deadline or until `at`, whichever is earlier.
    async fn late_by(&self, at: Option<Deadline>) {
        loop {
            let next_deadline_scan = self.queue.lock().next_deadline_scan;
            let Some(at) = next_deadline_scan.into_iter().chain(at).min() else {
                self.earlier_deadline.notified().await;
                continue;
            };
            tokio::select! {
                () = tokio::time::sleep_until(at) => return,
                () = self.earlier_deadline.notified() => {}
            }
        }
    }

    /// Sets whether the quorum is lost. If it is, the queued commands fail.
    fn set_silent(&self, silent: bool) {
        let waiting = {
            let mut queue = self.queue.lock();
            queue.silent = silent;
            if silent { queue.drain() } else { Vec::new() }
        };
        refuse(waiting, &ProposeError::NoQuorum);
    }
}

fn refuse(waiting: impl IntoIterator<Item = QueuedCommand>, error: &ProposeError) {
    for waiting in waiting {
        waiting.caller.answer(Err(error.clone()));
    }
}

/// Pauses proposals until it is dropped. Queued commands then continue, or fail if the replica is no longer the leader.
struct PauseGuard<'a>(&'a Replica);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        let Self(replica) = self;
        if !replica.is_leader() {
            replica.proposals.fail_waiting(&ProposeError::NotLeader { leader: replica.leader() });
        }
        if replica.proposals.set_paused(false)
            && let Some(replica) = replica.arc()
            // No task can be spawned while the runtime is being dropped.
            && Handle::try_current().is_ok()
        {
            replica.tasks.spawn(Arc::clone(&replica).proposer());
        }
    }
}

impl Replica {
    /// Runs `work` with proposals paused. Queued commands still time out.
    pub(super) async fn without_proposals<T>(&self, work: impl Future<Output = T>) -> T {
        self.proposals.set_paused(true);
        self.proposals.pausing.notify_waiters();
        let _paused = PauseGuard(self);
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.proposals.late_by(None) => self.proposals.fail_late(Deadline::now()),
            }
        }
    }

    /// Proposes a command and waits for its reply. The command may still apply if the future is dropped.
    pub async fn propose(&self, command: EncodedCommand) -> ProposeResult {
        let answers = ProposeResults::default();
        self.propose_into(command, None, &answers, 0)?;
        answers.only().await
    }

    /// Like [`Replica::propose_into`], for a command that is not urgent. It waits up to `max_wait` to share an entry
    /// with others.
    pub fn propose_patiently(
        &self,
        command: EncodedCommand,
        deadline: Option<Deadline>,
        (answers, number): (&ProposeResults, usize),
        max_wait: Duration,
    ) -> Result<(), ProposeError> {
        if max_wait.is_zero() || self.locks.has_waiting() {
            return self.propose_into(command, deadline, answers, number);
        }
        let caller = || answers.caller(number, deadline);
        let (is_first, ..) = self.enter(command, Instant::now(), caller, false)?;
        if is_first {
            self.proposals.earlier_deadline.notify_one();
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn(async move {
                let _ = replica.stopping.run_until_cancelled(tokio::time::sleep(max_wait)).await;
                replica.hurry();
            });
        }
        Ok(())
    }

    /// Proposes the queued commands without waiting for more.
    pub(super) fn hurry(&self) {
        if self.proposals.queue.lock().begin_another()
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn(replica.proposer());
        }
    }

    /// Queues a command, whose result arrives in `answers` under `number`. No result follows an error. After the
    /// deadline, [`ProposeError::TimedOut`] says whether the command may still apply.
    pub fn propose_into(
        &self,
        command: EncodedCommand,
        deadline: Option<Deadline>,
        answers: &ProposeResults,
        number: usize,
    ) -> Result<(), ProposeError> {
        let since = Instant::now();
        let caller = || answers.caller(number, deadline);
        let (is_first, start, waiting) = self.enter(command, since, caller, true)?;
        self.proposals.batching_delay.came(waiting);
        if start && let Some(replica) = self.arc() {
            self.tasks.spawn(replica.proposer());
        } else if is_first {
            self.proposals.earlier_deadline.notify_one();
        }
        Ok(())
    }

    /// Queues a command, and creates its result sender only on success. Returns whether its deadline is the earliest,
    /// whether a proposing task must start, and the queue length.
    fn enter(
        &self,
        command: EncodedCommand,
        since: Instant,
        caller: impl FnOnce() -> Caller,
        begins: bool,
    ) -> Result<(bool, bool, usize), ProposeError> {
        crate::panic_failpoint!("replica.enqueue", command.as_bytes());
        self.check_leads().map_err(|error| self.count_overload(error))?;
        self.touch_and_wake();
        if let Some(reply) = self.context.slow_replies.find(self.shard, &command, since) {
            caller().answer(Ok(reply));
            return Ok((false, false, 0));
        }
        self.commit_groups().request_queued();
        let mut queue = self.proposals.queue.lock();
        if queue.silent {
            return Err(ProposeError::NoQuorum);
        }
        if queue.is_full() {
            return Err(self.count_overload(ProposeError::Overloaded { queue: "the shard's queue of proposals" }));
        }
        let is_first = queue.push(QueuedCommand { command, caller: caller(), since });
        Ok((is_first, begins && queue.begin_another(), queue.waiting.len()))
    }

    fn commit_groups(&self) -> &Grouping {
        &self.context.transport.inner().commit_groups
    }

    fn count_overload(&self, error: ProposeError) -> ProposeError {
        if matches!(error, ProposeError::Overloaded { .. }) {
            self.context.metrics.overloaded.inc();
        }
        error
    }

    pub(super) fn check_leads(&self) -> Result<(), ProposeError> {
        if let Some(reason) = self.failure() {
            return Err(ProposeError::Fatal(reason));
        }
        if self.stopping.is_cancelled() {
            return Err(ProposeError::Stopped);
        }
        if self.is_leader() && !self.is_quarantined() {
            return Ok(());
        }
        Err(ProposeError::NotLeader { leader: self.leader().filter(|leader| leader.replica != self.replica) })
    }

    /// Returns the proposing task, boxed because it may spawn another.
    fn proposer(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.propose_waiting())
    }

    /// Proposes entries until the queue is empty.
    async fn propose_waiting(self: Arc<Self>) {
        let groups = self.commit_groups();
        loop {
            let paused = self.proposals.pausing.notified();
            // An entry that may release a contended lock does not wait.
            if self.proposals.is_next_entry_small() && !self.locks.has_waiting() {
                tokio::select! {
                    biased;
                    () = groups.turn() => {}
                    () = paused => {}
                }
            }
            self.proposals.fail_late(Deadline::now());
            let (next, another) = {
                let mut queue = self.proposals.queue.lock();
                let next = queue.next_entry();
                (next, queue.begin_another())
            };
            if another {
                self.tasks.spawn(Arc::clone(&self).proposer());
            }
            let Some((taken, bytes)) = next else {
                // This task may have consumed a deadline notification that the other task needs.
                self.proposals.earlier_deadline.notify_one();
                self.proposals.ended.notify_one();
                return;
            };
            let mut commands = Vec::with_capacity(taken.len());
            let mut callers = Vec::with_capacity(taken.len());
            let now = Instant::now();
            let oldest = taken.first().map_or(now, |waiting| waiting.since);
            for waiting in taken {
                self.context.metrics.observe_duration(Stage::Queue, now.saturating_duration_since(waiting.since));
                // A retry may have waited behind its original.
                if let Some(reply) = self.context.slow_replies.find(self.shard, &waiting.command, now) {
                    waiting.caller.answer(Ok(reply));
                } else {
                    commands.push(waiting.command);
                    callers.push(waiting.caller);
                }
            }
            let count = commands.len();
            if count == 0 {
                self.proposals.queue.lock().in_flight_bytes -= bytes;
                continue;
            }
            let mut callers = Callers::new(callers);
            let grouped = (bytes < LARGE_BYTES).then(|| groups.join(count, self.context.read_groups.is_busy()));
            let proposed = self.propose_watched(&commands, &mut callers).await;
            let is_delayed_by_group = grouped.is_some() && groups.is_closed();
            drop(grouped);
            self.proposals.queue.lock().in_flight_bytes -= bytes;
            let is_applied = proposed.is_ok();
            if let Ok(replies) = &proposed
                && oldest.elapsed() >= SLOW_ENTRY
            {
                self.context.slow_replies.keep(self.shard, &commands, replies, Instant::now());
            }
            callers.answer(proposed);
            if is_applied && !is_delayed_by_group {
                self.proposals.gather(count, self.reads.readers()).await;
            }
        }
    }

    /// Proposes an entry. Meanwhile it enforces deadlines, and fails queued commands if the quorum is lost.
    async fn propose_watched(
        &self,
        commands: &[EncodedCommand],
        callers: &mut Callers,
    ) -> Result<Vec<Reply>, ProposeError> {
        let mut proposed = pin!(self.propose_entry(commands));
        let mut max_wait = pin!(tokio::time::sleep(self.quorum_timeout()));
        loop {
            tokio::select! {
                biased;
                result = &mut proposed => {
                    self.proposals.set_silent(false);
                    return result;
                }
                () = self.proposals.late_by(callers.first_deadline()) => {
                    let now = Deadline::now();
                    self.proposals.fail_late(now);
                    callers.fail_late(now);
                }
                () = &mut max_wait => {
                    self.proposals.set_silent(self.lacks_quorum(&self.raft.metrics().borrow_watched()));
                    max_wait.as_mut().reset(Deadline::now() + self.quorum_timeout());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Operation};

    fn waiting(bytes: usize, caller: Caller) -> QueuedCommand {
        let value = vec![0; bytes];
        let operations = vec![Operation::Put { key: b"k", value: &value }];
        let command = EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations });
        QueuedCommand { command, caller, since: Instant::now() }
    }

    #[test]
    fn what_waits_together_becomes_one_entry_up_to_its_size() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        for bytes in [10, 10, ENTRY_BYTES_TARGET, 10] {
            queue.push(waiting(bytes, answers.caller(0, None)));
        }
        assert_eq!(queue.take().0.len(), 2, "the large one does not fit with the first two");
        assert_eq!(queue.take().0.len(), 1, "the large one goes alone");
        assert_eq!(queue.take().0.len(), 1);
        assert!(queue.take().0.is_empty());
        assert_eq!(queue.bytes, 0);
    }

    #[test]
    fn a_second_entry_is_proposed_only_beside_a_large_one() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let push = |queue: &mut Queue, bytes| queue.push(waiting(bytes, answers.caller(0, None)));
        push(&mut queue, 10);
        assert!(queue.may_propose(0));
        queue.in_flight = 1;
        let (_, small) = queue.next_entry().unwrap();
        push(&mut queue, LARGE_BYTES);
        assert!(!queue.may_propose(queue.in_flight), "what comes meanwhile waits for company");
        queue.in_flight_bytes -= small;
        let (_, large) = queue.next_entry().unwrap();
        assert!(large >= LARGE_BYTES && queue.may_propose(queue.in_flight));
        queue.in_flight = 2;
        push(&mut queue, 10);
        assert!(queue.next_entry().is_some(), "the second task proposes beside the large entry");
        assert!(!queue.may_propose(queue.in_flight));
        queue.in_flight_bytes -= large;
        push(&mut queue, 10);
        assert!(queue.next_entry().is_none(), "the first leaves what waits to the second, whose entry is small");
        assert!(queue.next_entry().is_some_and(|(taken, _)| taken.len() == 1));
    }

    #[test]
    fn a_caller_that_has_gone_is_not_proposed() {
        let (mut queue, gone, answers) = (Queue::default(), ProposeResults::default(), ProposeResults::default());
        queue.push(waiting(10, gone.caller(0, None)));
        queue.push(waiting(10, answers.caller(0, None)));
        drop(gone);
        assert_eq!(queue.take().0.len(), 1);
    }

    #[test]
    fn whose_time_is_up_while_it_waits_is_never_taken() {
        let (mut queue, answers, now) = (Queue::default(), ProposeResults::default(), Deadline::now());
        let at = |seconds| now + Duration::from_secs(seconds);
        let firsts = [2, 1, 3].map(|seconds| queue.push(waiting(10, answers.caller(0, Some(at(seconds))))));
        assert_eq!(firsts, [true, true, false]);
        assert!(queue.take_late(at(0)).is_empty());
        assert_eq!((queue.take_late(at(2)).len(), queue.next_deadline_scan), (2, Some(at(3))));
        queue.push(waiting(10, answers.caller(0, Some(at(3) + DEADLINE_POLL_INTERVAL / 2))));
        assert_eq!(
            (queue.take_late(at(3)).len(), queue.next_deadline_scan),
            (1, Some(at(3) + DEADLINE_POLL_INTERVAL)),
            "not at once again"
        );
        assert_eq!(queue.take().0.len(), 1);
        assert_eq!((queue.bytes, queue.next_deadline_scan), (0, None));
    }

    #[test]
    fn a_queue_is_full_by_bytes() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let mut accepted = 0;
        while !queue.is_full() {
            queue.push(waiting(4 << 20, answers.caller(0, None)));
            accepted += 1;
        }
        assert_eq!(accepted, QUEUE_BYTES / (4 << 20));
    }
}
