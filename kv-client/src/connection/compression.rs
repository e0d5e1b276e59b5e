//! Negotiates zstd for a stream of the key-value service.
//!
//! Invariants: requests are compressed only after the node has agreed on the same stream, so an older node works
//! unchanged, also after a rollback; a response expands to at most [`MESSAGE_BYTES_MAX`].
//!
//! Not here: deciding what is worth compressing (kv-net).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use kv_net::compression::grpc::{BodyHooks, ENCODING, REQUEST_ENCODING, RESPONSE_ENCODING, compress_body};
use kv_net::compression::{Compression, Compressor, Encoding};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Channel;

/// Returns the client with which to open a stream.
pub(super) fn stream_client(channel: Channel, compression: bool) -> KvServiceClient<NegotiatingChannel> {
    let client = KvServiceClient::new(NegotiatingChannel { channel, compression })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    if compression { client.accept_compressed(CompressionEncoding::Zstd) } else { client }
}

/// A channel whose calls offer compression if `compression` is set.
pub(super) struct NegotiatingChannel {
    channel: Channel,
    compression: bool,
}

/// Whether the node has agreed to compression.
#[derive(Clone, Default)]
struct Agreement(Arc<AtomicBool>);

impl BodyHooks for Agreement {
    fn is_accepted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Service<Request<Body>> for NegotiatingChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if !self.compression {
            return Box::pin(self.channel.call(request));
        }
        let zstd = HeaderValue::from_static(Encoding::Zstd.name());
        for header in [REQUEST_ENCODING, RESPONSE_ENCODING] {
            request.headers_mut().insert(header, zstd.clone());
        }
        let agreement = Agreement::default();
        let compressor = Compressor::new(Encoding::Zstd, Compression::Eager);
        let response = self.channel.call(request.map(|body| compress_body(body, compressor, agreement.clone())));
        Box::pin(async move {
            let response = response.await?;
            agreement.0.store(response.headers().get(ENCODING) == Some(&zstd), Ordering::Relaxed);
            Ok(response)
        })
    }
}
