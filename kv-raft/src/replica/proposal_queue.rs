//! The commands that wait for a leader's next log entries, and the decisions about them. Pure.
//!
//! Not here: the tasks that propose entries (`proposals`).

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use kv_proto::limits::BATCH_BYTES_MAX;
use tokio::time::Instant as Deadline;

use super::completions::Caller;
use crate::command::EncodedCommand;
use crate::transaction::TransactionId;

/// The usual limit on entries in flight per replica. Raft's cost is per entry, so batching usually beats pipelining,
/// except while a large entry is sent and synced.
const IN_FLIGHT: usize = 2;

/// The highest limit on entries in flight, for slow disks and distant followers.
const IN_FLIGHT_MAX: usize = 8;

/// The fixed commit latency from which more than [`IN_FLIGHT`] entries are pipelined.
const SLOW_COMMIT: Duration = Duration::from_millis(250);

/// A commit that takes more than this multiple of the fixed latency was delayed by the bytes ahead of it. Less may be
/// due to syncs that were already running, such as the four that start a log segment.
const COMMIT_JITTER: u32 = 6;

/// The bytes in flight from which a second entry is pipelined.
pub(super) const LARGE_BYTES: usize = 64 << 10;

/// The maximum entry size, unless a single command is larger. An entry then delays the next only briefly, and the 64
/// entries that openraft reads at once during replay fit in memory for several shards.
const ENTRY_BYTES_TARGET: usize = 256 << 10;

/// The maximum commands per entry, which bounds the time to apply it.
const ENTRY_COMMANDS_MAX: usize = 4096;

/// The lowest limit on the commands per entry, after an entry has skipped commands.
const ENTRY_COMMANDS_MIN: usize = 8;

/// The maximum queued commands per replica: one second's worth at full speed. Longer waits are useless.
const QUEUE_COMMANDS: usize = 65_536;

/// The maximum queued bytes per replica.
const QUEUE_BYTES: usize = 64 << 20;

/// The minimum interval between deadline scans, because a scan locks the whole queue.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A queue whose oldest command is younger than this is a burst, and refuses no command for its length.
const STANDING_AFTER: Duration = Duration::from_millis(100);

const _: () = assert!(QUEUE_BYTES > 2 * BATCH_BYTES_MAX);

pub(super) struct QueuedCommand {
    pub(super) command: EncodedCommand,
    pub(super) caller: Caller,
    pub(super) since: Instant,
    /// Until this time, the command only joins the entries of other commands.
    pub(super) held_until: Option<Deadline>,
}

/// What the queue holds for an entry until it lands.
pub(super) struct InFlight {
    pub(super) bytes: usize,
    /// Its position among the queue's entries.
    pub(super) number: u64,
    commands: usize,
    /// Whether no other entry was in flight when it was proposed.
    is_first: bool,
    /// Its writes in [`Queue::pending`].
    writes: Vec<TransactionId>,
}

/// Returns how many full entries these commands amount to.
fn full_entries(bytes: usize, commands: usize) -> f64 {
    (bytes as f64 / ENTRY_BYTES_TARGET as f64).max(commands as f64 / ENTRY_COMMANDS_MAX as f64)
}

fn write_id(command: &EncodedCommand) -> Option<TransactionId> {
    command.session().map(|session| session.transaction())
}

/// The limit on entries in flight. A slow sync takes as long for many entries as for one, so the limit rises while even
/// small entries are slow and large ones are not much slower. On a slow link or CPU it stays low, because a command
/// that waits in the queue can still be refused or dropped.
#[derive(Default)]
struct Pipeline {
    /// The commit latency that does not depend on size: that of the last small entry with none ahead of it, or of a
    /// faster entry since.
    fixed_latency: Option<Duration>,
    /// The entries that are allowed in addition to [`IN_FLIGHT`].
    extra: usize,
}

impl Pipeline {
    fn depth(&self) -> usize {
        IN_FLIGHT + self.extra
    }

