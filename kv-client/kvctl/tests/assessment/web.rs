//! REST, the console and the webhook's observer on a node that returns fixed lists.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use http_body_util::BodyExt as _;
use kv_proto::pb::access::v1::{GetCallerRequest, GetCallerResponse, Grant, Verb};
use kv_proto::pb::admin::v1 as pb;
use kv_proto::rpc::Rpc as _;
use prost::Message as _;
use tonic::codegen::http;
use tonic::{Request, Status};

use crate::fake::Lists;

#[tonic::async_trait]
impl kv_web::Node for Lists {
    async fn call(&self, path: &'static str, _: Request<Bytes>) -> Result<Bytes, Status> {
        let Self { catalog, nodes, shards } = self.clone();
        let grants = vec![Grant { verbs: vec![Verb::Observe.into()], ..Default::default() }];
        let response = match path {
            GetCallerRequest::PATH => GetCallerResponse { grants, ..Default::default() }.encode_to_vec(),
            pb::GetCatalogRequest::PATH => {
                pb::GetCatalogResponse { catalog: Some(catalog), ..Default::default() }.encode_to_vec()
            }
            pb::ListNodesRequest::PATH => pb::ListNodesResponse { nodes }.encode_to_vec(),
            pb::ListShardsRequest::PATH => pb::ListShardsResponse { shards }.encode_to_vec(),
            _ => Vec::new(),
        };
        Ok(response.into())
    }

    async fn stream(
        &self,
        path: &'static str,
        _: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        Err(Status::unimplemented(path))
    }

    fn answers_to(&self, _: &str) -> bool {
        true
    }
}

/// Returns the body of a page or of a REST response.
pub(super) async fn get(lists: &Lists, path: &str) -> String {
    let web = kv_web::Web::new(Arc::new(lists.clone()), kv_memory::Account::new(64 << 20));
    let request = http::Request::get(path).header("host", "localhost").body(Default::default()).unwrap();
    let body = web.answer(request).await.into_body().collect().await.unwrap();
    String::from_utf8(body.to_bytes().to_vec()).unwrap()
}

/// Returns the alerts that the webhook would send.
pub(super) async fn alerts(lists: &Lists) -> Vec<pb::Alert> {
    kv_web::Observer::new(Arc::new(lists.clone())).observe().await.unwrap()
}
