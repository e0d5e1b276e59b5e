//! Submits the consecutive reads of one socket read and shard queue together. Such a *read group* has one route lookup,
//! one lookup of the caller's permissions, one start time, one place in its queue and one channel.
//!
//! Each read remains a job and an in-flight request of its own, so its admission, evaluation, reply and statistics are
//! those of a lone command, and other nodes see no difference.
//!
//! Invariants:
//! - A group is submitted before any other request starts, and before the connection waits.
//! - Its requests are adjacent. The first that has no result holds the channel, and the later ones are
//!   [`RequestState::Grouped`].

use std::cell::OnceCell;
use std::ops::Range;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_proto::pb::redis::v1::Job;
use kv_proto::slot::{SLOTS, Slot};
use kv_values::spec::Effect;

use super::admission::{hold, submit_to};
use super::{Connection, RequestState};
use crate::commands::{Command, Handler};
use crate::failure::{Result, UNANSWERED};
use crate::node::{QueueShard, Responses, ShardQueueId};
use crate::pipeline::Dependency;
use crate::session::Session;

/// The limits of a group. The node signals congestion only for submitted jobs, and refuses a large job by its size.
const GROUP_READS_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 64 << 10;

/// The reads that have started but are not submitted yet.
pub(super) struct ReadGroup {
    queue_id: ShardQueueId,
    began: Instant,
    jobs: Vec<Job>,
    /// The size of the requests.
    bytes: usize,
    /// The slots of the queue's shard. A lone read does not look them up.
    slots: OnceCell<Range<u16>>,
}

impl ReadGroup {
    /// Admits a read and appends it. A read that waits for a rate limit is submitted alone.
    pub(super) fn push(&mut self, session: &Session, mut job: Job) -> Result<RequestState> {
        let database = self.queue_id.database;
        let admission = match self.jobs.last() {
            Some(earlier) => session.try_admit_after(earlier, database, &mut job),
            None => session.try_admit(database, &mut job),
        };
        if let Err(refused) = admission {
            return hold(session, database, job, &refused, submit_to(self.queue_id));
        }
        self.jobs.push(job);
        Ok(RequestState::Grouped)
    }
}

impl Connection {
    /// Returns the queue of the open group if this plain command belongs there too, which saves looking up its shard.
    pub(super) fn group_queue(&self, command: &Command, words: &[Bytes]) -> Option<ShardQueueId> {
        let group = self.read_group.as_ref().filter(|_| command.spec.effect == Effect::Reads)?;
        let key = command.spec.keys.first(words)?;
        let belongs = match group.queue_id.shard {
            QueueShard::CrossShard => self.pipeline.is_scattered(),
            QueueShard::Shard(shard) if !self.pipeline.is_scattered() => {
                let slots = group.slots.get_or_init(|| self.session.shared.node.slots_of(shard));
                *slots == (0..SLOTS) || slots.contains(&Slot::of(key).get())
            }
            QueueShard::Shard(_) | QueueShard::NewDatabase | QueueShard::Unqueued => false,
        };
        belongs.then_some(group.queue_id)
    }

    /// Prepares the start of a request, and returns its start time. Afterwards a group is open exactly if the request
    /// is a read that must be pushed to it.
    pub(super) fn select_group(&mut self, command: &Command, dependency: Dependency, bytes: usize) -> Instant {
        let read_queue = dependency.read_queue().filter(|_| matches!(command.run, Handler::Job));
        if let Some(group) = &mut self.read_group
            && read_queue == Some(group.queue_id)
            && group.jobs.len() < GROUP_READS_MAX
            && group.bytes + bytes <= GROUP_BYTES_MAX
        {
            group.bytes += bytes;
            return group.began;
        }
        self.submit_group();
        let began = Instant::now();
        self.read_group =
            read_queue.map(|queue_id| ReadGroup { queue_id, began, jobs: Vec::new(), bytes, slots: OnceCell::new() });
        began
    }

    /// Submits the open group, whose requests are the last in flight.
    pub(super) fn submit_group(&mut self) {
        let Some(ReadGroup { queue_id, jobs, .. }) = self.read_group.take() else { return };
        if let Some(first) = self.in_flight.get_mut(self.in_flight.len() - jobs.len()) {
            first.work = RequestState::Job(self.session.shared.node.submit(queue_id, jobs));
        }
    }

    /// Polls the job of the request at this index, if it has one. Passes the results to that request and its group.
    pub(super) fn receive_results(&mut self, index: usize, context: &mut Context<'_>) {
        let Some(RequestState::Job(pending)) = self.in_flight.get_mut(index).map(|request| &mut request.work) else {
            return;
        };
        let Poll::Ready(received) = pending.poll_unpin(context) else { return };
        let (responses, mut rest, failure) = match received {
            Ok(Ok(Responses { first, rest })) => (first, rest, UNANSWERED),
            Ok(Err(error)) => (Vec::new(), None, error.into()),
            Err(_) => (Vec::new(), None, UNANSWERED),
        };
        let mut responses = responses.into_iter();
        for (position, request) in self.in_flight.range_mut(index..).enumerate() {
            if position > 0 && !matches!(request.work, RequestState::Grouped) {
                break;
            }
            if let Some(response) = responses.next() {
                request.lookups = response.lookups;
                self.session.shared.publish(response.publications);
                request.work = RequestState::Done(Ok(response.reply));
            } else if let Some(rest) = rest.take() {
                request.work = RequestState::Job(rest);
                break;
            } else {
                request.work = RequestState::Done(Err(failure.clone()));
            }
        }
    }
}
