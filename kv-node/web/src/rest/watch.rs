//! The REST watch route, which streams key changes as server-sent events.
//!
//! Invariants: each event holds one complete commit. A client can resume on any node from an event's position or ID
//! without missing a change.

mod event_id;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_memory::{Charge, Class};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_response::Response as WatchMessage;
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_view::entries::ChangeView;
use prost::Message as _;
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use self::event_id::EventIds;
use super::entries::json_bytes;
use super::fields;
use super::route::{RestResponse, RestResult, Route, document, inputs, outputs, route};
use crate::barrier::{self, Scope};
use crate::call::{Call, DeferredBody, decode};
use crate::problem::{Problem, invalid};
use crate::responses::{self, SMALL_BYTES};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/keyspaces/{keyspace}/watch", watch_keys, "Watch", "Watch for changes, as server-sent events")
            .with_headers(&[(
                "Last-Event-ID",
                "Resume after this event. EventSource sends it on reconnect, and it overrides from and after_version.",
            )]),
    ]
}

inputs! {
    struct Watch {
        keyspace: String,
        key: Option<String>,
        key_base64: Option<String>,
        /// Watch the keys with this prefix. Without key or prefix, the whole keyspace is watched.
        prefix: Option<String>,
        prefix_base64: Option<String>,
        /// Resume after this position. By default the watch starts now.
        from: Option<String>,
        /// Start with the first change after this version or snapshot.
        after_version: Option<String>,
        /// Close the stream after the commit that reaches this number of changes.
        limit: Option<u64>,
        #[serde(default)]
        keys_only: bool,
        /// Include each key's previous value. Requires a keyspace with retention.
        #[serde(default)]
        previous: bool,
        /// Add a `summary` with the kind and name to each put of a Kubernetes object.
        #[serde(default)]
        summaries: bool,
        only: Option<Only>,
    }
    enum Only { Put, Delete }
}

outputs! {
    struct Commit {
        /// The changes of one commit. Empty in the first event, which confirms that the watch has started.
        changes: Vec<ChangeView>,
        position: String,
    }
}

/// An idle watch sends its position at this interval. That keeps the client's position from being compacted, and
/// proxies from closing the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a watch waits for memory before it ends.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);

type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// The event stream of a running watch.
struct Events {
    call: Arc<Call>,
    barrier_scope: Scope,
    /// The request of this watch without its position, for barriers.
    start: pb::StartWatch,
    messages: Messages,
    positions: Positions,
    ids: EventIds,
    /// Changes up to this timestamp precede the first event, and are not sent.
    begins_after: Timestamp,
    /// Changes that have not been sent yet. `reached` is the position after them, and is set once all have arrived.
    changes: VecDeque<pb::KeyChange>,
    reached: Option<(KeyRange, Timestamp)>,
    /// The memory that the large messages which are arriving need, for their changes and their events.
    needed_bytes: usize,
    reserved: Charge,
    /// Replaces `reserved` once all messages have arrived, and is shared with their events.
    held: Option<Arc<Charge>>,
    left: u64,
    keys_only: bool,
    previous: bool,
    summaries: bool,
}

async fn watch_keys(call: Arc<Call>, input: Watch) -> RestResult<Events> {
    let keys = match (
        fields::bytes("key", input.key, input.key_base64)?,
        fields::bytes("prefix", input.prefix, input.prefix_base64)?,
    ) {
        (Some(_), Some(_)) => return Err(invalid("prefix", "cannot be combined with key")),
        (key, prefix) => key.map(Keys::Key).or(prefix.map(Keys::Prefix)),
    };
    let Watch { keys_only, previous, summaries, .. } = input;
    let after = call.header("last-event-id").or(input.from.as_deref()).map(position).transpose()?;
    let after_version = input.after_version.map(|text| fields::version("after_version", &text)).transpose()?;
    if after_version.is_some_and(|version| version == 0 || input.from.is_some()) {
        return Err(invalid("after_version", "must be above 0, and cannot be combined with from"));
    }
    let starts_now = after.is_none() && after_version.is_none();
    let start = pb::StartWatch {
        header: Some(pb::RequestHeader { keyspace: input.keyspace, ..Default::default() }),
        after_timestamp: after_version.filter(|_| after.is_none()).unwrap_or(0),
        after: after.unwrap_or_default(),
        without_puts: matches!(input.only, Some(Only::Delete)),
        without_deletes: matches!(input.only, Some(Only::Put)),
        keys,
        keys_only,
        previous,
        slots: None,
        credit_bytes: 0,
    };
    let (messages, mut positions) = begin(&call, start.clone(), call.deadline).await?;
    let start = pb::StartWatch { after: Vec::new(), after_timestamp: 0, ..start };
    let mut begins_after = Timestamp(0);
    if starts_now && event_id::needs_barrier(&positions) {
        // If the barrier fails, ids are long until a later one succeeds.
        begins_after =
            run_barrier(&call, start.clone(), event_id::highest(&positions).next()).await.unwrap_or_default();
        positions = event_id::raise(&positions, begins_after);
    }
    Ok(Events {
        needed_bytes: 0,
        reserved: call.charge(Class::HttpResponses),
        call,
        barrier_scope: event_id::span(&positions),
        start,
        messages,
        ids: EventIds::new(&positions),
        positions,
        begins_after,
        changes: VecDeque::new(),
        reached: None,
        held: None,
        left: input.limit.unwrap_or(u64::MAX),
        keys_only,
        previous,
        summaries,
    })
}

