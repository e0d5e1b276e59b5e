//! The calls through which kvctl gathers the state of a cluster.
//!
//! Not here: which nodes are asked, and how their answers are merged (kv-view, `gather`).

use std::time::Duration;

use futures::future::BoxFuture;
use kv_client::Admin;
use kv_client::latest::Latest;
use kv_proto::pb::admin::v1::{
    GetBalanceRequest, GetBalanceResponse, GetCatalogRequest, GetCatalogResponse, ListNodesRequest,
    ListSettingsRequest, ListShardsRequest, NodeListing, ShardListing,
};
use kv_view::doctor::redis_keyspaces::has_redis_port;
use kv_view::gather::{self, Sample, Source};

use super::Context;
use crate::io::exit::{Explain as _, Failure};

/// A second node that takes longer to return its catalog is not asked for more. It may be the one that is down.
const SECOND_NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// An endpoint that cannot reach the catalog's leader would hold the call for the balancer's state until its timeout.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks any endpoint, or a given node.
pub(crate) struct AdminSource {
    admin: Admin<Latest>,
    endpoints: Vec<String>,
    timeout: Duration,
}

impl Context {
    /// Returns the calls for kv-view's gatherer.
    pub(crate) fn admin_source(&self) -> AdminSource {
        AdminSource { admin: self.admin(), endpoints: self.global.endpoints.clone(), timeout: self.global.timeout }
    }

    /// Lists all nodes, and the shards that [`Self::shards`] would list. Fails if the state of the shards is unknown.
    pub(crate) async fn sample(&self, keyspace: &str, shard_id: u64) -> Result<Sample, Failure> {
        let filter = ListShardsRequest { keyspace: keyspace.to_owned(), shard_id };
        let sample = gather::sample(&self.admin_source(), &filter).await?;
        sample.obstacle().map_or(Ok(sample), |why| Err(Failure::unavailable(why)))
    }
}

impl AdminSource {
    fn at(&self, address: Option<&str>) -> Admin<Latest> {
        address.map_or_else(|| self.admin.clone(), |address| self.admin.clone().only(address))
    }
}

impl Source for AdminSource {
    type Error = Failure;

    fn endpoints(&self) -> Option<&[String]> {
        Some(&self.endpoints)
    }

    fn catalog<'a>(&'a self, at: Option<&'a str>) -> BoxFuture<'a, Result<GetCatalogResponse, Failure>> {
        let admin = self.at(at);
        let admin = if at.is_some() { admin.timeout(self.timeout.min(SECOND_NODE_TIMEOUT)) } else { admin };
        Box::pin(async move {
            admin.get_catalog(GetCatalogRequest {}).await.map_err(|error| error.read("read the catalog"))
        })
    }

    fn nodes<'a>(&'a self, at: Option<&'a str>) -> BoxFuture<'a, Result<Vec<NodeListing>, Failure>> {
        let admin = self.at(at);
        Box::pin(async move {
            Ok(admin.list_nodes(ListNodesRequest {}).await.map_err(|error| error.read("list nodes"))?.nodes)
        })
    }

    fn shards<'a>(
        &'a self,
        at: Option<&'a str>,
        filter: ListShardsRequest,
    ) -> BoxFuture<'a, Result<Vec<ShardListing>, Failure>> {
        let admin = self.at(at);
        Box::pin(async move { Ok(admin.list_shards(filter).await.map_err(|error| error.read("list shards"))?.shards) })
    }

    fn balance(&self) -> BoxFuture<'_, Option<GetBalanceResponse>> {
        let admin = self.admin.clone().timeout(self.timeout.min(BALANCE_TIMEOUT));
        Box::pin(async move { admin.get_balance(GetBalanceRequest {}).await.ok() })
    }

    fn has_redis_port(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let listed = self.admin.list_settings(ListSettingsRequest {}).await;
            listed.is_ok_and(|listed| has_redis_port(&listed.settings))
        })
    }
}
