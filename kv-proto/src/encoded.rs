//! Unary gRPC services whose requests and responses are encoded messages.
//!
//! tonic's generated servers and clients instantiate its framing for every method, about 13,000 lines of LLVM IR each.
//! With encoded messages and [`BytesCodec`](crate::codec::BytesCodec), all methods share one instance. That costs a
//! copy of each message, so only administrative and node-to-node calls use it (docs/adr/0008).
//!
//! Not here: serving these methods and calling them (kv-node, `unary`).

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::rpc::Rpc;

/// The pending response of a unary call.
pub type PendingResponse<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// A gRPC service with all its methods.
pub struct Service {
    /// The qualified name, such as `kv.admin.v1.AdminService`.
    pub name: &'static str,
    methods: Vec<Method>,
}

impl Service {
    /// Returns the method with this path, such as `/kv.admin.v1.AdminService/ListNodes`.
    #[must_use]
    pub fn method(&self, path: &str) -> Option<&Method> {
        self.methods.iter().find(|method| method.path == path)
    }
}

/// A method of a [`Service`].
pub struct Method {
    path: &'static str,
    handler: Box<dyn Fn(Request<Bytes>) -> PendingResponse<'static, Bytes> + Send + Sync>,
}

impl Method {
    fn new<S: Send + Sync + 'static, M: Rpc + Default>(
        service: &Arc<S>,
        method: for<'a> fn(&'a S, Request<M>) -> PendingResponse<'a, M::Response>,
    ) -> Self {
        let service = Arc::clone(service);
        let handler = move |request: Request<Bytes>| -> PendingResponse<'static, Bytes> {
            let service = Arc::clone(&service);
            Box::pin(async move {
                let (metadata, extensions, message) = request.into_parts();
                let request = Request::from_parts(metadata, extensions, decode(message)?);
                Ok(method(&service, request).await?.map(|response| encode(&response)))
            })
        };
        Self { path: M::PATH, handler: Box::new(handler) }
    }
}

impl UnaryService<Bytes> for &Method {
    type Response = Bytes;
    type Future = PendingResponse<'static, Bytes>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        (self.handler)(request)
    }
}

/// Encodes a message.
pub fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a message.
///
/// # Errors
/// If the message is malformed. The status is the one that tonic's own codec returns.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(malformed)
}

fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

include!(concat!(env!("OUT_DIR"), "/encoded.rs"));
