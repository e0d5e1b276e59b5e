//! Compresses single messages in the body of a gRPC call. Tonic would compress all of them, however small.
//!
//! Invariants: no message waits for a later one, and the inner body is polled only when the transport asks for more.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{StreamExt as _, stream};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, StreamBody};

use super::Compressor;

/// The standard header that names the format of a body's compressed messages.
pub const ENCODING: &str = "grpc-encoding";

/// Asks for responses in a format. `grpc-accept-encoding` cannot, because gRPC libraries send it by default.
pub const RESPONSE_ENCODING: &str = "kv-response-encoding";

/// Like [`ENCODING`] in a request, but ignored by older nodes, which would refuse the call. The client compresses only
/// after it has seen [`ENCODING`] in the response.
pub const REQUEST_ENCODING: &str = "kv-request-encoding";

/// The length of the compressed flag and the message length, which precede each message.
pub const PREFIX_BYTES: usize = 5;

/// The flag of a compressed message.
pub const COMPRESSED: u8 = 1;

/// Controls and observes the compression of a body.
pub trait BodyHooks: Send + 'static {
    /// Whether the receiver is known to accept compressed messages by now.
    fn is_accepted(&self) -> bool {
        true
    }

    /// Reports the length of a part of the body before and after compression.
    fn record(&self, _input_bytes: usize, _output_bytes: usize) {}
}

struct Compressing<B, H> {
    body: B,
    /// `None` once a chunk has ended inside a message, which tonic's chunks never do. The rest then passes unchanged.
    compressor: Option<Compressor>,
    hooks: H,
}

/// Wraps a body of uncompressed messages.
pub fn compress_body<B, H>(body: B, compressor: Compressor, hooks: H) -> tonic::body::Body
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: std::error::Error + Send + Sync,
    H: BodyHooks,
{
    let state = Compressing { body, compressor: Some(compressor), hooks };
    let frames = stream::unfold(state, |mut state| async move {
        let next = state.body.frame().await?;
        let frame = match next.map(Frame::into_data) {
            Ok(Ok(chunk)) => Ok(Frame::data(state.convert(chunk).await)),
            Ok(Err(trailers)) => Ok(trailers),
            Err(error) => Err(error),
        };
        Some((frame, state))
    });
    tonic::body::Body::new(StreamBody::new(frames.fuse()))
}

impl<B, H: BodyHooks> Compressing<B, H> {
    async fn convert(&mut self, chunk: Bytes) -> Bytes {
        let is_accepted = self.hooks.is_accepted();
        let mut output = Vec::new();
        // The part of `chunk` that `output` does not cover yet. It is copied only if a message was compressed.
        let mut unchanged = chunk.clone();
        let mut rest: &[u8] = &chunk;
        while !rest.is_empty() {
            let (Some(compressor), Some((message, after))) = (&mut self.compressor, split_message(rest)) else {
                self.compressor = None;
                break;
            };
            if is_accepted && let Some(compressed) = compressor.compress(message).await {
                output.put(unchanged.slice(..unchanged.len() - rest.len()));
                output.put_u8(COMPRESSED);
                output.put_u32(compressed.len() as u32);
                output.put_slice(&compressed);
                unchanged = chunk.slice_ref(after);
            }
            rest = after;
        }
        self.hooks.record(chunk.len(), output.len() + unchanged.len());
        if output.is_empty() {
            return unchanged;
        }
        output.put(unchanged);
        output.into_boxed_slice().into()
    }
}

/// Returns the first message without its prefix, and the bytes after it.
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = bytes.get(1..PREFIX_BYTES)?.get_u32() as usize;
    bytes.get(PREFIX_BYTES..)?.split_at_checked(length)
}
