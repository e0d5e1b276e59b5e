//! Gathers the state of a cluster for kvctl, REST, the console and the webhook, each of which supplies the calls.
//!
//! One node lists all nodes and shards. That node may be cut off from others, or have an old catalog. If its lists show
//! a sign of that, other nodes are asked too, and the lists are merged (`sample`).
//!
//! Invariants: no call needs a quorum, except the optional one for the balancer's state; a failed second opinion leaves
//! the first.
//!
//! Not here: judging the state (`assessment`, `doctor`); timeouts, which each [`Source`] sets.

mod sample;

use futures::future::{BoxFuture, join_all, try_join};
use kv_proto::pb::admin::v1::{GetBalanceResponse, GetCatalogResponse, ListShardsRequest, NodeListing, ShardListing};

pub use self::sample::Sample;
use crate::doctor::Facts;
use crate::doctor::redis_keyspaces::blocks_redis;
use crate::doctor::references::orphaned_keyspaces;
use crate::human::now_ms;
use crate::shards::is_catalog;

/// The administrative calls of one program. `at` is the address of a second node, or `None` for the program's own choice.
pub trait Source: Sync {
    /// The error of a call.
    type Error: Send;

    /// Returns the addresses that the user gave, or `None` if this source can ask only one node.
    fn endpoints(&self) -> Option<&[String]>;

    /// Reads a node's catalog. This is the first call to a second node, so it should give up on that node early.
    fn catalog<'a>(&'a self, at: Option<&'a str>) -> BoxFuture<'a, Result<GetCatalogResponse, Self::Error>>;

    /// Lists the nodes.
    fn nodes<'a>(&'a self, at: Option<&'a str>) -> BoxFuture<'a, Result<Vec<NodeListing>, Self::Error>>;

    /// Lists shards.
    fn shards<'a>(
        &'a self,
        at: Option<&'a str>,
        filter: ListShardsRequest,
    ) -> BoxFuture<'a, Result<Vec<ShardListing>, Self::Error>>;

    /// Returns the balancer's state, if the catalog's leader supplies it in time.
    fn balance(&self) -> BoxFuture<'_, Option<GetBalanceResponse>>;

    /// Returns whether the node that answers is known to listen for Redis clients.
    fn has_redis_port(&self) -> BoxFuture<'_, bool>;
}

/// Lists all nodes, and the shards that match `filter`.
///
/// # Errors
/// If the first node does not return its lists.
pub async fn sample<S: Source>(source: &S, filter: &ListShardsRequest) -> Result<Sample, S::Error> {
    let mut sample = ask(source, None, filter).await?;
    let others = source.endpoints().map(|endpoints| sample.second_opinions(endpoints)).unwrap_or_default();
    let mut opinions = Vec::new();
    for address in &others {
        opinions.push(ask(source, Some(address.as_str()), filter));
    }
    for opinion in join_all(opinions).await.into_iter().flatten() {
        sample = sample.merge(opinion);
    }
    Ok(sample.without_unknown_shards())
}

async fn ask<S: Source>(source: &S, at: Option<&str>, filter: &ListShardsRequest) -> Result<Sample, S::Error> {
    let catalog = source.catalog(at).await?;
    let (nodes, shards) = try_join(source.nodes(at), source.shards(at, filter.clone())).await?;
    Ok(Sample::new(catalog, nodes, shards))
}

/// Completes a sample of all shards to the facts that doctor's rules need.
pub async fn facts<S: Source>(source: &S, sample: Sample) -> Facts {
    let assessment = sample.assess();
    let is_led = sample.shards.iter().all(|listing| !is_catalog(listing) || assessment.outage(listing).is_none());
    let unanswered = Vec::from_iter(sample.obstacle());
    // Only the catalog's leader answers this call. Without one it would delay the report of the outage.
    let balance = if is_led && unanswered.is_empty() { source.balance().await } else { None };
    let Sample { catalog, full_tenants, deleted_tenants, nodes, shards, outdated_shards } = sample;
    let has_redis_port = catalog.keyspaces.iter().any(blocks_redis) && source.has_redis_port().await;
    Facts {
        nodes,
        shards,
        outdated_shards,
        unanswered,
        orphaned_keyspaces: orphaned_keyspaces(&catalog),
        keyspaces: catalog.keyspaces,
        actions: catalog.actions,
        schedules: catalog.backup_schedules,
        tenants: [catalog.tenants, deleted_tenants].concat(),
        full_tenants,
        balance,
        has_redis_port,
        now_ms: now_ms(),
        ..Facts::default()
    }
}