/// Parses an event ID, or a position as kvctl prints it.
fn position(text: &str) -> RestResult<Vec<pb::WatchPosition>> {
    event_id::decode(text).ok_or_else(|| invalid("from", "is damaged: copy the id of the last event exactly"))
}

/// Starts a watch, and returns its messages and its first position.
async fn begin(call: &Call, start: pb::StartWatch, deadline: Instant) -> RestResult<(Messages, Positions)> {
    let mut messages =
        call.stream(pb::WatchRequest { watch_id: 1, request: Some(pb::watch_request::Request::Start(start)) }).await?;
    let Some(WatchMessage::Started(started)) = timeout_at(deadline, next(&mut messages)).await.unwrap_or(Ok(None))?
    else {
        return Err(ServiceError::DeadlineExceeded { stage: "read".to_owned(), outcome: Outcome::NotApplied }.into());
    };
    Ok((messages, Positions::from_pb(&started.positions).unwrap_or_default()))
}

/// Advances the shards of a watch to `target` by starting a second watch on the same keys. Returns the lowest shard
/// position afterwards; all later commits are above it.
async fn run_barrier(call: &Call, mut start: pb::StartWatch, target: Timestamp) -> RestResult<Timestamp> {
    start.header.get_or_insert_default().began = target.0;
    let begun = begin(call, start, call.deadline.max(Instant::now() + barrier::INTERVAL)).await;
    let (_, reached) = begun.inspect_err(|problem| {
        tracing::warn!(error = problem.0.detail, "a barrier failed: event ids are less precise until one succeeds");
    })?;
    Ok(event_id::floor(&reached))
}

/// Returns the next message, or `None` if the node closed the stream. The client can then reconnect and resume.
async fn next(messages: &mut Messages) -> RestResult<Option<WatchMessage>> {
    let Some(Ok(message)) = messages.next().await else { return Ok(None) };
    match decode::<pb::WatchResponse>(message)?.response {
        Some(WatchMessage::Ended(failure)) => Err(Problem::of(Explained::from_failure(failure), Outcome::NotApplied)),
        message => Ok(message),
    }
}

fn change_bytes(change: &pb::KeyChange) -> usize {
    change.entry.iter().chain(&change.previous).map(json_bytes).sum()
}

impl Events {
    fn id(&mut self) -> String {
        let id = self.ids.next(&self.positions);
        if id.needs_barrier {
            let call = Arc::clone(&self.call);
            let start = self.start.clone();
            // After a failure, the next interval tries again.
            let barrier = move |target| async move { _ = run_barrier(&call, start, target).await };
            self.call.shared.barriers.start_if_due(&self.barrier_scope, event_id::floor(&self.positions), barrier);
        }
        id.text
    }

    /// Returns the event for these changes at the current position.
    fn event(&mut self, changes: Vec<pb::KeyChange>) -> DeferredBody {
        let Self { keys_only, previous, summaries, .. } = *self;
        let position = event_id::full(&self.positions);
        let id = self.id();
        let bytes = changes.iter().map(change_bytes).sum();
        let encode = move || {
            let changes =
                changes.iter().map(|change| ChangeView::of(change, !keys_only, previous, summaries)).collect();
            let data = document(&Commit { changes, position: position.clone() }, false);
            Bytes::from(["id: ", &id, "\ndata: ", &data, "\n"].concat())
        };
        DeferredBody { bytes, encode: Arc::new(encode) }
    }