    fn on_commit(&mut self, entry: &InFlight, taken: Duration) {
        let is_small = full_entries(entry.bytes, entry.commands) < full_entries(LARGE_BYTES, 0);
        self.fixed_latency =
            if is_small && entry.is_first { Some(taken) } else { self.fixed_latency.map(|earlier| earlier.min(taken)) };
        let fixed_latency = self.fixed_latency.unwrap_or_default();
        if fixed_latency < SLOW_COMMIT {
            self.extra = 0;
        } else if taken > fixed_latency * COMMIT_JITTER {
            self.extra /= 2;
        } else if !is_small {
            self.extra = (self.depth() * 2).min(IN_FLIGHT_MAX) - IN_FLIGHT;
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) waiting: VecDeque<QueuedCommand>,
    pub(super) bytes: usize,
    /// Tasks that propose entries. Invariant: at most [`IN_FLIGHT_MAX`].
    pub(super) in_flight: usize,
    pipeline: Pipeline,
    /// The total size of the entries in flight.
    in_flight_bytes: usize,
    /// The writes of the entries in flight, except those of a small entry beside which no other can be proposed.
    pending: HashSet<TransactionId, foldhash::fast::RandomState>,
    /// The number of the newest entry.
    newest_entry: u64,
    /// Limits the next entries after one has skipped commands, so that the same commands are not logged many times. It
    /// doubles with each entry.
    commands_max: Option<usize>,
    /// How long a full entry takes to commit. The estimate falls immediately and rises slowly.
    full_entry_time: Duration,
    /// When to scan the deadlines next: at most [`DEADLINE_POLL_INTERVAL`] after the earliest. `None` if no queued
    /// command has one.
    pub(super) next_deadline_scan: Option<Deadline>,
    /// Whether the entries in flight cannot reach a quorum.
    pub(super) silent: bool,
    /// Whether proposals are paused for a leader transfer.
    pub(super) paused: bool,
}

impl Queue {
    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= QUEUE_COMMANDS || self.bytes >= QUEUE_BYTES
    }

    /// Queues a command. Returns whether its deadline is the earliest.
    pub(super) fn push(&mut self, waiting: QueuedCommand) -> bool {
        let deadline = waiting.caller.deadline;
        let is_first = deadline.is_some_and(|deadline| self.next_deadline_scan.is_none_or(|at| deadline < at));
        if is_first {
            self.next_deadline_scan = deadline;
        }
        self.bytes += waiting.command.expanded_bytes();
        self.waiting.push_back(waiting);
        is_first
    }

    fn pop(&mut self) -> Option<QueuedCommand> {
        let waiting = self.waiting.pop_front()?;
        self.bytes -= waiting.command.expanded_bytes();
        if self.waiting.is_empty() {
            self.next_deadline_scan = None;
        }
        Some(waiting)
    }

    /// Removes and returns the commands whose deadline has passed.
    pub(super) fn take_late(&mut self, now: Deadline) -> VecDeque<QueuedCommand> {
        if self.next_deadline_scan.is_none_or(|at| now < at) {
            return VecDeque::new();
        }
        let (late, waiting): (VecDeque<_>, _) = self.waiting.drain(..).partition(|waiting| waiting.caller.is_late(now));
        self.bytes -= late.iter().map(|waiting| waiting.command.expanded_bytes()).sum::<usize>();
        let first = waiting.iter().filter_map(|waiting| waiting.caller.deadline).min();
        self.next_deadline_scan = first.map(|first| first.max(now + DEADLINE_POLL_INTERVAL));
        self.waiting = waiting;
        late
    }

    /// Returns whether a queued command needs an entry now.
    pub(super) fn has_due(&self) -> bool {
        self.waiting.iter().any(|waiting| waiting.held_until.is_none_or(|until| until <= Deadline::now()))
    }

    /// Whether an entry may be proposed beside `others` in flight.
    fn may_propose(&self, others: usize) -> bool {
        let may_pipeline =
            || others < self.pipeline.depth() && self.in_flight_bytes >= LARGE_BYTES && !self.is_next_a_retry();
        !self.paused && (others == 0 || may_pipeline() && !self.must_next_be_first())
    }

