//! One watch stream: creates and cancels its watches, moves them between the feed and the backlog, and decides on
//! progress notifications.
//!
//! The stream works in rounds, and begins a round only when the transport has taken all responses of the previous one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use kv_memory::{Charge, Class};
use kv_proto::encoded::decode;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_proto::pb::etcd::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{EventPosition, EventsRequest, Reply};
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

use super::events::{EncodedEvent, Read, Response, WatchSpec, memory, read};
use super::feed::Subscription;
use super::large_revision::LargeRevision;
use super::pacing::{Paced, Pacing};
use super::queue::Content;
use super::state::{Phase, Watch, refusal, watch_memory};
use super::{REFUSAL_DELAY, WatchService, pause_if_closed};
use crate::error::Error;
use crate::framing::MessageReader;
use crate::node::Caller;
use crate::shard::{Shard, accepted};

/// The `watch_id` of a response that concerns no single watch.
const NO_WATCH: i64 = -1;

/// The most requests that share one read of the leader's revision.
const REQUEST_BATCH_MAX: usize = 64;

/// The most watches of one stream, as for kv's own clients.
const WATCHES_MAX: usize = 16_384;

/// The name of a watch in the audit log.
const AUDIT_ACTION: Option<&str> = Some("etcd_watch");

const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

pub(super) struct WatchStream {
    service: Arc<WatchService>,
    shard: Shard,
    caller: Arc<dyn Caller>,
    access_changes: BoxStream<'static, ()>,
    /// Whether the caller could ever read a key. If not, its watches are refused and the stream stays open, as in etcd.
    had_access: bool,
    requests: BoxStream<'static, Vec<Result<Bytes, Error>>>,
    /// Present while the stream has watches.
    subscription: Option<Subscription>,
    wake: Arc<Notify>,
    ticks: Interval,
    watches: BTreeMap<i64, Box<Watch>>,
    watches_charge: Charge,
    next_id: i64,
    /// The id and the next revision of each watch that is neither in the feed nor in the backlog. They take turns.
    behind: VecDeque<(i64, i64)>,
    /// The header from the latest read of the leader's revision.
    header: ResponseHeader,
    /// The revisions that the feed must reach to answer the oldest and the newest open progress request.
    awaited: Option<(i64, i64)>,
    /// The latest revision of a sent event or a created watch. No progress notification may have an earlier one.
    reported: i64,
    responses: VecDeque<Response>,
    response_charges: Vec<Charge>,
    batch_charges: Vec<Arc<Charge>>,
    /// A revision that follows the responses.
    large: Option<Box<LargeRevision>>,
    /// The error that follows the responses.
    failure: Option<Error>,
    pacing: Pacing,
}

impl WatchStream {
    pub(super) fn new(
        service: Arc<WatchService>,
        shard: Shard,
        caller: Arc<dyn Caller>,
        requests: MessageReader,
    ) -> Self {
        let mut ticks = interval_at(Instant::now() + service.progress_interval, service.progress_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            access_changes: caller.access_changes().fuse().boxed(),
            had_access: caller.check(Verb::Read, None, None).is_ok(),
            caller,
            requests: requests.batches(REQUEST_BATCH_MAX).chain(futures::stream::pending()).boxed(),
            subscription: None,
            wake: Arc::default(),
            ticks,
            watches: BTreeMap::new(),
            watches_charge: shard.charge(Class::Watches),
            next_id: 0,
            behind: VecDeque::new(),
            header: ResponseHeader::default(),
            awaited: None,
            reported: 0,
            responses: VecDeque::new(),
            response_charges: Vec::new(),
            batch_charges: Vec::new(),
            large: None,
            failure: None,
            pacing: Pacing::default(),
            service,
            shard,
        }
    }

    /// Returns the next piece of a response.
    pub(super) async fn next(&mut self) -> Result<Bytes, Error> {
        loop {
            while let Some(response) = self.responses.front_mut() {
                if let Some(paced) = response.paced.take() {
                    self.pacing.admit(paced).await;
                }
                if let Some(piece) = response.next() {
                    return Ok(piece);
                }
                self.responses.pop_front();
            }
            if let Some(failure) = self.failure.take() {
                let failure = pause_if_closed(failure).await;
                self.pacing.admit(Paced::Failure).await;
                return Err(failure);
            }
            self.response_charges.clear();
            self.batch_charges.clear();
            self.large.take_if(|large| large.is_sent() || !self.watches.contains_key(&large.spec.id));
            self.failure = match &mut self.large {
                Some(large) => Box::pin(large.next_page(&self.shard)).await.map(|page| self.responses.extend(page)),
                None => self.round().await,
            }
            .err();
        }
    }

