//! Serves and makes the unary gRPC calls of administration and between nodes. All methods share one copy of tonic's
//! framing, because their messages pass through it [encoded](kv_proto::encoded).
//!
//! Not here: the data services, which use tonic's generated code (`services::kv`, `redis::service`); finding a node and
//! connecting to it (`cluster::peers`).

use std::sync::Arc;

use axum::http::uri::PathAndQuery;
use bytes::Bytes;
use kv_proto::codec::BytesCodec;
use kv_proto::encoded::{PendingResponse, Service, decode, encode};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::admin::v1::{GetCatalogRequest, GetNodeStatusRequest, ListNodesRequest, ListShardsRequest};
use kv_proto::pb::raft::v1::{FetchCatalogRequest, FetchStatusRequest, JoinRequest};
use kv_proto::rpc::Rpc;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Status, client, server};

/// The request limit of services whose requests are small. It is gRPC's default.
pub const SMALL_REQUEST_BYTES_MAX: usize = 4 << 20;

/// A catalog of a thousand keyspaces with a thousand shards each still fits.
const CATALOG_BYTES_MAX: usize = 32 * MESSAGE_BYTES_MAX;

/// The methods whose responses grow with the catalog.
const CATALOG_METHODS: [&str; 7] = [
    JoinRequest::PATH,
    FetchCatalogRequest::PATH,
    FetchStatusRequest::PATH,
    GetNodeStatusRequest::PATH,
    GetCatalogRequest::PATH,
    ListNodesRequest::PATH,
    ListShardsRequest::PATH,
];

/// Adds a service to `routes`.
pub fn add_service(routes: Routes, service: Service, request_bytes_max: usize) -> Routes {
    let path = format!("/{}/{{*method}}", service.name);
    let service = Arc::new(service);
    let serve = async move |request: axum::extract::Request| match service.method(request.uri().path()) {
        Some(method) => {
            server::Grpc::new(BytesCodec).max_decoding_message_size(request_bytes_max).unary(method, request).await
        }
        None => Status::unimplemented("").into_http(),
    };
    routes.into_axum_router().route(&path, axum::routing::any(serve)).into()
}

/// Calls another node.
pub async fn call<M: Rpc>(channel: Channel, request: Request<M>) -> Result<M::Response, Status> {
    decode(call_encoded(channel, M::PATH, request.map(|message| encode(&message))).await?.into_inner())
}

/// Calls the method at `path` of another node with an encoded request.
pub fn call_encoded(channel: Channel, path: &'static str, request: Request<Bytes>) -> PendingResponse<'static, Bytes> {
    Box::pin(async move {
        let response_bytes_max = if CATALOG_METHODS.contains(&path) { CATALOG_BYTES_MAX } else { MESSAGE_BYTES_MAX };
        let mut grpc = client::Grpc::new(channel).max_decoding_message_size(response_bytes_max);
        grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
    })
}
