//! The pipelined stream of AppendEntries requests from a leader to one follower.
//!
//! Requests that are not on the commit path are delayed briefly so that they can be combined: commit index updates, and
//! small entries for a follower that the quorum does not need (see `deferral`). A follower that needs them sooner ends
//! the delay. So does each commit of a shard that favours latency, unless the shard is busy.
//!
//! Invariants: requests and responses stay in log order; every delay is bounded; an error ends the stream, and openraft
//! restarts from the last matched index.
//!
//! Not here: transmitting requests (`network`, `link`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::STREAM_WINDOW_BYTES;
use super::deferral::Deferral;
use crate::codec;
use crate::grouping::Grouping;
use crate::types::{LogId, ShardRaft};

/// The maximum requests in flight per follower: enough to hide a round trip and an fsync. The follower holds them in
/// memory.
const IN_FLIGHT: usize = 16;

/// The maximum bytes in flight per follower.
const BYTES_IN_FLIGHT: usize = STREAM_WINDOW_BYTES as usize;

/// How long a commit index update waits for entries to piggyback on. Only the follower's state depends on it, and
/// sending it alone would double the messages under load. tokio's timers add up to a millisecond.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(2);

/// How long entries and commit updates for a deferred follower wait. That combines about ten of a single client's
/// writes, and twice as many would save little more.
const DEFERRED_DELAY: Duration = Duration::from_millis(10);

/// Both delays while the node proposes in commit groups. A shard's next entry then comes with a later group.
const GROUPED_DELAY: Duration = Duration::from_millis(25);

/// The maximum commands in a request that may be delayed. A larger one serves several clients, is worth a message, and
/// should be committed by the fastest follower.
const SMALL_COMMANDS_MAX: usize = 2;

/// The maximum size of a request that may be delayed, about a hundred short rows. Above it, the payload costs more than
/// the message.
const SMALL_BYTES_MAX: usize = 32 << 10;

/// The maximum delayed bytes per follower, which covers a single client's writes during the delay. The disk's
/// throughput bounds the total across shards.
const DELAYED_BYTES_MAX: usize = 256 << 10;

pub(super) type Request = AppendEntriesRequest<ShardRaft>;
pub(super) type Appended = Result<AppendResult<ShardRaft>, RPCError<ShardRaft>>;

/// A request in flight.
pub(super) struct Append {
    pub(super) answer: BoxFuture<'static, Appended>,
    /// Its size.
    pub(super) bytes: usize,
}

/// The limits on delaying a request.
pub(super) struct DelayLimits {
    /// Ends the delay immediately.
    hurry: Arc<Notify>,
    /// Whether the commit of a small entry ends the delay.
    favours_latency: Arc<AtomicBool>,
    notice: Duration,
    deferred: Duration,
    groups: Arc<Grouping>,
}

impl DelayLimits {
    /// Uses the default delays, which `hurry` can cut short.
    pub(super) fn until(hurry: Arc<Notify>, favours_latency: Arc<AtomicBool>, groups: Arc<Grouping>) -> Self {
        Self { hurry, favours_latency, notice: COMMIT_UPDATE_DELAY, deferred: DEFERRED_DELAY, groups }
    }

    /// Returns the end of a delay that starts now.
    fn end_of(&self, delay: Duration) -> Instant {
        Instant::now() + if self.groups.is_closed() { delay.max(GROUPED_DELAY) } else { delay }
    }
}

/// The append pipeline to one follower. `send` queues a request immediately.
pub(super) struct Appends<S, F> {
    /// The requests from openraft. `None` after their end or an error.
    input: Option<S>,
    send: F,
    in_flight: FuturesOrdered<BoxFuture<'static, Appended>>,
    sent: VecDeque<InFlightRequest>,
    bytes: usize,
    delayed: Option<DelayedRequest>,
    delays: DelayLimits,
    /// Whether entries were sent, so that later empty requests are not probes.
    begun: bool,
    /// Whether the last entries served several clients, so that the next ones will soon bring the commit index.
    is_busy: bool,
    deferral: Deferral,
}

/// The metadata of a request in flight.
#[derive(Clone, Copy)]
struct InFlightRequest {
    last: Option<LogId>,
    bytes: usize,
    /// Whether the response shows if the follower is late: the request is small, was not delayed and is not known to be
    /// committed.
    shows: bool,
}

/// A delayed request.
struct DelayedRequest {
    request: Request,
    /// The size of its entries.
    bytes: usize,
    until: Instant,
}

impl DelayedRequest {
    /// Returns whether `request` continues these entries and fits the size limit.
    fn takes(&self, request: &Request, bytes: usize) -> bool {
        let last = self.request.entries.last().map(|entry| entry.log_id);
        last.is_some() && request.prev_log_id == last && self.bytes + bytes <= DELAYED_BYTES_MAX
    }

    fn add(&mut self, request: Request, bytes: usize) {
        self.bytes += bytes;
        self.request.leader_commit = request.leader_commit;
        self.request.entries.extend(request.entries);
    }
}

