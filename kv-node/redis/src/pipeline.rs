//! Decides when a pipelined Redis command may start while earlier commands of its connection are still in flight.
//!
//! Invariants:
//! - The commands of a connection take effect in the order in which they were sent.
//! - All in-flight jobs of a connection are in one shard queue, because only jobs within a queue are ordered.
//!
//! Not here: classifying commands, and ordering replies (`connection`).

use crate::node::ShardQueueId;

/// The most in-flight commands per connection: enough to fill an execution round.
const OPEN_MAX: usize = 1024;
/// The limit on the total size of in-flight commands. A larger command starts when no other is in flight.
const OPEN_BYTES_MAX: usize = 4 << 20;

/// After this many switches between shard queues, a pipeline uses the cross-shard queue: one transaction is cheaper
/// than one commit per switch.
const SWITCHES_MAX: usize = 3;

/// The earlier commands that a command must wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dependency {
    /// Waits for nothing, because the command has no effect that other clients can see.
    Free,
    /// Waits for the jobs in other shard queues.
    Job(ShardQueueId),
    /// Waits for all jobs, because a subscriber may read their writes on receiving the message. Messages are already
    /// delivered in order.
    Message,
    /// Waits for all earlier commands, and blocks all later ones.
    Alone,
}

impl Dependency {
    /// Returns the dependency of a job in this queue.
    pub(crate) fn of(queue_id: ShardQueueId) -> Self {
        if queue_id.shard.is_queued() { Self::Job(queue_id) } else { Self::Alone }
    }

    /// Returns the queue of a job, if that is a queue for reads.
    pub(crate) fn read_queue(self) -> Option<ShardQueueId> {
        if let Self::Job(queue_id) = self { queue_id.only_reads.then_some(queue_id) } else { None }
    }
}

/// Tracks the in-flight commands of one connection.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    open: usize,
    bytes: usize,
    /// The queue and number of the in-flight jobs.
    jobs: Option<(ShardQueueId, usize)>,
    is_alone: bool,
    /// The queue of the latest job, and the number of queue switches since the pipeline was last empty.
    switches: Option<(ShardQueueId, usize)>,
}

impl Pipeline {
    /// Returns the queue of the in-flight jobs.
    pub(crate) fn queue_id(&self) -> Option<ShardQueueId> {
        self.jobs.map(|(queue_id, _)| queue_id)
    }

    /// Returns the total size of the in-flight commands.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Chooses between the two queues of a shard. A read follows this connection's writes into their queue, so that it
    /// shares their round instead of waiting for it.
    pub(crate) fn dependency(&self, queue_id: ShardQueueId, only_reads: bool) -> Dependency {
        let for_writes = ShardQueueId { only_reads: false, ..queue_id };
        Dependency::of(ShardQueueId { only_reads: only_reads && self.queue_id() != Some(for_writes), ..queue_id })
    }

    /// Returns whether this pipeline keeps switching between shards.
    pub(crate) fn is_scattered(&self) -> bool {
        self.switches.is_some_and(|(_, count)| count >= SWITCHES_MAX)
    }

    /// Returns whether no job has started since the client last waited for its replies.
    pub(crate) fn is_new(&self) -> bool {
        self.switches.is_none()
    }

    /// Makes a new pipeline scattered at once, if the queues of the jobs that follow its `first` show that it will be.
    pub(crate) fn expect(&mut self, first: ShardQueueId, following: impl Iterator<Item = ShardQueueId>) {
        let mut last = first;
        let mut switches = following.filter(|next| std::mem::replace(&mut last, *next).shard != next.shard);
        if switches.nth(SWITCHES_MAX - 1).is_some() {
            self.switches = Some((first, SWITCHES_MAX));
        }
    }

    /// Records that the client has sent no further command.
    pub(crate) fn rest(&mut self) {
        self.switches.take_if(|_| self.open == 0);
    }

    /// Returns whether no command of any kind can start.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_alone || self.open >= OPEN_MAX
    }

    pub(crate) fn allows(&self, dependency: Dependency, bytes: usize) -> bool {
        let is_next = match dependency {
            Dependency::Free => true,
            Dependency::Job(queue_id) => self.queue_id().is_none_or(|open| open == queue_id),
            Dependency::Message => self.jobs.is_none(),
            Dependency::Alone => false,
        };
        self.open == 0 || (is_next && !self.is_blocked() && self.bytes + bytes <= OPEN_BYTES_MAX)
    }

    pub(crate) fn begin(&mut self, dependency: Dependency, bytes: usize) {
        (self.open, self.bytes, self.is_alone) = (self.open + 1, self.bytes + bytes, dependency == Dependency::Alone);
        if let Dependency::Job(queue_id) = dependency {
            self.jobs.get_or_insert((queue_id, 0)).1 += 1;
            let count =
                self.switches.map_or(0, |(last, count)| count.saturating_add((last.shard != queue_id.shard).into()));
            self.switches = Some((queue_id, count));
        }
    }

    /// Records that a command has completed. The arguments must match those of `begin`.
    pub(crate) fn end(&mut self, dependency: Dependency, bytes: usize) {
        (self.open, self.bytes, self.is_alone) = (self.open - 1, self.bytes - bytes, false);
        if let Dependency::Job(_) = dependency {
            self.jobs = self.jobs.filter(|(_, count)| *count > 1).map(|(queue_id, count)| (queue_id, count - 1));
        }
    }
}

#[cfg(test)]
mod tests;
