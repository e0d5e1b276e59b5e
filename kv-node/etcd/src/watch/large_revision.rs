//! Sends a revision that is too large to keep in memory to one watch, a page at a time.
//!
//! gRPC needs the length of a message before its content, so the revision is read twice: to measure it, and to send it.

use std::sync::Arc;

use bytes::Bytes;
use kv_memory::{Charge, Class};
use kv_proto::pb::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, EventPosition, EventsRequest, Reply};

use super::events::{EncodedEvent, Response, WatchSpec, field_length};
use crate::error::Error;
use crate::framing::RESPONSE_BYTES_MAX;
use crate::shard::{Shard, accepted};

/// The unsent part of a revision.
pub(super) struct LargeRevision {
    pub(super) spec: Arc<WatchSpec>,
    revision: i64,
    next: EventPosition,
    /// `None` once the response has begun, unless it has fragments.
    header: Option<ResponseHeader>,
    unsent_bytes: usize,
    charge: Charge,
}

impl LargeRevision {
    /// Measures the events that a watch gets of `revision`.
    pub(super) async fn measure(
        shard: &Shard,
        spec: Arc<WatchSpec>,
        header: ResponseHeader,
        revision: i64,
    ) -> Result<Self, Error> {
        let start = EventPosition { revision, offset: 0, commit: 0 };
        let header = Some(ResponseHeader { revision: revision.max(spec.created), ..header });
        let charge = shard.charge(Class::Responses);
        let mut this = Self { spec, revision, next: start, header, unsent_bytes: 0, charge };
        while this.next.revision == revision {
            let reply = shard.follow_up(&this.next_call()).await?;
            this.unsent_bytes += this.advance(reply)?.iter().map(field_length).sum::<usize>();
        }
        if this.unsent_bytes > RESPONSE_BYTES_MAX && !this.spec.fragment {
            return Err(Error::ResponseTooLarge);
        }
        Ok(Self { next: start, ..this })
    }

    pub(super) fn is_sent(&self) -> bool {
        self.unsent_bytes == 0
    }

    /// Reads the next page. Call it once the previous one is sent.
    pub(super) async fn next_page(&mut self, shard: &Shard) -> Result<Vec<Response>, Error> {
        self.charge.set(0);
        // The stream's queue holds memory too, and is not sent meanwhile.
        self.charge.allow_overdraft();
        let reply = shard.read(None, &self.next_call(), &mut self.charge).await?;
        let fields = self.advance(reply)?;
        let length = self.unsent_bytes;
        let left = length.checked_sub(fields.iter().map(field_length).sum());
        self.unsent_bytes =
            left.filter(|left| *left == 0 || self.next.revision == self.revision).ok_or(Error::Changed)?;
        let mut responses = Vec::new();
        match self.header {
            Some(header) if self.spec.fragment => self.spec.encode(header, &fields, !self.is_sent(), &mut responses),
            Some(_) => {
                let head = WatchResponse { header: self.header.take(), watch_id: self.spec.id, ..Default::default() };
                responses.push(Response::beginning(&head, fields, length));
            }
            None => responses.push(Response::continuation(fields)),
        }
        Ok(responses)
    }

    /// A continuation, so that a compaction between the two reads changes nothing.
    fn next_call(&self) -> Call {
        Kind::Events(EventsRequest { start: Some(self.next), is_continuation: true, ..self.spec.events_request() })
            .into()
    }

    /// Moves past a page, and returns its encoded events.
    fn advance(&mut self, reply: Reply) -> Result<Vec<Bytes>, Error> {
        let page = accepted(reply)?.events.ok_or(Error::IncompleteReply)?;
        self.next = page.next.ok_or(Error::IncompleteReply)?;
        let events = page.events.into_iter().map(EncodedEvent::new);
        let events = events.filter(|event| event.revision == self.revision && self.spec.passes_filters(event));
        Ok(events.map(|event| self.spec.field(&event)).collect())
    }
}