impl<S, F> Appends<S, F>
where
    S: Stream<Item = Request> + Send + Unpin,
    F: Fn(&Request) -> Append + Send,
{
    pub(super) fn new(input: S, send: F, delays: DelayLimits) -> Self {
        Self {
            input: Some(input),
            send,
            in_flight: FuturesOrdered::new(),
            sent: VecDeque::new(),
            bytes: 0,
            delayed: None,
            delays,
            begun: false,
            is_busy: false,
            deferral: Deferral::default(),
        }
    }

    /// Returns the next response, in the form of [`futures::stream::unfold`].
    pub(super) async fn next(mut self) -> Option<(Appended, Self)> {
        loop {
            let has_room = self.sent.len() < IN_FLIGHT && self.bytes < BYTES_IN_FLIGHT;
            if self.input.is_none() {
                self.send_delayed(false);
            }
            if self.sent.is_empty() && self.input.is_none() {
                return None;
            }
            let delayed_until = self.delayed.as_ref().map(|delayed| delayed.until);
            tokio::select! {
                // Handle input before the timer, because it shows whether the delayed entries are committed.
                biased;
                Some(answer) = self.in_flight.next(), if !self.sent.is_empty() => {
                    let appended = self.appended(answer);
                    if !matches!(appended, Ok(Ok(_))) {
                        self.input = None;
                        self.delayed = None;
                        self.in_flight.clear();
                        self.sent.clear();
                    }
                    return Some((appended, self));
                }
                request = next_of(&mut self.input), if has_room && self.input.is_some() => match request {
                    Some(request) => self.accept(request),
                    None => self.input = None,
                },
                () = passed(delayed_until), if delayed_until.is_some() => self.send_delayed(true),
                () = self.delays.hurry.notified(), if delayed_until.is_some() => self.send_delayed(false),
            }
        }
    }

    /// Takes the next request from openraft.
    fn accept(&mut self, request: Request) {
        let is_commit_update = request.entries.is_empty();
        self.send_or_delay(request);
        if is_commit_update && !self.is_busy && self.delays.favours_latency.load(Ordering::Relaxed) {
            self.send_delayed(false);
        }
    }

    fn send_or_delay(&mut self, request: Request) {
        self.note_committed(request.leader_commit);
        let bytes = request.entries.iter().map(codec::entry_bytes).sum();
        let lone = is_lone(&request, bytes);
        if let Some(delayed) = self.delayed.as_mut().filter(|delayed| lone && delayed.takes(&request, bytes)) {
            delayed.add(request, bytes);
            return;
        }
        // This request supersedes a delayed commit update, because a response covers all earlier requests.
        let commit_update = self.delayed.take_if(|delayed| delayed.request.entries.is_empty());
        self.send_delayed(false);
        let until = if request.entries.is_empty() {
            self.begun
                .then(|| commit_update.map_or_else(|| self.delays.end_of(self.delays.notice), |delayed| delayed.until))
        } else {
            self.begun = true;
            self.is_busy = !lone;
            (lone && self.deferral.is_deferred()).then(|| self.delays.end_of(self.delays.deferred))
        };
        match until {
            Some(until) => self.delayed = Some(DelayedRequest { request, bytes, until }),
            None => self.send_now(&request, lone),
        }
    }

    /// Sends the delayed request. If it is still uncommitted after the full delay, the quorum needs this follower.
    fn send_delayed(&mut self, time_is_over: bool) {
        let Some(delayed) = self.delayed.take() else { return };
        if let Some(first) = delayed.request.entries.first() {
            self.deferral.has_waited(!time_is_over || delayed.request.leader_commit >= Some(first.log_id));
        }
        self.send_now(&delayed.request, false);
    }

    fn send_now(&mut self, request: &Request, shows: bool) {
        let Append { answer, bytes } = (self.send)(request);
        let last = request.entries.last().map(|entry| entry.log_id);
        let shows = shows && last > request.leader_commit;
        self.bytes += bytes;
        self.sent.push_back(InFlightRequest { last: last.or(request.prev_log_id), bytes, shows });
        self.in_flight.push_back(answer);
    }

    fn note_committed(&mut self, committed: Option<LogId>) {
        for sent in self.sent.iter_mut().filter(|sent| sent.shows && sent.last <= committed) {
            sent.shows = false;
            self.deferral.was_late();
        }
    }

    fn appended(&mut self, answer: Appended) -> Appended {
        let sent = self.sent.pop_front().expect("there is one sent request per call in flight");
        self.bytes -= sent.bytes;
        if sent.shows && answer.is_ok() {
            self.deferral.was_in_time();
        }
        answer
    }
}

/// Returns whether a request is small enough to be delayed.
fn is_lone(request: &Request, bytes: usize) -> bool {
    let commands = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.count(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes <= SMALL_BYTES_MAX && commands.sum::<usize>() <= SMALL_COMMANDS_MAX
}

/// Sleeps until `until`, or forever if it is `None`.
async fn passed(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

async fn next_of<S: Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}

#[cfg(test)]
mod tests;
