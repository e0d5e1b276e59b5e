//! Encodes large gRPC messages off the async threads. Copying 64 MiB into new memory can take longer than an election
//! timeout, and a small node has one worker thread, which also sends its heartbeats.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::MapOk;
use http_body::Frame;
use kv_raft::blocking::off_async_threads;
use kv_values::limits::LARGE_REQUEST_BYTES;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Extensions, Request, Response};
use tonic::server::NamedService;

/// The extension that marks an outgoing message as large.
#[derive(Clone)]
struct Large;

/// Marks a request of this size if it is large.
pub(super) fn request<T>(bytes: usize, mut request: tonic::Request<T>) -> tonic::Request<T> {
    if bytes > LARGE_REQUEST_BYTES {
        request.extensions_mut().insert(Large);
    }
    request
}

/// Builds a response of this size, and marks it if it is large.
pub(super) fn response<T>(bytes: usize, build: impl FnOnce() -> T) -> tonic::Response<T> {
    let mut response = tonic::Response::new(convert(bytes, build));
    if bytes > LARGE_REQUEST_BYTES {
        response.extensions_mut().insert(Large);
    }
    response
}

/// Builds, encodes or decodes a message of this size, off the async threads if it is large.
pub(super) fn convert<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes > LARGE_REQUEST_BYTES { off_async_threads(work) } else { work() }
}

/// Wraps a channel or a server, whose marked messages are then encoded off the async threads.
#[derive(Clone)]
pub(super) struct LargeMessages<S>(pub(super) S);

impl<S: NamedService> NamedService for LargeMessages<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for LargeMessages<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (parts, body) = request.into_parts();
        let body = wrap(&parts.extensions, body);
        self.0.call(Request::from_parts(parts, body)).map_ok(wrap_response)
    }
}

fn wrap_response(response: Response<Body>) -> Response<Body> {
    let (parts, body) = response.into_parts();
    let body = wrap(&parts.extensions, body);
    Response::from_parts(parts, body)
}

fn wrap(extensions: &Extensions, body: Body) -> Body {
    if extensions.get::<Large>().is_some() { Body::new(BlockingBody(body)) } else { body }
}

/// tonic encodes a message when its body is polled.
struct BlockingBody(Body);

impl http_body::Body for BlockingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        off_async_threads(|| Pin::new(&mut self.0).poll_frame(context))
    }
}