    /// Returns whether all earlier commands must be applied before the next is proposed (`absences`).
    fn must_next_be_first(&self) -> bool {
        self.waiting.front().is_some_and(|next| next.command.needs_absence_check())
    }

    /// Returns whether the next command repeats one in flight. It must wait for that command's reply.
    fn is_next_a_retry(&self) -> bool {
        let next = self.waiting.front().filter(|_| !self.pending.is_empty());
        next.and_then(|next| write_id(&next.command)).is_some_and(|write| self.pending.contains(&write))
    }

    /// Returns whether the commands ahead would use up more than half of a command's time. Under overload, a command
    /// that is proposed just before its deadline costs as much as any other, and its client has given up by its commit.
    pub(super) fn is_too_long_for(&self, deadline: Option<Deadline>, now: Instant) -> bool {
        let entries = full_entries(self.bytes, self.waiting.len());
        let is_standing = |oldest: &QueuedCommand| now.saturating_duration_since(oldest.since) >= STANDING_AFTER;
        let depth = self.pipeline.depth() as f64;
        entries > depth
            && self.waiting.front().is_some_and(is_standing)
            && deadline.is_some_and(|deadline| {
                let wait = self.full_entry_time.mul_f64(entries / depth);
                wait > deadline.saturating_duration_since(Deadline::now()) / 2
            })
    }

    /// Records the end of an entry in flight, with its duration if it was committed.
    pub(super) fn land(&mut self, entry: InFlight, taken: Option<Duration>) {
        if let Some(taken) = taken {
            self.pipeline.on_commit(&entry, taken);
        }
        let InFlight { bytes, commands, writes, .. } = entry;
        let entries = full_entries(bytes, commands);
        if let Some(taken) = taken.filter(|_| entries >= 0.5) {
            let time = taken.div_f64(entries);
            self.full_entry_time = time.min((self.full_entry_time + time) / 2);
        }
        self.in_flight_bytes -= bytes;
        writes.iter().for_each(|write| _ = self.pending.remove(write));
        self.commands_max = self.commands_max.map(|max| 2 * max).filter(|max| *max < ENTRY_COMMANDS_MAX);
    }

    /// Queues the commands that a landed entry skipped after its first `applied`, ahead of all others. If later commands
    /// were already proposed, it returns them instead, because commands must apply in the order of their arrival.
    pub(super) fn put_back(&mut self, entry: u64, applied: usize, skipped: Vec<QueuedCommand>) -> Vec<QueuedCommand> {
        self.commands_max = Some(applied.max(ENTRY_COMMANDS_MIN));
        if entry != self.newest_entry {
            return skipped;
        }
        let count = skipped.len();
        for command in skipped {
            self.push(command);
        }
        self.waiting.rotate_right(count);
        Vec::new()
    }

    /// Returns the next entry's commands, for a task with no entry in flight. On `None` the task must end.
    pub(super) fn next_entry(&mut self) -> Option<(Vec<QueuedCommand>, InFlight)> {
        let is_ready = self.may_propose(self.in_flight - 1) && self.has_due();
        let (taken, bytes) = if is_ready { self.take() } else { Default::default() };
        if taken.is_empty() {
            self.in_flight -= 1;
            return None;
        }
        let is_first = self.in_flight_bytes == 0;
        self.in_flight_bytes += bytes;
        let tracked = taken.iter().filter(|_| self.in_flight_bytes >= LARGE_BYTES);
        let writes: Vec<_> = tracked.filter_map(|queued| write_id(&queued.command)).collect();
        self.pending.extend(&writes);
        self.newest_entry += 1;
        let in_flight = InFlight { bytes, number: self.newest_entry, commands: taken.len(), is_first, writes };
        Some((taken, in_flight))
    }

