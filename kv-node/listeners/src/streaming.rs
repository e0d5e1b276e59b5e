//! Reads and writes the messages of a long-lived gRPC stream.
//!
//! tonic's codec keeps a buffer in each direction, as large as the stream's largest message so far. A thousand idle
//! clients that had each moved one large value would hold gigabytes. Here each message has its own allocation.
//!
//! Not here: compression (`decompress`, `compress`); the memory of arriving and unsent messages (`partial_messages`,
//! `unsent`).

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, HeaderValue, Request, Response, header};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use http_body::Frame;
use kv_net::compression::grpc::PREFIX_BYTES;
use kv_proto::errors::ServiceError;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use prost::Message;
use tonic::{Code, Status};

/// Messages that are ready together share a frame up to this size.
const COMBINED_BYTES: usize = 32 << 10;

/// The messages of one direction of a stream.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Returns the error for a malformed request.
pub(super) fn invalid(why: &str) -> Status {
    ServiceError::invalid("request", why).into()
}

/// Divides a request body into its messages, each with its prefix.
pub(super) struct MessageReader {
    chunks: BodyDataStream,
    unread: Bytes,
    /// The part of the next message that has arrived. It is a copy, because a slice would keep the connection's buffer.
    message: Vec<u8>,
}

impl MessageReader {
    pub(super) fn new(body: Body) -> Self {
        Self { chunks: body.into_data_stream(), unread: Bytes::new(), message: Vec::new() }
    }

    /// Consumes unread bytes, and returns the next message if they complete it.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            // Reading the length before the prefix is copied saves each message a reallocation.
            let start: &[u8] = if self.message.is_empty() { &self.unread } else { &self.message };
            let length = start.get(1..PREFIX_BYTES).map_or(0, |mut field| field.get_u32() as usize);
            if length > MESSAGE_BYTES_MAX {
                let why = format!("has a message that is too large: {length} bytes; at most {MESSAGE_BYTES_MAX}");
                return Err(invalid(&why));
            }
            let missing = PREFIX_BYTES + length - self.message.len();
            if missing == 0 {
                return Ok(Some(std::mem::take(&mut self.message).into()));
            }
            if self.unread.is_empty() {
                return Ok(None);
            }
            self.message.reserve_exact(missing);
            // Taking all of the rest leaves no reference to the connection's buffer.
            self.message.extend_from_slice(&self.unread.split_to(missing.min(self.unread.len())));
        }
    }
}

impl Stream for MessageReader {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.take_message()? {
                return Poll::Ready(Some(Ok(message)));
            }
            match ready!(self.chunks.poll_next_unpin(context)) {
                Some(chunk) => self.unread = chunk.map_err(|error| Status::from_error(error.into_inner()))?,
                None if self.message.is_empty() => return Poll::Ready(None),
                None => return Poll::Ready(Some(Err(invalid("ends in the middle of a message")))),
            }
        }
    }
}

/// Decodes the messages of a call. They end with the first error, or quietly if the client cancels the call.
pub fn request<T: Message + Default + 'static>(request: Request<tonic::body::Body>) -> tonic::Request<Messages<T>> {
    let decode = |mut message: Bytes| {
        if message.get_u8() != 0 {
            return Err(Status::internal("a message is compressed, but grpc-encoding is not set"));
        }
        message.advance(PREFIX_BYTES - 1);
        T::decode(message).map_err(|error| invalid(&error.to_string()))
    };
    let next = move |reader: &mut Option<MessageReader>, context: &mut Context<'_>| {
        let Some(messages) = reader else { return Poll::Ready(None) };
        let message = ready!(messages.poll_next_unpin(context)).map(|message| message.and_then(decode));
        if !matches!(message, Some(Ok(_))) {
            *reader = None;
        }
        Poll::Ready(message.filter(|message| !message.as_ref().is_err_and(|status| status.code() == Code::Cancelled)))
    };
    tonic::Request::from_http(request.map(|body| {
        let mut reader = Some(MessageReader::new(Body::new(body)));
        stream::poll_fn(move |context| next(&mut reader, context)).boxed()
    }))
}

/// Encodes the response to a call. Polls for a message only once the transport has taken all but the last few.
pub fn response<T: Message + 'static>(
    response: Result<tonic::Response<Messages<T>>, Status>,
) -> Response<tonic::body::Body> {
    let (metadata, messages, _) = match response {
        Ok(response) => response.into_parts(),
        Err(status) => return status.into_http(),
    };
    let mut messages = messages.fuse();
    let mut failure = None;
    let frames = stream::poll_fn(move |context| {
        let mut frame = Vec::new();
        while frame.len() < COMBINED_BYTES && failure.is_none() {
            match messages.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(message))) => encode(&message, &mut frame),
                Poll::Ready(Some(Err(status))) => failure = Some(status),
                Poll::Pending if frame.is_empty() => return Poll::Pending,
                Poll::Pending | Poll::Ready(None) => break,
            }
        }
        Poll::Ready(if frame.is_empty() { failure.take().map(Err) } else { Some(Ok(frame.into())) })
    });
    let mut response = Response::new(tonic::body::Body::new(GrpcBody::<Status>::new(frames.boxed())));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn encode(message: &impl Message, frame: &mut Vec<u8>) {
    let length = message.encoded_len();
    frame.reserve(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(frame);
}

/// The pieces of a gRPC response, followed by trailers with its status. `None` after the trailers.
pub struct GrpcBody<E>(Option<BoxStream<'static, Result<Bytes, E>>>);

impl<E> GrpcBody<E> {
    /// Creates a body that ends with the first error of `pieces`, or else with OK.
    #[must_use]
    pub fn new(pieces: BoxStream<'static, Result<Bytes, E>>) -> Self {
        Self(Some(pieces))
    }
}

impl<E: Into<Status>> http_body::Body for GrpcBody<E> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(body.poll_next_unpin(context)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(error)) => error.into(),
            None => Status::ok(""),
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        // Trailers without a status are an error for the client too.
        let _ = status.add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