    /// Returns the event for the next commit that has been received completely.
    fn commit(&mut self) -> Option<DeferredBody> {
        let (range, end) = self.reached.take()?;
        let first = self.changes.front().map(|change| change.place);
        self.positions.reach(&range, first.map_or(end, Timestamp));
        let place = first?;
        self.ids.record_commit(&range, Timestamp(place));
        self.reached = Some((range, end));
        let count = self.changes.iter().take_while(|change| change.place == place).count();
        self.left = self.left.saturating_sub(count as u64);
        let changes = self.changes.drain(..count).collect();
        Some(self.event(changes))
    }

    /// Returns the next event. An error event ends the stream.
    async fn next(&mut self) -> Option<Bytes> {
        let event = self.await_event().await.transpose()?;
        Some(event.unwrap_or_else(|problem| {
            (self.left, self.changes, self.held) = Default::default();
            self.reserved.set(0);
            format!("event: error\ndata: {}\n\n", json!(problem.0)).into()
        }))
    }

    async fn await_event(&mut self) -> RestResult<Option<Bytes>> {
        let until = Instant::now() + KEEPALIVE_INTERVAL;
        while self.left > 0 {
            let event = match self.commit() {
                Some(large) if large.bytes > SMALL_BYTES => {
                    let tenant = self.call.owner().tenant;
                    Some(responses::encode(&self.call, tenant, large.bytes, move || (large.encode)()).await?)
                }
                small => small.map(|small| (small.encode)()),
            };
            let event = event.map(|event| match &self.held {
                Some(held) => responses::attach(&self.call, event, Arc::clone(held)),
                None => event,
            });
            if self.changes.is_empty() {
                self.held = None;
            }
            if event.is_some() {
                return Ok(event);
            }
            let Ok(message) = timeout_at(until, next(&mut self.messages)).await else {
                self.reserved.set(self.needed_bytes);
                return Ok(Some(format!("id: {}\n\n", self.id()).into()));
            };
            match message? {
                Some(WatchMessage::Changes(message)) => {
                    if !self.gather(message) {
                        self.restart_with_memory().await?;
                    }
                }
                Some(WatchMessage::Started(_) | WatchMessage::Ended(_) | WatchMessage::Blocked(_)) => {}
                None => break,
            }
        }
        Ok(None)
    }

    /// Returns false if the message finds no memory.
    fn gather(&mut self, message: pb::WatchChanges) -> bool {
        let bytes = message.encoded_len();
        if bytes > SMALL_BYTES {
            self.needed_bytes += (2 * bytes).max(message.changes.iter().map(change_bytes).sum());
            if !self.reserved.try_overdraw(self.needed_bytes.max(self.reserved.bytes())) {
                return false;
            }
        }
        if !message.goes_on && self.needed_bytes > 0 {
            self.reserved.set(std::mem::take(&mut self.needed_bytes));
            self.held = Some(Arc::new(self.reserved.take()));
        }
        self.changes.extend(message.changes.into_iter().filter(|change| change.place > self.begins_after.0));
        let reached = message.position.filter(|_| !message.goes_on);
        self.reached =
            reached.and_then(|at| Some((KeyRange::new(at.start, at.end)?, Timestamp(at.place).max(self.begins_after))));
        true
    }

    /// Drops the unsent changes, waits in order for their memory, and then fetches them again.
    async fn restart_with_memory(&mut self) -> RestResult<()> {
        self.messages = stream::empty().boxed();
        self.changes.clear();
        self.reserved.set(0);
        let reserve = self.reserved.resize(std::mem::take(&mut self.needed_bytes));
        timeout(MEMORY_TIMEOUT, reserve).await.map_err(|_| responses::overloaded())?;
        let start = pb::StartWatch { after: self.positions.to_pb(), ..self.start.clone() };
        self.messages = begin(&self.call, start, Instant::now() + KEEPALIVE_INTERVAL).await?.0;
        Ok(())
    }
}

impl RestResponse for Events {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        let about = "One event per commit. An event of type error holds problem details and ends the stream.";
        let data = json!({ "x-data": schemas.subschema_for::<Commit>() });
        json!({ "200": { "description": about, "content": { "text/event-stream": data } } })
    }

    fn respond(mut self, _: &Call) -> RestResult<Response> {
        let first = stream::iter([(self.event(Vec::new()).encode)()]);
        let events = first.chain(stream::unfold(self, async |mut events| Some((events.next().await?, events))));
        let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
        Ok((headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
    }
}
