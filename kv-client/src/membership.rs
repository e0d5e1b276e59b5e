//! Verifies that the node at an address belongs to this client's cluster.
//!
//! A node of another cluster may have taken over a dead node's address. Pipelined calls carry the cluster id
//! themselves; this module protects all other calls.
//!
//! Invariants: once the cluster id is known, a node gets no request before its cluster id has been checked.
//!
//! Not here: pipelined calls (`connection::pipeline`).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::pb::admin::v1::GetNodeStatusRequest;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::connection::{CallFailure, ConnectionError, NodeConnection, NodePool};
use crate::core::Core;
use crate::root_cause::{FailureHistory, all_unreachable};

/// How long to wait for the other endpoints' cluster ids after the first response.
const GRACE: Duration = Duration::from_millis(200);

impl Core {
    /// A channel to a node of this cluster.
    pub(crate) async fn member(&self, address: &Arc<str>, deadline: Instant) -> Result<Channel, CallFailure> {
        let node = self.pool.get(address);
        let link = node.link(deadline).await?;
        if !link.is_confirmed() {
            let cluster = cluster_of(&self.pool, address, link.channel(), deadline).await?;
            self.check_cluster(&cluster).map_err(|error| reject_foreign_node(error.into(), &node))?;
            if !cluster.is_empty() {
                link.confirm();
            }
        }
        Ok(link.channel())
    }

    /// Whether another cluster answers at one of these addresses, and no node of this cluster is reachable at the
    /// others.
    pub(crate) fn is_replaced(&self, addresses: &[Arc<str>]) -> bool {
        let nodes = || addresses.iter().map(|address| self.pool.get(address));
        nodes().any(|node| node.mismatch().is_some()) && !nodes().any(|node| node.is_available())
    }

    /// Learns the cluster id from the endpoints before the first request. Refuses endpoints of different clusters,
    /// because the fastest would otherwise decide where writes go.
    pub(crate) async fn meet(&self, deadline: Instant) -> Result<(), CallFailure> {
        if self.cluster().is_some() || self.endpoints().len() < 2 {
            return Ok(());
        }
        let ask = |address: &Arc<str>| {
            let address = address.clone();
            async move {
                let channel = self.pool.get(&address).channel(deadline).await;
                let cluster = match channel {
                    Ok(channel) => cluster_of(&self.pool, &address, channel, deadline).await,
                    Err(error) => Err(error.into()),
                };
                (address, cluster)
            }
        };
        let mut asked: FuturesUnordered<_> = self.endpoints().iter().map(ask).collect();
        let mut until = deadline;
        let mut found = Vec::new();
        let mut history = FailureHistory::default();
        while let Ok(Some((address, cluster))) = timeout_at(until, asked.next()).await {
            match cluster {
                Ok(cluster) => {
                    until = until.min(Instant::now() + GRACE);
                    found.push((address, cluster));
                }
                Err(error) => history.note(&address, &error, self.pool.get(&address).last_error()),
            }
        }
        let Some((first, _)) = found.first() else {
            return Err(history.root_cause(all_unreachable(self)));
        };
        self.answered(first);
        found.retain(|(_, cluster)| !cluster.is_empty());
        found.sort_by_key(|(address, _)| self.endpoints().iter().position(|endpoint| endpoint == address));
        let Some((one, ours)) = found.first() else { return Ok(()) };
        if let Some((other, theirs)) = found.iter().find(|(_, cluster)| cluster != ours) {
            let why = format!(
                "{one} belongs to cluster {ours} and {other} to cluster {theirs}: remove one of them, or set \
                 the cluster id"
            );
            return Err(ServiceError::invalid("endpoints", why).into());
        }
        self.check_cluster(ours).map_err(CallFailure::from)
    }
}

/// Converts a cluster mismatch into an unreachable node, and opens that node's circuit breaker.
pub(crate) fn reject_foreign_node(error: CallFailure, node: &NodeConnection) -> CallFailure {
    let Some(mismatch @ ServiceError::ClusterMismatch { ours: other, .. }) = error.service() else { return error };
    let why = format!("the node there belongs to another cluster, {other}");
    node.reject(why.clone(), mismatch.clone());
    ConnectionError::Unreachable { address: node.address().clone(), why }.into()
}

/// The cluster that a node says it belongs to; empty if it does not know.
async fn cluster_of(
    pool: &NodePool,
    address: &Arc<str>,
    channel: Channel,
    deadline: Instant,
) -> Result<String, CallFailure> {
    let asked = async {
        let mut authorizer = pool.authorizer(deadline);
        loop {
            let message = GetNodeStatusRequest { brief: true, without_sizes: true };
            let mut request = authorizer.request(&channel, message).await?;
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            match AdminServiceClient::new(channel.clone()).get_node_status(request).await {
                Ok(response) => return Ok::<_, Status>(response),
                Err(failure) => authorizer.recover(failure).await?,
            }
        }
    };
    match timeout_at(deadline, asked).await {
        Ok(Ok(response)) => Ok(response.into_inner().cluster_id),
        Ok(Err(status)) => {
            let received = Explained::from_status(&status);
            // A proxy in front of the node may pass only data requests.
            let is_proxy = matches!(received.error, ServiceError::Foreign { code, .. } if code != Code::Unavailable);
            if is_proxy { Ok(String::new()) } else { Err(received.into()) }
        }
        Err(_) => Err(ConnectionError::TimedOut { address: address.clone(), sent: true }.into()),
    }
}
