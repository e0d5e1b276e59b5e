//! The calls through which REST, the console and the webhook gather the state of a cluster. They go to this node only,
//! because a request's credentials are not passed on to another node.
//!
//! Not here: the gatherer (kv-view, `gather`); caching its result (`summary`).

use std::time::Duration;

use futures::future::BoxFuture;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{
    GetBalanceRequest, GetBalanceResponse, GetCatalogRequest, GetCatalogResponse, ListNodesRequest,
    ListSettingsRequest, ListShardsRequest, NodeListing, ShardListing,
};
use kv_view::doctor::redis_keyspaces::has_redis_port;
use kv_view::gather::{self, Sample, Source};
use tokio::time::timeout;

use crate::call::Call;
use crate::problem::Problem;

/// The balance status is the only part that needs a leader of the catalog shard. Its timeout is short, because users
/// open the console precisely when there is no leader.
const BALANCE_TIMEOUT: Duration = Duration::from_millis(300);

/// When a client should repeat a request at a node that cannot reach the others.
const CUT_OFF_BACKOFF: Duration = Duration::from_secs(1);

/// Lists all nodes, and the shards that match `filter`. Fails if the state of the shards is unknown.
pub(crate) async fn sample(call: &Call, filter: ListShardsRequest) -> Result<Sample, Problem> {
    let sample = gather::sample(call, &filter).await?;
    match sample.obstacle() {
        Some(why) => Err(ServiceError::NotReady { why, retry_after: CUT_OFF_BACKOFF }.into()),
        None => Ok(sample),
    }
}

impl Source for Call {
    type Error = Problem;

    fn endpoints(&self) -> Option<&[String]> {
        None
    }

    fn catalog<'a>(&'a self, _: Option<&'a str>) -> BoxFuture<'a, Result<GetCatalogResponse, Problem>> {
        Box::pin(self.ask(GetCatalogRequest {}))
    }

    fn nodes<'a>(&'a self, _: Option<&'a str>) -> BoxFuture<'a, Result<Vec<NodeListing>, Problem>> {
        Box::pin(async move { Ok(self.ask(ListNodesRequest {}).await?.nodes) })
    }

    fn shards<'a>(
        &'a self,
        _: Option<&'a str>,
        filter: ListShardsRequest,
    ) -> BoxFuture<'a, Result<Vec<ShardListing>, Problem>> {
        Box::pin(async move { Ok(self.ask(filter).await?.shards) })
    }

    fn balance(&self) -> BoxFuture<'_, Option<GetBalanceResponse>> {
        Box::pin(async move { timeout(BALANCE_TIMEOUT, self.ask(GetBalanceRequest {})).await.ok()?.ok() })
    }

    fn has_redis_port(&self) -> BoxFuture<'_, bool> {
        Box::pin(
            async move { self.ask(ListSettingsRequest {}).await.is_ok_and(|listed| has_redis_port(&listed.settings)) },
        )
    }
}
