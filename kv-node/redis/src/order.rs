//! When a command of a connection may begin, given those before it that are not answered yet.
//!
//! Invariants: the commands of a connection take effect in the order in which they were sent; all unanswered jobs are of one lane.
//!
//! Not here: which turn a command takes, and the order of replies (connection).

use crate::node::Lane;

/// Unanswered commands of a connection: enough to fill a round.
const OPEN_MAX: usize = 1024;
/// Their bytes; one that is larger goes when no other is open.
const OPEN_BYTES_MAX: usize = 4 << 20;

/// A pipeline that has gone from lane to lane so often goes on in the lane for all shards: one transaction costs less than a commit each.
const SWITCHES_MAX: usize = 3;

/// What a command must wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Nothing: it has no effect that others could see.
    Free,
    /// The jobs of other lanes.
    Job(Lane),
    /// All jobs, since whoever gets the message may look for what they wrote. Messages stay in order by themselves.
    Message,
    /// Everything, and everything waits for it.
    Alone,
}

impl Turn {
    /// Of a job for this lane.
    pub(crate) fn of(lane: Lane) -> Self {
        if lane.shard.is_some() { Self::Job(lane) } else { Self::Alone }
    }
}

/// The commands that have begun and are not answered.
#[derive(Debug, Default)]
pub(crate) struct Order {
    open: usize,
    bytes: usize,
    /// The lane of the jobs among them, and how many those are.
    jobs: Option<(Lane, usize)>,
    is_alone: bool,
    /// The lane of the last job since the client last waited for all replies, and how often that has changed.
    switches: Option<(Lane, usize)>,
}

impl Order {
    /// That of the unanswered jobs.
    pub(crate) fn lane(&self) -> Option<Lane> {
        self.jobs.map(|(lane, _)| lane)
    }

    /// Whether the commands of this pipeline lie in many shards.
    pub(crate) fn is_scattered(&self) -> bool {
        self.switches.is_some_and(|(_, count)| count >= SWITCHES_MAX)
    }

    /// The client has sent no further command.
    pub(crate) fn rest(&mut self) {
        self.switches.take_if(|_| self.open == 0);
    }

    /// Whether no command can begin, whatever it is.
    pub(crate) fn is_shut(&self) -> bool {
        self.is_alone || self.open >= OPEN_MAX
    }

    pub(crate) fn allows(&self, turn: Turn, bytes: usize) -> bool {
        let is_next = match turn {
            Turn::Free => true,
            Turn::Job(lane) => self.lane().is_none_or(|open| open == lane),
            Turn::Message => self.jobs.is_none(),
            Turn::Alone => false,
        };
        self.open == 0 || (is_next && !self.is_shut() && self.bytes + bytes <= OPEN_BYTES_MAX)
    }

    pub(crate) fn begin(&mut self, turn: Turn, bytes: usize) {
        (self.open, self.bytes, self.is_alone) = (self.open + 1, self.bytes + bytes, turn == Turn::Alone);
        if let Turn::Job(lane) = turn {
            self.jobs.get_or_insert((lane, 0)).1 += 1;
            let count = self.switches.map_or(0, |(last, count)| count.saturating_add((last != lane).into()));
            self.switches = Some((lane, count));
        }
    }

    /// With what it began.
    pub(crate) fn end(&mut self, turn: Turn, bytes: usize) {
        (self.open, self.bytes, self.is_alone) = (self.open - 1, self.bytes - bytes, false);
        if let Turn::Job(_) = turn {
            self.jobs = self.jobs.filter(|(_, count)| *count > 1).map(|(lane, count)| (lane, count - 1));
        }
    }
}

#[cfg(test)]
mod tests;
