//! Reads whole revisions of events from the shard, and encodes them as responses. An event is encoded once, however
//! many watches receive it.

use std::sync::Arc;

use bytes::Bytes;
use kv_memory::Charge;
use kv_proto::etcd::Selection;
use kv_proto::pb::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_proto::pb::etcd::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kv_proto::pb::etcd::mvccpb::Event;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{EventPosition, EventsRequest, Refusal, Reply};
use kv_proto::watch_index::KeySelector;
use prost::Message as _;
use prost::encoding::bytes as bytes_field;

use super::pacing::Paced;
use crate::error::Error;
use crate::framing::{MESSAGE_BYTES_MAX, PIECE_BYTES, prefix};
use crate::shard::{Shard, accepted};

/// Revisions share a response up to this size, which is well below gRPC's default limit.
const RESPONSE_BYTES: usize = 1 << 20;

/// A revision is kept in memory as a whole up to 1/N of the account.
const WHOLE_REVISION_DIVISOR: usize = 4;

/// How long a read waits for its first revision.
const WAIT_MS: u32 = 1000;

/// The number of the field `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// An event that shares no memory with the reply that brought it.
pub(super) struct EncodedEvent {
    pub(super) key: Box<[u8]>,
    pub(super) revision: i64,
    kind: EventType,
    encoded: Bytes,
    /// The length of `encoded` without its last field, `prev_kv`.
    short_length: usize,
}

impl EncodedEvent {
    pub(super) fn new(mut event: Event) -> Arc<Self> {
        let encoded = event.encode_to_vec().into();
        event.prev_kv = None;
        let short_length = event.encoded_len();
        let kind = event.r#type();
        let kv = event.kv.unwrap_or_default();
        Arc::new(Self { key: (*kv.key).into(), revision: kv.mod_revision, kind, encoded, short_length })
    }
}

/// Returns the memory that events occupy.
pub(super) fn memory(events: &[Arc<EncodedEvent>]) -> usize {
    events.iter().map(|event| size_of::<EncodedEvent>() + event.key.len() + event.encoded.len()).sum()
}

/// The events of consecutive whole revisions.
pub(super) struct Batch {
    pub(super) events: Vec<Arc<EncodedEvent>>,
    /// The first revision that the batch does not cover.
    pub(super) next: i64,
    pub(super) term: u64,
}

/// The result of [`read`].
pub(super) enum Read {
    Events(Batch),
    /// The first revision does not fit in memory as a whole.
    Large,
    /// The start is before `oldest`.
    Compacted {
        oldest: i64,
        current: i64,
    },
}

/// Reads the next revisions from `start` on. The batch covers none if the shard stays idle. Never waits for
/// memory: `charge` covers all pages but the last. A revision is large above `whole_bytes_max`, or above its share of
/// the account.
pub(super) async fn read(
    shard: &Shard,
    request: EventsRequest,
    start: i64,
    whole_bytes_max: usize,
    charge: &mut Charge,
) -> Result<Read, Error> {
    let whole_bytes_max = whole_bytes_max.min(charge.account().capacity() / WHOLE_REVISION_DIVISOR);
    let position = EventPosition { revision: start, offset: 0, commit: 0 };
    let mut request = EventsRequest { start: Some(position), wait_ms: WAIT_MS, ..request };
    let mut events = Vec::new();
    let mut bytes = 0;
    loop {
        let reply = shard.follow_up(&Kind::Events(request.clone()).into()).await?;
        if reply.refusal() == Refusal::Compacted {
            return Ok(Read::Compacted { oldest: reply.compacted, current: reply.revision });
        }
        let term = reply.term;
        let page = accepted(reply)?.events.ok_or(Error::IncompleteReply)?;
        let next = page.next.ok_or(Error::IncompleteReply)?;
        let more: Vec<_> = page.events.into_iter().map(EncodedEvent::new).collect();
        bytes += memory(&more);
        events.extend(more);
        if next.offset == 0 || next.revision > start {
            // The next read repeats the beginning of an incomplete revision.
            events.retain(|event| event.revision < next.revision);
            return Ok(Read::Events(Batch { events, next: next.revision.max(start), term }));
        }
        if bytes > whole_bytes_max || !charge.try_resize(bytes.max(charge.bytes())) {
            return Ok(Read::Large);
        }
        request.start = Some(next);
        request.is_continuation = true;
    }
}

pub(super) fn field_length(field: &Bytes) -> usize {
    bytes_field::encoded_len(EVENTS_FIELD, field)
}

/// The pieces of one response. Its events are copied only while it is sent, so all watches share a large revision.
pub(super) struct Response {
    /// The prefix and the other fields, until they are sent.
    head: Vec<u8>,
    events: std::vec::IntoIter<Bytes>,
    /// Present until the stream's pacing has admitted the response.
    pub(super) paced: Option<Paced>,
}

impl Response {
    pub(super) fn new(fields: &WatchResponse, events: Vec<Bytes>) -> Self {
        let events_length = events.iter().map(field_length).sum();
        Self::beginning(fields, events, events_length)
    }

    /// Returns further events of the response before.
    pub(super) fn continuation(events: Vec<Bytes>) -> Self {
        Self { head: Vec::new(), events: events.into_iter(), paced: None }
    }