    /// Returns whether the caller must start another proposing task, and counts that task.
    pub(super) fn begin_another(&mut self) -> bool {
        let begin = self.may_propose(self.in_flight) && self.has_due();
        self.in_flight += usize::from(begin);
        begin
    }

    pub(super) fn drain(&mut self) -> Vec<QueuedCommand> {
        std::iter::from_fn(|| self.pop()).collect()
    }

    /// Dequeues the next entry's commands, skipping cancelled ones, and returns them with their size.
    fn take(&mut self) -> (Vec<QueuedCommand>, usize) {
        let mut taken: Vec<QueuedCommand> = Vec::new();
        let mut bytes = 0;
        let commands_max = self.commands_max.unwrap_or(ENTRY_COMMANDS_MAX);
        while let Some(next) = self.waiting.front() {
            let full = bytes + next.command.expanded_bytes() > ENTRY_BYTES_TARGET || taken.len() >= commands_max;
            let is_apart = |first: &QueuedCommand| full || first.command.is_alone() || next.command.is_alone();
            if taken.first().is_some_and(is_apart) || self.is_next_a_retry() {
                break;
            }
            if self.must_next_be_first() && (!taken.is_empty() || self.in_flight_bytes > 0) {
                break;
            }
            let Some(next) = self.pop() else { break };
            if !next.caller.has_gone() {
                bytes += next.command.expanded_bytes();
                taken.push(next);
            }
        }
        (taken, bytes)
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{ClientId, Sequence};

    use super::*;
    use crate::command::{Command, Condition, EtcdOperation, Expected, Operation, SessionTag};
    use crate::replica::ProposeResults;

    fn waiting(bytes: usize, caller: Caller) -> QueuedCommand {
        let value = vec![0; bytes];
        let operations = vec![Operation::Put { key: b"k", value: &value }];
        let command = EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations });
        QueuedCommand { command, caller, since: Instant::now(), held_until: None }
    }

    #[test]
    fn a_large_deletion_gets_an_entry_of_its_own() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        for index in 0..5 {
            let mut queued = waiting(10, answers.caller(0, None));
            if index == 2 {
                queued.command = EtcdOperation::LargeDeletion { encoded: &[], generation: 0, disk_bytes: 0 }.command();
            }
            queue.push(queued);
        }
        assert_eq!([(); 3].map(|()| queue.take().0.len()), [2, 1, 2]);
    }

    #[test]
    fn a_command_with_an_absence_version_waits_until_all_earlier_ones_have_landed() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let expected = Expected::StillAbsent { version: 1, checked_at: None };
        let conditions = vec![Condition { key: b"k", expected }];
        let command = EncodedCommand::new(&Command { session: None, conditions, operations: Vec::new() });
        queue.push(waiting(LARGE_BYTES, answers.caller(0, None)));
        queue.push(QueuedCommand { command, ..waiting(0, answers.caller(0, None)) });
        queue.push(waiting(10, answers.caller(0, None)));
        assert!(queue.begin_another());
        let (taken, large) = queue.next_entry().unwrap();
        assert!(taken.len() == 1 && !queue.begin_another());
        queue.land(large, None);
        assert_eq!(queue.next_entry().unwrap().0.len(), 2, "later commands share its entry");
    }

    #[test]
    fn queued_commands_become_one_entry_up_to_the_size_limit() {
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

    #[tokio::test(start_paused = true)]
    async fn a_held_command_joins_other_entries_and_gets_its_own_only_when_it_is_due() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let hold = Duration::from_millis(100);
        let held = || QueuedCommand { held_until: Some(Deadline::now() + hold), ..waiting(0, answers.caller(0, None)) };
        queue.push(held());
        assert!(!queue.begin_another());
        queue.push(waiting(10, answers.caller(0, None)));
        assert!(queue.begin_another());
        let (taken, entry) = queue.next_entry().unwrap();
        assert_eq!(taken.len(), 2);
        queue.push(held());
        queue.land(entry, None);
        assert!(queue.next_entry().is_none(), "the end of an entry does not end the hold");
        tokio::time::sleep(hold).await;
        assert!(queue.begin_another() && queue.next_entry().is_some());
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
        queue.land(small, None);
        let (_, large) = queue.next_entry().unwrap();
        assert!(large.bytes >= LARGE_BYTES && queue.may_propose(queue.in_flight));
        queue.in_flight = 2;
        push(&mut queue, 10);
        assert!(queue.next_entry().is_some(), "the second task proposes beside the large entry");
        assert!(!queue.may_propose(queue.in_flight));
        queue.land(large, None);
        push(&mut queue, 10);
        assert!(queue.next_entry().is_none(), "the first leaves what waits to the second, whose entry is small");
        assert!(queue.next_entry().is_some_and(|(taken, _)| taken.len() == 1));
    }

    /// Commits a small entry, and then keeps the pipeline full on a path with a fixed latency and a rate. Returns the
    /// number of full entries in flight in each round.
    fn pipeline_depths(queue: &mut Queue, fixed_ms: u64, bytes_per_second: usize) -> Vec<usize> {
        let answers = ProposeResults::default();
        let mut round = |commands: usize, bytes: usize| {
            (0..commands).for_each(|_| _ = queue.push(waiting(bytes, answers.caller(0, None))));
            let mut entries = Vec::new();
            while queue.begin_another() {
                entries.push(queue.next_entry().unwrap().1);
            }
            let depth = entries.len();
            for (ahead, entry) in entries.into_iter().enumerate() {
                let millis = fixed_ms + ((ahead + 1) * bytes * 1000 / bytes_per_second) as u64;
                queue.land(entry, Some(Duration::from_millis(millis)));
            }
            queue.drain();
            queue.in_flight = 0;
            depth
        };
        round(1, 10);
        (0..4).map(|_| round(2 * IN_FLIGHT_MAX, ENTRY_BYTES_TARGET)).collect()
    }

    #[test]
    fn the_pipeline_deepens_on_slow_disks_but_not_on_a_slow_link() {
        let mut queue = Queue::default();
        assert_eq!(pipeline_depths(&mut queue, 1, 100 << 20), [2; 4]);
        assert_eq!(pipeline_depths(&mut queue, 500, 100 << 20), [2, 8, 8, 8]);
        assert_eq!(pipeline_depths(&mut queue, 20, 500_000), [2; 4]);
        assert_eq!(pipeline_depths(&mut queue, 500, 100_000), [2; 4], "the link is much slower than the disks");
        let both = pipeline_depths(&mut queue, 500, 500_000);
        assert!(both[2..].iter().sum::<usize>() < 2 * IN_FLIGHT_MAX, "{both:?}");
    }

    #[test]
    fn slow_large_entries_alone_do_not_deepen_the_pipeline() {
        let mut pipeline = Pipeline::default();
        let entry = InFlight { bytes: ENTRY_BYTES_TARGET, number: 1, commands: 1, is_first: true, writes: Vec::new() };
        (1..=3).for_each(|seconds| pipeline.on_commit(&entry, Duration::from_secs(seconds)));
        assert_eq!(pipeline.depth(), IN_FLIGHT);
    }

    #[test]
    fn a_retry_is_not_pipelined_beside_its_original() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let push = |queue: &mut Queue, sequence, bytes| {
            let (value, sequence) = (vec![0; bytes], Sequence(sequence));
            let session = Some(SessionTag { client: ClientId(1), sequence, lowest_unfinished: Sequence(1) });
            let operations = vec![Operation::Put { key: b"k", value: &value }];
            let command = EncodedCommand::new(&Command { session, conditions: Vec::new(), operations });
            queue.push(QueuedCommand { command, ..waiting(0, answers.caller(0, None)) });
        };
        push(&mut queue, 1, LARGE_BYTES);
        assert!(queue.begin_another());
        let (_, original) = queue.next_entry().unwrap();
        push(&mut queue, 2, 10);
        push(&mut queue, 1, LARGE_BYTES);
        assert!(queue.begin_another());
        let (taken, other) = queue.next_entry().unwrap();
        assert_eq!(taken.len(), 1, "the entry ends before the retry");
        assert_eq!(other.writes.len(), 1, "a deeper pipeline could propose the retry of the small entry too");
        queue.land(other, None);
        assert!(queue.next_entry().is_none() && !queue.begin_another());
        queue.land(original, None);
        assert!(queue.next_entry().is_some());
    }

    #[test]
    fn the_command_of_a_cancelled_caller_is_not_proposed() {
        let (mut queue, gone, answers) = (Queue::default(), ProposeResults::default(), ProposeResults::default());
        queue.push(waiting(10, gone.caller(0, None)));
        queue.push(waiting(10, answers.caller(0, None)));
        drop(gone);
        assert_eq!(queue.take().0.len(), 1);
    }

    #[test]
    fn a_command_that_times_out_in_the_queue_is_not_proposed() {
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

    #[tokio::test(start_paused = true)]
    async fn a_standing_queue_refuses_a_command_that_would_wait_for_half_of_its_time() {
        let (mut queue, answers) = (Queue { in_flight: 1, ..Queue::default() }, ProposeResults::default());
        (0..50).for_each(|_| _ = queue.push(waiting(ENTRY_BYTES_TARGET, answers.caller(0, None))));
        let (start, in_seconds) =
            (queue.waiting[0].since, |seconds| Some(Deadline::now() + Duration::from_secs(seconds)));
        let later = Instant::now() + STANDING_AFTER;
        let commit = |queue: &mut Queue, millis| {
            let (_, entry) = queue.next_entry().unwrap();
            queue.land(entry, Some(Duration::from_millis(millis)));
        };
        (0..10).for_each(|_| commit(&mut queue, 100));
        // 40 entries wait, and two commit in 100 ms.
        assert!(queue.is_too_long_for(in_seconds(3), later) && !queue.is_too_long_for(in_seconds(5), later));
        assert!(!queue.is_too_long_for(in_seconds(3), start) && !queue.is_too_long_for(None, later));
        commit(&mut queue, 10);
        assert!(!queue.is_too_long_for(in_seconds(1), later), "one quick commit ends the refusals");
        (0..38).for_each(|_| commit(&mut queue, 5000));
        assert!(!queue.is_too_long_for(in_seconds(1), later), "a slow disk alone is no overload");
    }

    #[test]
    fn skipped_commands_go_first_in_smaller_entries_unless_they_were_overtaken() {
        let (mut queue, answers) = (Queue { in_flight: 1, ..Queue::default() }, ProposeResults::default());
        let push = |queue: &mut Queue, bytes| _ = queue.push(waiting(bytes, answers.caller(0, None)));
        let sizes = |commands: &[QueuedCommand]| commands.iter().map(|one| one.command.bytes()).collect::<Vec<_>>();
        (0..50).for_each(|bytes| push(&mut queue, bytes));
        let (mut taken, entry) = queue.next_entry().unwrap();
        push(&mut queue, 100);
        let (skipped, number) = (taken.split_off(10), entry.number);
        let expected = sizes(&skipped);
        queue.land(entry, None);
        assert!(queue.put_back(number, 10, skipped).is_empty());
        let (taken, entry) = queue.next_entry().unwrap();
        assert_eq!(sizes(&taken), expected[..10]);
        let number = entry.number;
        queue.land(entry, None);
        assert_eq!(sizes(&queue.next_entry().unwrap().0), expected[10..30]);
        assert_eq!(queue.put_back(number, 0, taken).len(), 10);
    }

    #[test]
    fn the_queue_is_limited_by_bytes() {
        let (mut queue, answers) = (Queue::default(), ProposeResults::default());
        let mut accepted = 0;
        while !queue.is_full() {
            queue.push(waiting(4 << 20, answers.caller(0, None)));
            accepted += 1;
        }
        assert_eq!(accepted, QUEUE_BYTES / (4 << 20));
    }
}
