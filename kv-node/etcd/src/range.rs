//! Range and RangeStream: reads a range in pages at one revision.
//!
//! A range in key order may be larger than the node's memory. gRPC needs the length of a message before its content, so
//! such a range is read twice: to measure it, and then page by page as the client receives it.
//!
//! Invariants: only the first page is authorized, linearizable and refused after a compaction. All replicas have the
//! same keys at a revision, so any of them may serve the other pages.
//!
//! Not here: ranges inside a transaction (`txn`).

pub(crate) mod collector;

use std::iter;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_memory::Charge;
use kv_proto::pb::etcd::etcdserverpb::range_request::SortOrder;
use kv_proto::pb::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Page, PageRequest, Reply};
use prost::Message as _;

use self::collector::Collector;
use crate::error::Error;
use crate::framing::{Body, PIECE_BYTES, RESPONSE_BYTES_MAX, charged, frame, prefix};
use crate::node::Caller;
use crate::shard::{Shard, accepted, key_value_bytes, reply_bytes};
use crate::validate;

/// A range in key order is kept in memory, and so read only once, up to 1/N of the account.
const WHOLE_RANGE_DIVISOR: usize = 8;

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
        let reply =
            accepted(shard.read(Some(caller), &self.page_request(self.collector.wanted(), false), charge).await?)?;
        let header = shard.header(&reply);
        if self.revision <= 0 {
            self.revision = reply.revision;
        }
        self.collect(reply)?;
        charge.set(self.collector.bytes);
        Ok(header)
    }

    /// Reads the next page, without collecting it, and adds it to `charge`.
    pub(crate) async fn next_page(&mut self, shard: &Shard, limit: usize, charge: &mut Charge) -> Result<Page, Error> {
        let reply = shard.read(None, &self.page_request(limit, true), charge).await?;
        self.advance(reply)
    }

    fn advance(&mut self, reply: Reply) -> Result<Page, Error> {
        let page = accepted(reply)?.page.ok_or(Error::IncompleteReply)?;
        self.next_key = page.next_key.clone();
        Ok(page)
    }

    fn collect(&mut self, reply: Reply) -> Result<(), Error> {
        self.advance(reply).map(|page| self.collector.add(page.kvs, page.count))
    }

    /// Collects the next page. `charge` covers the collected keys, and possibly more.
    async fn collect_page(&mut self, shard: &Shard, charge: &mut Charge) -> Result<(), Error> {
        let other_bytes = charge.bytes() - self.collector.bytes;
        let page = self.next_page(shard, self.collector.wanted(), charge).await?;
        self.collector.add(page.kvs, page.count);
        charge.set(other_bytes + self.collector.bytes);
        Ok(())
    }

    /// Collects the remaining pages of a range in key order, without waiting for memory. Once they do not fit, it drops
    /// all keys, and returns their encoded length.
    async fn collect_or_measure(&mut self, shard: &Shard, charge: &mut Charge) -> Result<usize, Error> {
        let bytes_max = charge.account().capacity() / WHOLE_RANGE_DIVISOR;
        let mut dropped_length = 0;
        while !self.is_done() {
            let reply = shard.follow_up(&self.page_request(self.collector.wanted(), true)).await?;
            let bytes = self.collector.bytes + reply_bytes(&reply);
            let is_kept = dropped_length == 0 && bytes <= bytes_max && charge.try_resize(bytes);
            self.collect(reply)?;
            if !is_kept {
                dropped_length += only_keys(self.collector.take_final()).encoded_len();
            }
            charge.set(self.collector.bytes);
            if dropped_length > RESPONSE_BYTES_MAX {
                return Err(Error::ResponseTooLarge);
            }
        }
        Ok(dropped_length)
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

/// Returns a part of a response. Concatenated protobuf messages decode as one.
fn only_keys(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse { kvs, ..RangeResponse::default() }
}

/// Serves Range.
pub(crate) async fn unary(
    shard: &Shard,
    caller: &dyn Caller,
    request: RangeRequest,
    mut charge: Charge,
) -> Result<Body, Error> {
    let mut reader = validated(request)?;
    let header = reader.begin(shard, caller, &mut charge).await?;
    if !reader.is_done() && !reader.collector.sorts() {
        let keys_length = Box::pin(reader.collect_or_measure(shard, &mut charge)).await?;
        if keys_length > 0 {
            return Ok(read_again(shard.clone(), reader, header, keys_length, charge));
        }
    }
    let mut response = RangeResponse { header: Some(header), ..reader.finish(shard, &mut charge).await? };
    if charge.bytes() <= PIECE_BYTES {
        return Ok(charged(iter::once(frame(&response)), charge));
    }
    // The keys are never in memory twice.
    let mut start = prefix(response.encoded_len(), 0);
    let mut kvs = std::mem::take(&mut response.kvs).into_iter();
    response.encode_raw(&mut start);
    let rest = iter::from_fn(move || {
        let mut piece = RangeResponse::default();
        let mut bytes = 0;
        while bytes < PIECE_BYTES
            && let Some(kv) = kvs.next()
        {
            bytes += key_value_bytes(&kv);
            piece.kvs.push(kv);
        }
        (bytes > 0).then(|| piece.encode_to_vec())
    });
    Ok(charged(iter::once(start).chain(rest).map(Bytes::from), charge))
}

/// Returns the response of a range that was only measured. A page is read once the transport has taken the previous one.
fn read_again(shard: Shard, measured: RangeReader, header: ResponseHeader, keys_length: usize, charge: Charge) -> Body {
    let reader = Some(RangeReader::new(measured.collector.request.clone(), measured.revision));
    let fields = RangeResponse { header: Some(header), ..measured.collector.finish() };
    let mut start = prefix(fields.encoded_len() + keys_length, 0);
    fields.encode_raw(&mut start);
    let next = |(mut chunks, unsent): (RangeChunks, usize)| async move {
        if unsent == 0 {
            return Ok(None);
        }
        let piece = only_keys(chunks.next().await?.ok_or(Error::Changed)?.kvs).encode_to_vec();
        let unsent = unsent.checked_sub(piece.len()).ok_or(Error::Changed)?;
        Ok(Some((piece.into(), (chunks, unsent))))
    };
    let keys = stream::try_unfold((RangeChunks { shard, reader, header, charge }, keys_length), next);
    stream::iter([Ok(start.into())]).chain(keys).boxed()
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
    let chunks = RangeChunks { shard, reader: Some(reader), header, charge };
    let next = |mut chunks: RangeChunks| async move {
        let chunk = chunks.next().await?;
        Ok(chunk.map(|chunk| (frame(&RangeStreamResponse { range_response: Some(chunk) }), chunks)))
    };
    Ok(stream::try_unfold(chunks, next).boxed())
}

/// A range that is sent while it is read.
struct RangeChunks {
    shard: Shard,
    /// `None` after the last chunk.
    reader: Option<RangeReader>,
    header: ResponseHeader,
    /// Covers the collected keys, and the previous chunk until the next one is due.
    charge: Charge,
}

impl RangeChunks {
    async fn next(&mut self) -> Result<Option<RangeResponse>, Error> {
        self.charge.set(self.reader.as_ref().map_or(0, |reader| reader.collector.bytes));
        while let Some(reader) = self.reader.as_mut().filter(|reader| !reader.is_done()) {
            let kvs = reader.collector.take_final();
            if !kvs.is_empty() {
                return Ok(Some(only_keys(kvs)));
            }
            reader.collect_page(&self.shard, &mut self.charge).await?;
        }
        Ok(self.reader.take().map(|reader| RangeResponse { header: Some(self.header), ..reader.collector.finish() }))
    }
}