    /// The futures of calls are boxed, which keeps an idle stream small.
    async fn round(&mut self) -> Result<(), Error> {
        let mut is_tick = false;
        tokio::select! {
            biased;
            Some(()) = self.access_changes.next() => self.check_access()?,
            _ = self.ticks.tick() => is_tick = true,
            Some(requests) = self.requests.next() => Box::pin(self.handle(requests)).await?,
            () = std::future::ready(()), if !self.behind.is_empty() => {}
            () = self.wake.notified() => {}
        }
        if let Some((id, start)) = self.behind.pop_front() {
            Box::pin(self.catch_up(id, start)).await?;
        }
        let Some(revision) = self.take_deliveries()? else { return Ok(()) };
        if is_tick {
            self.tick(revision);
        }
        self.answer_progress_requests(revision);
        Ok(())
    }

    async fn handle(&mut self, messages: Vec<Result<Bytes, Error>>) -> Result<(), Error> {
        let mut charge = self.shard.charge(Class::Queries);
        if !charge.try_overdraw(messages.iter().flatten().map(Bytes::len).sum()) {
            return Err(Error::TooManyRequests);
        }
        let status = accepted(self.service.read_revision(&self.shard).await?)?;
        self.header = self.shard.header(&status);
        for message in messages {
            match decode::<WatchRequest>(message?)?.request_union {
                Some(RequestUnion::CreateRequest(request)) => {
                    if let Some(cancel_reason) = self.create(WatchSpec::new(&request, &status), &status).await? {
                        let refusal =
                            WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
                        self.send(NO_WATCH, status.revision, refusal);
                    }
                }
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, String::new()),
                Some(RequestUnion::ProgressRequest(_)) if !self.watches.is_empty() => {
                    self.awaited = Some((self.awaited.map_or(status.revision, |(oldest, _)| oldest), status.revision));
                }
                Some(RequestUnion::ProgressRequest(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Creates a watch, or returns the reason to refuse it.
    async fn create(&mut self, mut spec: WatchSpec, status: &Reply) -> Result<Option<String>, Error> {
        if let Some(reason) = refusal(&spec) {
            return Ok(Some(reason));
        }
        // A read that finds nothing authorizes, rate limits and audits the watch.
        let start = Some(EventPosition { revision: i64::MAX, offset: 0, commit: 0 });
        let probe = Kind::Events(EventsRequest { start, ..spec.events_request() }).into();
        match self.shard.call(&*self.caller, &probe).await {
            Ok(_) => self.had_access = true,
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => {
                if self.watches.is_empty() {
                    sleep(REFUSAL_DELAY).await;
                }
                return Ok(Some(error.cancel_reason()));
            }
        }
        if spec.id != 0 && self.watches.contains_key(&spec.id) {
            return Ok(Some(DUPLICATE_ID.to_owned()));
        }
        if self.watches.len() >= WATCHES_MAX
            || !self.watches_charge.try_resize(self.watches_charge.bytes() + watch_memory(&spec))
        {
            return Ok(Some(Error::TooManyRequests.cancel_reason()));
        }
        if spec.id == 0 {
            spec.id = (self.next_id..i64::MAX).find(|id| !self.watches.contains_key(id)).unwrap_or_default();
            self.next_id = spec.id + 1;
        }
        let id = spec.id;
        let start = if spec.start_revision == 0 { status.revision + 1 } else { spec.start_revision };
        self.subscription
            .get_or_insert_with(|| self.service.feed.subscribe(&self.shard, status.revision, Arc::clone(&self.wake)));
        let is_live = start > status.revision;
        self.watches
            .insert(id, Box::new(Watch { spec: Arc::new(spec), phase: Phase::Behind, is_quiet: true, is_live }));
        self.shard.node.count_watches(1);
        self.reported = self.reported.max(status.revision);
        self.send(id, status.revision, WatchResponse { created: true, ..WatchResponse::default() });
        if start < status.compacted {
            self.end_compacted(id, status.compacted);
        } else if !self.enter_backlog(id, start, true) && (!is_live || !self.join(id, start)) {
            self.behind.push_back((id, start));
        }
        Ok(None)
    }

    fn cancel(&mut self, id: i64, cancel_reason: String) {
        if self.remove(id) {
            let response = WatchResponse { canceled: true, cancel_reason, ..WatchResponse::default() };
            self.send(id, self.header.revision.max(self.reported), response);
        }
    }

    /// Returns whether the watch existed.
    fn remove(&mut self, id: i64) -> bool {
        let Some(watch) = self.watches.remove(&id) else { return false };
        match watch.phase {
            Phase::Behind | Phase::Rejected => self.behind.retain(|(other, _)| *other != id),
            Phase::InBacklog(attachment) | Phase::Attached(attachment) => {
                self.subscription.iter().for_each(|feed| feed.leave(attachment));
            }
            Phase::Compacted => {}
        }
        self.watches_charge.set(self.watches_charge.bytes() - watch_memory(&watch.spec));
        self.shard.node.count_watches(-1);
        if self.watches.is_empty() {
            self.subscription = None;
            self.awaited = None;
        }
        true
    }

    fn end_compacted(&mut self, id: i64, compact_revision: i64) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        watch.phase = Phase::Compacted;
        // etcd sets no revision in this header.
        self.send(id, 0, WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() });
    }

    /// Attaches a watch to the feed. Returns false if it is too far behind.
    fn join(&mut self, id: i64, start: i64) -> bool {
        let Some((watch, feed)) = self.watches.get_mut(&id).zip(self.subscription.as_ref()) else { return false };
        let mut charge = self.shard.charge(Class::Responses);
        let Some((attachment, events)) = feed.join(&watch.spec, start, &mut charge) else { return false };
        watch.phase = Phase::Attached(attachment);
        watch.is_live = true;
        self.response_charges.push(charge);
        self.send_events(id, events);
        true
    }

    /// Moves a watch to the backlog. Returns false if it is near enough to join the feed.
    fn enter_backlog(&mut self, id: i64, start: i64, is_new: bool) -> bool {
        let Some((watch, feed)) = self.watches.get_mut(&id).zip(self.subscription.as_ref()) else { return false };
        let Some(attachment) = feed.enter_backlog(watch, start, is_new) else { return false };
        watch.phase = Phase::InBacklog(attachment);
        true
    }

    /// Moves a watch to the feed or the backlog, or else reads its next events.
    async fn catch_up(&mut self, id: i64, start: i64) -> Result<(), Error> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        let spec = Arc::clone(&watch.spec);
        let request = EventsRequest { is_continuation: watch.is_live, ..spec.events_request() };
        let is_rejected = std::mem::replace(&mut watch.phase, Phase::Behind) == Phase::Rejected;
        if self.join(id, start) || (!is_rejected && self.enter_backlog(id, start, false)) {
            return Ok(());
        }
        let mut charge = self.shard.charge(Class::Responses);
        // The stream's queue holds memory too, and is not sent meanwhile.
        charge.allow_overdraft();
        loop {
            let bytes = match read(&self.shard, request.clone(), start, usize::MAX, &mut charge).await? {
                Read::Events(batch) if charge.try_overdraw(memory(&batch.events)) => {
                    self.behind.push_back((id, batch.next));
                    self.response_charges.push(charge);
                    self.send_events(id, batch.events);
                    return Ok(());
                }
                Read::Events(batch) => memory(&batch.events),
                Read::Large => break,
                Read::Compacted { oldest, .. } => {
                    self.end_compacted(id, oldest);
                    return Ok(());
                }
            };
            self.shard.reserve(&mut charge, bytes).await?;
        }
        drop(charge);
        self.begin_large(spec, start).await
    }

    async fn begin_large(&mut self, spec: Arc<WatchSpec>, revision: i64) -> Result<(), Error> {
        let id = spec.id;
        match LargeRevision::measure(&self.shard, spec, self.header, revision).await {
            Ok(large) => {
                self.behind.push_back((id, revision + 1));
                self.reported = self.reported.max(revision);
                self.large = Some(Box::new(large));
                self.cancel_if_revoked(id);
            }
            // After any other cancellation, the client would resume at the same revision, and fail again.
            Err(Error::ResponseTooLarge) => {
                tracing::warn!(
                    revision,
                    "an etcd watch ends as compacted: a revision exceeds the largest gRPC message"
                );
                self.end_compacted(id, revision + 1);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends the queued events. Returns the revision that the attached watches have reached.
    fn take_deliveries(&mut self) -> Result<Option<i64>, Error> {
        let awaited = self.awaited.map_or(0, |(_, newest)| newest.max(self.reported));
        let Some(taken) = self.subscription.as_ref().and_then(|feed| feed.take(awaited)) else { return Ok(None) };
        self.header.raft_term = self.header.raft_term.max(taken.term);
        self.response_charges.push(taken.charge);
        for item in taken.items {
            // The client may have canceled the watch, and given its id to another.
            let watch = self.watches.get_mut(&item.watch_id);
            let phases = [Phase::Attached(item.attachment), Phase::InBacklog(item.attachment)];
            let Some(watch) = watch.filter(|watch| phases.contains(&watch.phase)) else { continue };
            match item.content {
                Content::Events(events, batch_charge) => {
                    self.batch_charges.extend(batch_charge);
                    self.send_events(item.watch_id, events);
                }
                Content::Detached { next, is_slow } => {
                    if is_slow {
                        self.shard.node.count_slow_watch();
                    }
                    watch.phase = Phase::Behind;
                    self.behind.push_back((item.watch_id, next));
                }
                Content::Rejected(start) => {
                    watch.phase = Phase::Rejected;
                    self.behind.push_back((item.watch_id, start));
                }
            }
        }
        taken.failure.map_or(Ok(Some(taken.revision)), Err)
    }

    /// Sends the periodic progress notifications.
    fn tick(&mut self, revision: i64) {
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            let was_quiet = std::mem::replace(&mut watch.is_quiet, true);
            if was_quiet && watch.spec.progress_notify && watch.may_report(revision) && revision >= self.reported {
                self.send(id, revision, WatchResponse::default());
            }
        }
    }

    /// A request waits while a watch is behind. As in etcd, it gets no response if a watch starts in the future or is
    /// compacted.
    fn answer_progress_requests(&mut self, revision: i64) {
        let Some((oldest, newest)) = self.awaited else { return };
        if revision < oldest.max(self.reported) || self.watches.values().any(|watch| watch.is_behind()) {
            return;
        }
        // If only the newest request counted, frequent requests could keep a lagging feed from ever answering.
        self.awaited = (revision < newest).then_some((newest, newest));
        if self.watches.values().all(|watch| watch.may_report(revision)) {
            self.send(NO_WATCH, revision, WatchResponse::default());
        }
    }

    /// Cancels the watches that the caller may no longer read. Fails if it may no longer read any key.
    fn check_access(&mut self) -> Result<(), Error> {
        let audit_as = AUDIT_ACTION.filter(|_| self.had_access && self.watches.is_empty());
        let access = self.caller.check(Verb::Read, None, audit_as).map_err(Error::from);
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            self.cancel_if_revoked(id);
        }
        if !self.had_access && access == Err(Error::PermissionDenied) { Ok(()) } else { access }
    }

    fn cancel_if_revoked(&mut self, id: i64) {
        if self
            .watches
            .get(&id)
            .is_some_and(|watch| self.caller.check(Verb::Read, Some(watch.spec.keys()), AUDIT_ACTION).is_err())
        {
            self.cancel(id, Error::PermissionDenied.cancel_reason());
        }
    }

    fn send_events(&mut self, id: i64, mut events: Vec<Arc<EncodedEvent>>) {
        self.cancel_if_revoked(id);
        let Some(watch) = self.watches.get_mut(&id) else { return };
        events.retain(|event| watch.spec.passes_filters(event));
        let Some(last) = events.last() else { return };
        watch.is_quiet = false;
        self.reported = self.reported.max(last.revision);
        self.responses.extend(watch.spec.responses(self.header, &events));
    }

    fn send(&mut self, watch_id: i64, revision: i64, response: WatchResponse) {
        let header = Some(ResponseHeader { revision, ..self.header });
        let paced = match (watch_id, response.canceled) {
            (NO_WATCH, true) => Some(Paced::Refusal),
            (NO_WATCH, false) => Some(Paced::Broadcast),
            _ => (!response.cancel_reason.is_empty()).then_some(Paced::Revocation),
        };
        let mut response = Response::new(&WatchResponse { header, watch_id, ..response }, Vec::new());
        response.paced = paced;
        self.responses.push_back(response);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.behind.clear();
        while let Some(id) = self.watches.keys().next().copied() {
            self.remove(id);
        }
    }
}