    /// Begins a response whose events will have `events_length` bytes in all.
    pub(super) fn beginning(fields: &WatchResponse, events: Vec<Bytes>, events_length: usize) -> Self {
        let length = fields.encoded_len();
        let mut head = prefix(length + events_length, length);
        fields.encode_raw(&mut head);
        Self { head, events: events.into_iter(), paced: None }
    }
}

impl Iterator for Response {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut piece = std::mem::take(&mut self.head);
        let mut count = 0;
        let mut length = 0;
        while let Some(event) = self.events.as_slice().get(count).filter(|_| length < PIECE_BYTES) {
            count += 1;
            length += field_length(event);
        }
        piece.reserve_exact(length);
        self.events.by_ref().take(count).for_each(|event| bytes_field::encode(EVENTS_FIELD, &event, &mut piece));
        (!piece.is_empty()).then(|| piece.into())
    }
}

/// The properties of a watch, which never change.
pub(super) struct WatchSpec {
    pub(super) id: i64,
    key: Bytes,
    range_end: Bytes,
    /// As requested, so 0 for a watch that starts at the next revision.
    pub(super) start_revision: i64,
    pub(super) progress_notify: bool,
    omits_puts: bool,
    omits_deletions: bool,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    /// The current and the compacted revision when the watch was created.
    pub(super) created: i64,
    compacted: i64,
}

impl WatchSpec {
    pub(super) fn new(request: &WatchCreateRequest, status: &Reply) -> Self {
        Self {
            id: request.watch_id,
            key: Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key }),
            range_end: Bytes::copy_from_slice(&request.range_end),
            start_revision: request.start_revision,
            progress_notify: request.progress_notify,
            omits_puts: request.filters.contains(&FilterType::Noput.into()),
            omits_deletions: request.filters.contains(&FilterType::Nodelete.into()),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            created: status.revision,
            compacted: status.compacted,
        }
    }

    pub(super) fn keys(&self) -> Selection<'_> {
        Selection::new(&self.key, &self.range_end)
    }

    /// Returns the watch's entry in the feed's index. etcd clients send a prefix as a range, which the index would
    /// compare with every key.
    pub(super) fn selector(&self) -> KeySelector {
        let key = self.key.clone();
        match (self.key.split_last(), self.range_end.split_last()) {
            (_, None) => KeySelector::Key(key),
            (_, Some((0, []))) => KeySelector::Range(key, Bytes::new()),
            (Some((last, stem)), Some((end, end_stem))) if stem == end_stem && last.checked_add(1) == Some(*end) => {
                KeySelector::Prefix(key)
            }
            _ => KeySelector::Range(key, self.range_end.clone()),
        }
    }

    /// Returns a request for the watch's events, without its start.
    pub(super) fn events_request(&self) -> EventsRequest {
        let range_end = self.range_end.clone();
        EventsRequest { key: self.key.clone(), range_end, prev_kv: self.prev_kv, ..EventsRequest::default() }
    }

    pub(super) fn passes_filters(&self, event: &EncodedEvent) -> bool {
        match event.kind {
            EventType::Put => !self.omits_puts,
            EventType::Delete => !self.omits_deletions,
        }
    }

    /// Encodes whole revisions as responses.
    pub(super) fn responses(&self, mut header: ResponseHeader, events: &[Arc<EncodedEvent>]) -> Vec<Response> {
        let mut responses = Vec::new();
        let mut fields = Vec::new();
        let mut bytes = 0;
        for revision in events.chunk_by(|left, right| left.revision == right.revision) {
            let more: usize = revision.iter().map(|event| self.field(event).len()).sum();
            if bytes + more > RESPONSE_BYTES {
                self.encode(header, &std::mem::take(&mut fields), false, &mut responses);
                bytes = 0;
            }
            bytes += more;
            fields.extend(revision.iter().map(|event| self.field(event)));
            header.revision = revision.first().map_or(0, |event| event.revision).max(self.created);
        }
        self.encode(header, &fields, false, &mut responses);
        responses
    }

    /// The versions that the compacted revision replaced are hidden, even if the feed still has them.
    pub(super) fn field(&self, event: &EncodedEvent) -> Bytes {
        let has_previous = self.prev_kv && event.revision > self.compacted;
        if has_previous { event.encoded.clone() } else { event.encoded.slice(..event.short_length) }
    }

    /// Appends one response with these events, or its fragments, of which more follow if `continues`.
    pub(super) fn encode(
        &self,
        header: ResponseHeader,
        mut fields: &[Bytes],
        continues: bool,
        responses: &mut Vec<Response>,
    ) {
        let mut head = WatchResponse { header: Some(header), watch_id: self.id, ..WatchResponse::default() };
        while !fields.is_empty() {
            let mut length = head.encoded_len();
            let fitting = fields.iter().take_while(|field| {
                length += field_length(field);
                !self.fragment || length < MESSAGE_BYTES_MAX
            });
            let (taken, rest) = fields.split_at(fitting.count().max(1));
            head.fragment = continues || !rest.is_empty();
            responses.push(Response::new(&head, taken.to_vec()));
            fields = rest;
        }
    }
}
