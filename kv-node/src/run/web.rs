//! Joins REST and the console (kv-web) to the HTTP listener (kv-node-listeners). Neither crate depends on the other.

use std::sync::Arc;

use axum::http::Extensions;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kv_memory::{Account, Owner};
use kv_node_listeners::http::{Bridge, WebService};
use kv_proto::errors::ServiceError;
use kv_web::{EncodingJob, Problem, Web};
use tonic::{Request, Status};

/// Creates REST and the console of a started node.
pub(super) fn create(bridge: Bridge, memory: Account) -> Box<dyn WebService> {
    Box::new(Service(Web::new(Arc::new(LocalNode(bridge)), memory)))
}

/// Renders an error as a problem document.
pub(super) fn render_error(error: ServiceError) -> Response {
    Problem::from(error).into_response()
}

struct Service(Web);

impl WebService for Service {
    fn answer(&self, request: axum::extract::Request) -> BoxFuture<'_, Response> {
        self.0.answer(request)
    }
}

struct LocalNode(Bridge);

#[tonic::async_trait]
impl kv_web::Node for LocalNode {
    async fn call(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
        self.0.call(path, request).await
    }

    async fn stream(
        &self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        self.0.stream(path, request).await
    }

    async fn metrics(&self) -> Result<String, String> {
        self.0.metrics().await
    }

    async fn encode(&self, tenant: u32, bytes: usize, job: EncodingJob) {
        self.0.encode(tenant, bytes, job).await;
    }

    async fn gzip(&self, body: &[u8]) -> Option<Vec<u8>> {
        self.0.gzip(body).await
    }

    fn is_redis_copy(&self, keyspace: &str) -> bool {
        self.0.is_redis_copy(keyspace)
    }

    fn owner(&self, extensions: &Extensions, keyspace: Option<&str>) -> Owner {
        self.0.owner(extensions, keyspace)
    }

    fn answers_to(&self, host: &str) -> bool {
        self.0.answers_to(host)
    }
}
