//! Range and RangeStream: reads a range in pages at one revision.
//!
//! Invariants: only the first page is authorized, linearizable and refused after a compaction. All replicas have the
//! same keys at a revision, so any of them may serve the other pages.
//!
//! Not here: ranges inside a transaction (`txn`).

pub(crate) mod collector;

use std::iter;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_proto::pb::etcd::etcdserverpb::range_request::SortOrder;
use kv_proto::pb::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Page, PageRequest, Refusal};
use prost::Message as _;

use self::collector::{Collector, memory};
use crate::budget::Charge;
use crate::error::Error;
use crate::framing::{Body, charged, frame, prefix};
use crate::node::Caller;
use crate::shard::{Shard, accepted};
use crate::validate;

/// A large response is encoded in pieces of about this size.
const PIECE_BYTES: usize = 256 << 10;

/// A range that is being read.
pub(crate) struct RangeReader {
    pub(crate) collector: Collector,
    revision: i64,
    /// Empty after the last page.
    next_key: Bytes,
}

impl RangeReader {
    /// Prepares to read a valid request at `revision`.
    pub(crate) fn new(request: RangeRequest, revision: i64) -> Self {
        Self { next_key: request.key.clone(), revision, collector: Collector::new(request) }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.next_key.is_empty()
    }

    fn page_request(&self, limit: usize, is_continuation: bool) -> Call {
        let page = PageRequest {
            key: self.next_key.clone(),
            range_end: self.collector.request.range_end.clone(),
            revision: self.revision,
            limit: limit as u64,
            keys_only: limit == 0 || !self.collector.needs_values(),
            is_continuation,
        };
        Call { serializable: is_continuation || self.collector.request.serializable, ..Kind::Page(page).into() }
    }

    /// Collects the first page, which fixes the revision. Returns the header of the response.
    async fn begin(
        &mut self,
        shard: &Shard,
        caller: &dyn Caller,
        charge: &mut Charge,
    ) -> Result<ResponseHeader, Error> {
        let reply = accepted(shard.call(caller, &self.page_request(self.collector.wanted(), false)).await?)?;
        let header = shard.header(&reply);
        if self.revision <= 0 {
            self.revision = reply.revision;
        }
        let page = reply.page.ok_or(Error::IncompleteReply)?;
        self.next_key = page.next_key;
        self.collector.add(page.kvs, page.count, charge)?;
        Ok(header)
    }

    /// Reads the next page, without collecting it.
    pub(crate) async fn next_page(&mut self, shard: &Shard, limit: usize) -> Result<Page, Error> {
        let call = self.page_request(limit, true);
        let mut reply = shard.follow_up(&call).await?;
        if reply.refusal() != Refusal::None {
            // The nearest replica may not have reached the revision.
            reply = shard.follow_up(&Call { serializable: false, ..call }).await?;
        }
        let page = accepted(reply)?.page.ok_or(Error::IncompleteReply)?;
        self.next_key = page.next_key.clone();
        Ok(page)
    }

    async fn collect_page(&mut self, shard: &Shard, charge: &mut Charge) -> Result<(), Error> {
        let page = self.next_page(shard, self.collector.wanted()).await?;
        self.collector.add(page.kvs, page.count, charge)
    }

    /// Collects the remaining pages. Returns the response without its header.
    pub(crate) async fn finish(mut self, shard: &Shard, charge: &mut Charge) -> Result<RangeResponse, Error> {
        while !self.is_done() {
            // Boxed, because most reads have one page.
            Box::pin(self.collect_page(shard, charge)).await?;
        }
        Ok(self.collector.finish())
    }
}

fn validated(request: RangeRequest) -> Result<RangeReader, Error> {
    validate::range(&request)?;
    let revision = request.revision.max(0);
    Ok(RangeReader::new(request, revision))
}

/// Serves Range.
pub(crate) async fn unary(
    shard: &Shard,
    caller: &dyn Caller,
    request: RangeRequest,
    mut charge: Charge,
) -> Result<Body, Error> {
    let mut reader = validated(request)?;
    let header = Some(reader.begin(shard, caller, &mut charge).await?);
    let mut response = RangeResponse { header, ..reader.finish(shard, &mut charge).await? };
    if charge.bytes() <= PIECE_BYTES {
        return Ok(charged(iter::once(frame(&response)), charge));
    }
    // Concatenated protobuf messages decode as one, so the keys are never in memory twice.
    let mut start = prefix(response.encoded_len(), 0);
    let mut kvs = std::mem::take(&mut response.kvs).into_iter();
    response.encode_raw(&mut start);
    let rest = iter::from_fn(move || {
        let mut piece = RangeResponse::default();
        let mut bytes = 0;
        while bytes < PIECE_BYTES
            && let Some(kv) = kvs.next()
        {
            bytes += memory(&kv);
            piece.kvs.push(kv);
        }
        (bytes > 0).then(|| piece.encode_to_vec())
    });
    Ok(charged(iter::once(start).chain(rest).map(Bytes::from), charge))
}

/// Serves RangeStream. A page is read once the transport has taken the previous one.
pub(crate) async fn streamed(
    shard: Shard,
    caller: &dyn Caller,
    request: RangeRequest,
    mut charge: Charge,
) -> Result<Body, Error> {
    let mut reader = validated(request)?;
    if reader.collector.sorts() && reader.collector.request.sort_order() != SortOrder::None {
        return Err(Error::SortedStream);
    }
    if reader.collector.has_filters() {
        return Err(Error::FilteredStream);
    }
    let header = reader.begin(&shard, caller, &mut charge).await?;
    let chunks = RangeChunks { shard, reader: Some(reader), header, charge, sent_bytes: 0 };
    let next = |mut chunks: RangeChunks| async move {
        let chunk = chunks.next().await?;
        Ok(chunk.map(|chunk| (frame(&RangeStreamResponse { range_response: Some(chunk) }), chunks)))
    };
    Ok(stream::try_unfold(chunks, next).boxed())
}

/// The state of a RangeStream.
struct RangeChunks {
    shard: Shard,
    /// `None` after the last chunk.
    reader: Option<RangeReader>,
    header: ResponseHeader,
    charge: Charge,
    /// The previous chunk's part of the charge.
    sent_bytes: usize,
}

impl RangeChunks {
    async fn next(&mut self) -> Result<Option<RangeResponse>, Error> {
        self.charge.shrink(self.sent_bytes);
        while let Some(reader) = self.reader.as_mut().filter(|reader| !reader.is_done()) {
            let kvs = reader.collector.take_final();
            if !kvs.is_empty() {
                self.sent_bytes = kvs.iter().map(memory).sum();
                return Ok(Some(RangeResponse { kvs, ..RangeResponse::default() }));
            }
            reader.collect_page(&self.shard, &mut self.charge).await?;
        }
        Ok(self.reader.take().map(|reader| RangeResponse { header: Some(self.header), ..reader.collector.finish() }))
    }
}
