//! gRPC's length-prefixed messages. Unlike tonic's codec, this keeps no buffers for an idle stream, and lets a large
//! response be encoded piece by piece while it is sent.
//!
//! Not here: compression and trailers (kv-node, `listen`).

use std::task::Poll;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kv_memory::Charge;
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::error::Error;

/// etcd's default limit on a received message. It is also the size of a watch's fragments.
pub(crate) const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// The largest protobuf message, less a margin for the fields of a response other than its keys or events.
pub(crate) const RESPONSE_BYTES_MAX: usize = i32::MAX as usize - (1 << 10);

/// A large response is encoded in pieces of about this size.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// A compression flag, and the length as 32 bits.
const PREFIX_BYTES: usize = 5;

/// The body of a request or response, in pieces that need not end where messages do. It ends at its first error.
pub type Body = BoxStream<'static, Result<Bytes, Error>>;

/// Starts a message of `length` bytes, of which the returned buffer has space for `capacity`.
pub(crate) fn prefix(length: usize, capacity: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + capacity);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    buffer
}

/// Encodes a message with its prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = prefix(length, length);
    message.encode_raw(&mut buffer);
    buffer.into()
}

/// Returns a body that keeps `charge` until it is dropped.
pub(crate) fn charged(pieces: impl Iterator<Item = Bytes> + Send + 'static, charge: Charge) -> Body {
    let pieces = pieces.map(move |piece| {
        let _held = &charge;
        Ok(piece)
    });
    stream::iter(pieces).boxed()
}

/// Ends a long-lived stream when the node stops, so that its client resumes it at another node.
pub(crate) fn until_stopped(body: Body, stop: &CancellationToken) -> Body {
    // A token of its own, because every poll locks the token.
    let stopped = stop.child_token().cancelled_owned().map(|()| Error::Stopped);
    until(body.map_err(Error::for_stream).boxed(), stopped.boxed())
}

/// Ends a body with the error of `end`, after its current message. Each message must start a new piece.
pub(crate) fn until(mut body: Body, mut end: BoxFuture<'static, Error>) -> Body {
    let mut unsent_bytes = 0;
    let mut has_ended = false;
    let pieces = stream::poll_fn(move |context| {
        if has_ended {
            return Poll::Ready(None);
        }
        if unsent_bytes == 0
            && let Poll::Ready(error) = end.poll_unpin(context)
        {
            has_ended = true;
            return Poll::Ready(Some(Err(error)));
        }
        body.poll_next_unpin(context).map_ok(|piece| {
            if unsent_bytes == 0 {
                unsent_bytes =
                    piece.get(1..PREFIX_BYTES).map_or(0, |mut length| PREFIX_BYTES + length.get_u32() as usize);
            }
            unsent_bytes = unsent_bytes.saturating_sub(piece.len());
            piece
        })
    });
    pieces.boxed()
}

/// Reads the messages of a body.
pub(crate) struct MessageReader {
    body: Body,
    unread: Bytes,
}

impl MessageReader {
    pub(crate) fn new(body: Body) -> Self {
        Self { body, unread: Bytes::new() }
    }

    /// Returns the only message of a unary call.
    pub(crate) async fn single(mut self) -> Result<Bytes, Error> {
        self.next().await?.ok_or_else(truncated)
    }

    /// Returns the messages one by one.
    pub(crate) fn messages(self) -> BoxStream<'static, Result<Bytes, Error>> {
        self.batches(1).flat_map(stream::iter).boxed()
    }

    /// Returns the messages in batches of those that have arrived together.
    pub(crate) fn batches(self, messages_max: usize) -> BoxStream<'static, Vec<Result<Bytes, Error>>> {
        let next = |mut reader: Self| async move { Ok(reader.next().await?.map(|message| (message, reader))) };
        stream::try_unfold(self, next).ready_chunks(messages_max).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.read(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            return Err(Error::Other(
                Code::Internal,
                "a message is compressed, but grpc-encoding is not set".to_owned(),
            ));
        }
        let length = prefix.get_u32() as usize;
        if length > MESSAGE_BYTES_MAX {
            let text = format!("grpc: received message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
            return Err(Error::Other(Code::ResourceExhausted, text));
        }
        self.read(length).await.map(Some)
    }

    /// Returns a copy, because a slice would keep the connection's buffer alive.
    async fn read(&mut self, length: usize) -> Result<Bytes, Error> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            if !self.fill().await? {
                return Err(truncated());
            }
            bytes.extend_from_slice(&self.unread.split_to(self.unread.len().min(length - bytes.len())));
        }
        Ok(bytes.into_boxed_slice().into())
    }

    /// Waits for unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Error> {
        while self.unread.is_empty() {
            let Some(piece) = self.body.try_next().await? else { return Ok(false) };
            self.unread = piece;
        }
        Ok(true)
    }
}

fn truncated() -> Error {
    Error::Other(Code::Internal, "the request ends before its message is complete".to_owned())
}
