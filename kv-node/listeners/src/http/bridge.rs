//! In-process gRPC client through which REST and the console call the node's services. Calls pass the same
//! authentication as network requests.

use std::sync::Arc;

use axum::Router;
use axum::http::Extensions;
use axum::http::uri::PathAndQuery;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_memory::Owner;
use kv_net::compression::{Compression, Compressor, Encoding};
use kv_node_state::connections::limits::Peer;
use kv_node_state::disk_reads::ReadPlan;
use kv_node_state::node::NodeShared;
use kv_node_state::observe::metrics::Telemetry;
use kv_node_state::work::ReadKind;
use kv_proto::codec::BytesCodec;
use kv_proto::pb::v1::RequestHeader;
use kv_raft::panics::{Scope, contain_future};
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::{Request, Status};

use super::scrape;

/// A started node, as REST and the console see it. The futures are boxed, so that they are compiled in this optimised
/// crate.
pub struct Bridge {
    pub(super) routes: Router,
    pub(super) shared: Arc<NodeShared>,
    pub(super) telemetry: Arc<Telemetry>,
}

impl Bridge {
    /// Returns a client for the router. The router is always ready, and its responses need no size limit because they
    /// are already in memory.
    fn grpc(&self) -> Grpc<Router> {
        Grpc::new(self.routes.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Makes a call with one response.
    pub fn call(&self, path: &'static str, request: Request<Bytes>) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            Ok(self.grpc().unary(request, PathAndQuery::from_static(path), BytesCodec).await?.into_inner())
        })
    }

    /// Opens a stream that begins with one request, and ends when it is dropped.
    pub fn stream(
        &self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Result<Bytes, Status>>, Status>> {
        Box::pin(async move {
            let request = request.map(|first| stream::iter([first]).chain(stream::pending()));
            Ok(self.grpc().streaming(request, PathAndQuery::from_static(path), BytesCodec).await?.into_inner().boxed())
        })
    }

    /// Returns the text of `/metrics`.
    pub fn metrics(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let telemetry = Arc::clone(&self.telemetry);
            let shared = Arc::clone(&self.shared);
            let text = kv_raft::blocking::spawn_blocking(move || scrape::text(&telemetry.registry, Some(&*shared)));
            text.await.map_err(|error| error.to_string())
        })
    }

    /// Runs a job that encodes about `bytes` off the async threads, in its tenant's turn.
    pub fn encode(&self, tenant: u32, bytes: usize, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The caller's charge covers the entries. The encoder adds a copy of them, and the JSON.
            let plan = ReadPlan { tenant, kind: ReadKind::Encoding, bytes_max: 2 * bytes };
            let shared = Arc::clone(&self.shared);
            let encode = async move { shared.disk_reads.alone(plan, job).await };
            // The stream of a paused client may not be polled, and would then keep its turn from all others.
            let mut task = JoinSet::new();
            task.spawn(contain_future(Scope::Request, encode));
            task.join_next().await;
        })
    }

    /// Compresses a response body, or returns `None` if it is to be sent as it is.
    pub fn gzip<'a>(&'a self, body: &'a [u8]) -> BoxFuture<'a, Option<Vec<u8>>> {
        Box::pin(async move {
            if self.shared.config.compression == Compression::Off {
                return None;
            }
            let compressed = Compressor::new(Encoding::Gzip, Compression::Eager).compress(body).await;
            self.telemetry.edge.compression.count(body.len(), compressed.as_ref().map_or(body.len(), Vec::len));
            compressed
        })
    }

    /// Returns whether a keyspace holds the rows of a Redis database under another name.
    #[must_use]
    pub fn is_redis_copy(&self, keyspace: &str) -> bool {
        self.shared.view.load().keyspace(keyspace).is_some_and(|found| found.is_redis_copy)
    }

    /// Returns the owner of the memory of a request with these extensions.
    #[must_use]
    pub fn owner(&self, extensions: &Extensions, keyspace: Option<&str>) -> Owner {
        let header = keyspace.map(|name| RequestHeader { keyspace: name.to_owned(), ..RequestHeader::default() });
        let space = header.and_then(|header| self.shared.routing(&self.shared.view.load()).space(&header).ok());
        Owner { tenant: space.map_or(0, |space| space.tenant), client: extensions.get().map_or(0, Peer::client) }
    }

    /// Returns whether the node accepts requests with this `Host` name.
    #[must_use]
    pub fn answers_to(&self, host: &str) -> bool {
        crate::answers_to(&self.shared, host)
    }
}
