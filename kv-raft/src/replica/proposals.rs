//! The leader's proposal queue, which batches waiting commands into Raft log entries (group commit).
//!
//! Invariants:
//! - when an entry completes, the queued commands form the next one, after at most a short batching delay;
//! - a second entry is pipelined only behind a large one;
//! - a retry is not proposed while its original is in flight;
//! - every dequeued command gets exactly one result; one that its entry skipped is queued again, or fails as not applied;
//! - a command that is cancelled or times out in the queue is never proposed, so its caller knows whether it may still
//!   apply;
//! - while commands are due, a task is proposing, and enforces all their deadlines with one timer;
//! - while the entries in flight cannot reach a quorum, queued commands fail instead of waiting.
//!
//! Not here: which commands form an entry (`proposal_queue`); proposing one entry (`entry`); applying commands
//! (`state_machine`); finding the leader (kv-node, `router`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant as Deadline;

use super::batching_delay::BatchingDelay;
use super::completions::{Caller, Callers, ProposeResult, ProposeResults, ResultSlot};
use super::proposal_queue::{LARGE_BYTES, Queue, QueuedCommand};
use super::slow_replies::Retry;
use super::{ProposeError, Replica};
use crate::command::{Class, EncodedCommand, Reply};
use crate::grouping::Grouping;
use crate::metrics::Stage;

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
    is_quiet: AtomicBool,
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
        !queue.paused && queue.has_due() && queue.bytes < LARGE_BYTES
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
        self.propose_into(command, None, answers.slot(0))?;
        answers.only().await
    }

    /// Like [`Replica::propose_into`], for a command that is not urgent. It waits up to `max_wait` to share an entry
    /// with others. A request that waits for locks ends the delay, except that of a forget step, which releases none.
    pub fn propose_patiently(
        &self,
        command: EncodedCommand,
        deadline: Option<Deadline>,
        slot: ResultSlot<'_>,
        max_wait: Duration,
    ) -> Result<(), ProposeError> {
        let is_held = !max_wait.is_zero() && command.class() == Class::Forget;
        // A split waits until transactions are forgotten. A delayed step would share its entry with the next prepare.
        let is_awaited = self.locks.has_readers() || (self.locks.has_waiting() && !is_held);
        if max_wait.is_zero() || is_awaited {
            return self.propose_into(command, deadline, slot);
        }
        let caller = || slot.results.caller(slot.number, deadline);
        let held_until = is_held.then(|| Deadline::now() + max_wait);
        let (is_first, ..) = self.enter(command, Instant::now(), deadline, held_until, caller, false)?;
        if is_first {
            self.proposals.earlier_deadline.notify_one();
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn(async move {
                match replica.stopping.run_until_cancelled(tokio::time::sleep(max_wait)).await {
                    Some(()) => replica.hurry(),
                    // The command may have entered after the stop drained the queue, and nothing proposes a held one.
                    None => replica.proposals.fail_waiting(&ProposeError::Stopped),
                }
            });
        }
        Ok(())
    }

    /// Proposes the queued commands without waiting for more, unless all are held.
    pub(super) fn hurry(&self) {
        if self.proposals.queue.lock().begin_another()
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn(replica.proposer());
        }
    }

    /// Queues a command, whose result arrives in `slot`. No result follows an error. After the
    /// deadline, [`ProposeError::TimedOut`] says whether the command may still apply.
    pub fn propose_into(
        &self,
        command: EncodedCommand,
        deadline: Option<Deadline>,
        slot: ResultSlot<'_>,
    ) -> Result<(), ProposeError> {
        let since = Instant::now();
        let caller = || slot.results.caller(slot.number, deadline);
        let (is_first, start, waiting) = self.enter(command, since, deadline, None, caller, true)?;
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
        deadline: Option<Deadline>,
        held_until: Option<Deadline>,
        caller: impl FnOnce() -> Caller,
        begins: bool,
    ) -> Result<(bool, bool, usize), ProposeError> {
        crate::panic_failpoint!("replica.enqueue", command.as_bytes());
        self.check_leads().map_err(|error| self.count_overload(error))?;
        self.touch_and_wake();
        if let Some(Retry::Reply(reply)) = self.context.slow_replies.find(self.shard, &command, since) {
            caller().answer(Ok(reply));
            return Ok((false, false, 0));
        }
        self.commit_groups().request_queued();
        let mut queue = self.proposals.queue.lock();
        if queue.silent {
            return Err(ProposeError::NoQuorum);
        }
        // The end of a transaction releases locks, so refusing it would prolong an overload.
        if queue.is_full() || (queue.is_too_long_for(deadline, since) && !command.class().ends_transaction()) {
            return Err(self.count_overload(ProposeError::Overloaded { queue: "the shard's queue of proposals" }));
        }
        let is_first = queue.push(QueuedCommand { command, caller: caller(), since, held_until });
        Ok((is_first, begins && queue.begin_another(), queue.waiting.len()))
    }

    /// Makes this shard announce its commits to its followers at once, for the watchers there.
    pub fn favour_latency(&self) {
        self.outbound.favours_latency.store(true, Ordering::Relaxed);
    }

    /// Sets whether the shard's tenant does so little work that its entries and read rounds do not wait for those of
    /// busy shards.
    #[inline]
    pub fn set_quiet(&self, is_quiet: bool) {
        // A store on every request would make the CPUs contend for the cache line.
        if self.skips_groups() != is_quiet {
            self.proposals.is_quiet.store(is_quiet, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn skips_groups(&self) -> bool {
        self.proposals.is_quiet.load(Ordering::Relaxed)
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

    /// Proposes entries until no queued command is due.
    async fn propose_waiting(self: Arc<Self>) {
        let groups = self.commit_groups();
        loop {
            let paused = self.proposals.pausing.notified();
            // An entry that may release a contended lock does not wait.
            if self.proposals.is_next_entry_small() && !self.locks.has_waiting() && !self.skips_groups() {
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
            let Some((taken, in_flight)) = next else {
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
                if waiting.caller.is_backlogged() && waiting.command.has_conditions() {
                    let error = ProposeError::Overloaded { queue: "the stream's buffer of unsent values" };
                    waiting.caller.answer(Err(self.count_overload(error)));
                    continue;
                }
                // A retry may have waited behind its original.
                match self.context.slow_replies.find(self.shard, &waiting.command, now) {
                    Some(Retry::Reply(reply)) => {
                        waiting.caller.answer(Ok(reply));
                        continue;
                    }
                    Some(Retry::Instead(command)) => commands.push(command),
                    None => commands.push(self.check_absences(waiting.command)),
                }
                callers.push(waiting.caller);
            }
            let count = commands.len();
            if count == 0 {
                self.proposals.queue.lock().land(in_flight, None);
                continue;
            }
            let mut callers = Callers::new(callers);
            let grouped =
                (in_flight.bytes < LARGE_BYTES).then(|| groups.join(count, self.context.read_groups.is_busy()));
            let proposed = self.propose_watched(&commands, &mut callers).await;
            let is_delayed_by_group = grouped.is_some() && groups.is_closed();
            drop(grouped);
            let is_applied = proposed.is_ok();
            let landed = Instant::now();
            if let Ok(replies) = &proposed {
                self.context.slow_replies.keep(self.shard, &commands, replies, oldest, landed);
            }
            let entry = in_flight.number;
            self.proposals.queue.lock().land(in_flight, is_applied.then(|| landed - now));
            let applied = proposed.as_ref().map_or(count, Vec::len);
            if applied < count {
                let skipped = commands.split_off(applied).into_iter().zip(callers.split_off(applied));
                self.requeue_skipped(entry, applied, skipped, oldest);
            }
            callers.answer(proposed);
            if is_applied && !is_delayed_by_group {
                self.proposals.gather(applied, self.reads.readers()).await;
            }
        }
    }

    /// Queues the commands again that an entry skipped after its first `applied` (`state_machine::bounds`).
    fn requeue_skipped(
        &self,
        entry: u64,
        applied: usize,
        mut skipped: impl Iterator<Item = (EncodedCommand, Option<Caller>)>,
        since: Instant,
    ) {
        if applied == 0
            && let Some((_, Some(caller))) = skipped.next()
        {
            caller.answer(Err(ProposeError::RewritesTooMuch { mib_max: self.context.data.rewrite_mib_max() }));
        }
        let skipped = skipped
            .filter_map(|(command, caller)| Some(QueuedCommand { command, caller: caller?, since, held_until: None }));
        let skipped = skipped.collect();
        let overtaken = self.proposals.queue.lock().put_back(entry, applied, skipped);
        for command in overtaken {
            let error = ProposeError::Overloaded { queue: "the shard's log entry" };
            command.caller.answer(Err(self.count_overload(error)));
        }
    }

    /// Proposes an entry. Meanwhile it enforces deadlines, and fails queued commands if the quorum is lost. After
    /// a resignation the entry stays in flight, but its callers may retry elsewhere.
    async fn propose_watched(
        &self,
        commands: &[EncodedCommand],
        callers: &mut Callers,
    ) -> Result<Vec<Reply>, ProposeError> {
        let mut proposed = pin!(self.propose_entry(commands));
        let mut max_wait = pin!(tokio::time::sleep(self.quorum_timeout()));
        let mut resigned = pin!(self.resigned().fuse());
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
                () = &mut resigned => callers.fail_all(&ProposeError::OutcomeUnknown),
                () = &mut max_wait => {
                    self.proposals.set_silent(self.lacks_quorum(&self.raft.metrics().borrow_watched()));
                    max_wait.as_mut().reset(Deadline::now() + self.quorum_timeout());
                }
            }
        }
    }
}
