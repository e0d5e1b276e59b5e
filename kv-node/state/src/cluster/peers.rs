//! The client for node-to-node RPCs other than Raft: joining, fetching the catalog, controller steps, tenant keys and
//! status.
//!
//! Besides Raft's, a node has up to three connections to each peer (docs/adr/0133): for these calls, for forwarded
//! key-value requests, and for relayed watches and Redis commands.
//!
//! Invariants: the node's own calls never wait behind clients' data; every call has a timeout. A dead node costs one
//! connect timeout, after which a circuit breaker fails calls at once. The first call after a restart or a rotation of
//! the secret succeeds.
//!
//! Not here: the server side (`services::peer`), forwarding data requests (`serve`).

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use kv_client::connection::{ConnectionError, ConnectionId, ConnectionOptions, NodeConnection, NodePool};
use kv_net::dial::{DialError, Settings, dial};
use kv_net::tls::connector::Connector;
use kv_node_base::config::Config;
use kv_node_base::refusals::not_ready;
use kv_node_catalog::CatalogView;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus, ShardLoad};
use kv_proto::pb::raft::v1::{
    DropTenantKeysRequest, FetchCatalogRequest, FetchCatalogResponse, FetchLoadsRequest, FetchStatusRequest,
    FetchStatusResponse, FetchTenantKeysRequest, FetchTenantKeysResponse, Hello, IntroduceRequest, IntroduceResponse,
    JoinRequest, JoinResponse, KeepTenantKeysRequest, ReplicaStepRequest, ReplicaStepResponse, TenantKey,
};
use kv_proto::rpc::Rpc;
use kv_raft::opaque::Opaque;
use tokio::time::Instant;
use tonic::Request;
use tonic::transport::Channel;

use super::address_book::AddressBook;
use crate::connections::limits::NODE_AGENT;
use crate::unary;

/// Timeout of a status request: longer than a disk's garbage collection stall, but short enough for interactive use.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The client for other nodes. Clones share their connections.
#[derive(Clone)]
pub struct Peers {
    control_pool: Opaque<NodePool>,
    request_pool: Opaque<NodePool>,
    stream_pool: Opaque<NodePool>,
    view: Arc<ArcSwap<CatalogView>>,
    own: Arc<LocalAddresses>,
    tls: Opaque<Connector>,
    address_book: Arc<AddressBook>,
}

/// Why the node at an address has not identified itself.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// There is no connection.
    #[error(transparent)]
    Dial(DialError),
    /// The call has failed.
    #[error(transparent)]
    Call(ServiceError),
}

/// This node's advertised and local addresses. The advertised one may be routable only from outside.
struct LocalAddresses {
    advertised: String,
    local: String,
    listen: String,
}

impl LocalAddresses {
    fn of(config: &Config) -> Self {
        let mut local = config.listen;
        // Also for `[::]`, which accepts IPv4: a container often has IPv6 sockets, but not the address `::1`.
        if local.ip().is_unspecified() {
            local.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        Self { advertised: config.advertise.clone(), local: local.to_string(), listen: config.listen.to_string() }
    }
}

impl Peers {
    /// Creates a client that uses the catalog's addresses.
    #[must_use]
    pub fn new(view: Arc<ArcSwap<CatalogView>>, config: &Config, tls: &Connector, address_book: AddressBook) -> Self {
        let own = Arc::new(LocalAddresses::of(config));
        let mut options = ConnectionOptions::default();
        options.user_agent = NODE_AGENT.to_owned();
        options.tls = tls.clone();
        // The memory account does not cover unread data, and no stream waits for a client.
        options.independent_streams = false;
        options.sends_cancellations = true;
        Self {
            control_pool: Opaque::new(NodePool::new(options.clone())),
            request_pool: Opaque::new(NodePool::new(options.clone())),
            stream_pool: Opaque::new(NodePool::new(options)),
            view,
            own,
            tls: Opaque::new(tls.clone()),
            address_book: Arc::new(address_book),
        }
    }

    /// Fails the calls in flight, and waits for the tasks of all connections.
    pub async fn close(&self) {
        for pool in [&self.control_pool, &self.request_pool, &self.stream_pool] {
            pool.close().await;
        }
    }

    /// Returns the IP addresses of the members that advertise a DNS name.
    #[must_use]
    pub fn address_book(&self) -> &Arc<AddressBook> {
        &self.address_book
    }

    /// Returns a member's address.
    pub fn address(&self, node: NodeId) -> Result<String, ServiceError> {
        let view = self.view.load();
        let unknown = || ServiceError::NotFound { what: "node".into(), name: node.to_string() };
        view.address(node).map(str::to_owned).ok_or_else(unknown)
    }

    /// Sends a join request. A node with a join token has no certificate yet, so its connection must not stay in the
    /// pool: the member would refuse all later requests on it.
    pub async fn join(
        &self,
        address: &str,
        request: JoinRequest,
        within: Duration,
    ) -> Result<JoinResponse, ServiceError> {
        let channel = if request.token.is_empty() {
            self.channel(address, within).await?
        } else {
            self.unpooled_channel(address, within).await.map_err(|error| not_ready(error.to_string(), within))?
        };
        call_on(channel, request, within).await
    }

    /// Identifies the node at an address; a member sends its own handshake as `hello`. Uses a new connection, because a
    /// pooled one opens a request stream, which a node without a cluster does not serve.
    pub async fn introduce(
        &self,
        address: &str,
        hello: Option<Hello>,
        within: Duration,
    ) -> Result<IntroduceResponse, ProbeError> {
        let channel = self.unpooled_channel(address, within).await.map_err(ProbeError::Dial)?;
        let request = IntroduceRequest { hello, listen_address: self.own.listen.clone() };
        call_on(channel, request, within).await.map_err(ProbeError::Call)
    }

    /// Identifies the node that calls to a member's advertised address reach.
    pub async fn probe(&self, advertised: &str, within: Duration) -> Result<IntroduceResponse, ProbeError> {
        self.introduce(&self.address_book.dialled(advertised), None, within).await
    }

    async fn unpooled_channel(&self, address: &str, within: Duration) -> Result<Channel, DialError> {
        let settings = Settings { within: Some(within), tls: Some(&self.tls), ..Default::default() };
        dial(address, settings).await
    }

    /// Fetches a newer catalog, long-polling for up to `request.wait_ms`.
    pub async fn fetch_catalog(
        &self,
        node: NodeId,
        request: FetchCatalogRequest,
    ) -> Result<FetchCatalogResponse, ServiceError> {
        let within = Duration::from_millis(u64::from(request.wait_ms)) + STATUS_TIMEOUT;
        self.request(node, FetchCatalogRequest { listen_address: self.own.listen.clone(), ..request }, within).await
    }

    /// Executes a controller step at a shard's leader.
    pub async fn replica_step(
        &self,
        node: NodeId,
        request: ReplicaStepRequest,
        within: Duration,
    ) -> Result<ReplicaStepResponse, ServiceError> {
        self.request(node, request, within).await
    }

    /// Stores a tenant's encryption keys on a node.
    pub async fn keep_tenant_keys(&self, node: NodeId, keys: Vec<TenantKey>) -> Result<(), ServiceError> {
        self.request(node, KeepTenantKeysRequest { keys }, STATUS_TIMEOUT).await.map(drop)
    }

    /// Fetches a tenant's encryption keys from a node.
    pub async fn fetch_tenant_keys(
        &self,
        node: NodeId,
        tenant_id: u64,
    ) -> Result<FetchTenantKeysResponse, ServiceError> {
        self.request(node, FetchTenantKeysRequest { tenant_id }, STATUS_TIMEOUT).await
    }

    /// Fetches the load of the shards that a node leads.
    pub async fn fetch_loads(&self, node: NodeId, request: FetchLoadsRequest) -> Result<Vec<ShardLoad>, ServiceError> {
        Ok(self.request(node, request, STATUS_TIMEOUT).await?.shards)
    }

    /// Destroys a tenant's encryption keys on a node.
    pub async fn drop_tenant_keys(&self, node: NodeId, tenant_id: u64) -> Result<(), ServiceError> {
        self.request(node, DropTenantKeysRequest { tenant_id }, STATUS_TIMEOUT).await.map(drop)
    }

    /// Fetches a node's status.
    pub async fn status(&self, node: NodeId, asked: GetNodeStatusRequest) -> Result<NodeStatus, ServiceError> {
        let status = self.request(node, asked, STATUS_TIMEOUT).await?.status.unwrap_or_default();
        check_responder(node, status.node_id).map(|()| status)
    }

    /// Fetches a node's status, without the replicas that have not changed. Older builds lack this call.
    pub async fn fetch_status(
        &self,
        node: NodeId,
        request: FetchStatusRequest,
    ) -> Result<FetchStatusResponse, ServiceError> {
        let response = self.request(node, request, STATUS_TIMEOUT).await?;
        check_responder(node, response.status.as_ref().map_or(0, |status| status.node_id)).map(|()| response)
    }

    /// Makes a best-effort call. Returns `None` on an error or timeout.
    pub async fn call<M: Rpc>(&self, node: NodeId, message: M, within: Duration) -> Option<M::Response> {
        tokio::time::timeout(within, self.request(node, message, within)).await.ok()?.ok()
    }

    /// Calls a member. Connecting and the call itself may each take `within`.
    pub async fn request<M: Rpc>(
        &self,
        node: NodeId,
        message: M,
        within: Duration,
    ) -> Result<M::Response, ServiceError> {
        call_on(self.channel(&self.address(node)?, within).await?, message, within).await
    }

    /// Returns the connection for this node's own calls to an address.
    pub async fn channel(&self, address: &str, within: Duration) -> Result<Channel, ServiceError> {
        let address = if address == self.own.advertised { &self.own.local } else { address };
        self.connection(&self.control_pool, address).fresh_channel(Instant::now() + within).await.map_err(unreachable)
    }

    /// Returns the connection for forwarded key-value requests to another member's advertised address.
    #[must_use]
    pub fn request_connection(&self, advertised: &str) -> NodeConnection {
        self.connection(&self.request_pool, advertised)
    }

    /// Returns the connection for relayed watches and Redis commands. It is apart from [`Self::request_connection`], whose
    /// window fills while the other node is at its limit of requests.
    pub async fn stream_channel(
        &self,
        advertised: &str,
        within: Duration,
    ) -> Result<(Channel, ConnectionId), ServiceError> {
        let connection = self.connection(&self.stream_pool, advertised);
        connection.identified_channel(Instant::now() + within).await.map_err(unreachable)
    }

    fn connection(&self, pool: &NodePool, advertised: &str) -> NodeConnection {
        match self.address_book.verified(advertised) {
            Some((address, _)) => pool.get(&address.to_string()),
            None => pool.get(advertised),
        }
    }
}

fn unreachable(error: ConnectionError) -> ServiceError {
    not_ready(error.to_string(), Duration::from_millis(200))
}

fn check_responder(node: NodeId, responder: u64) -> Result<(), ServiceError> {
    if responder == node.0 {
        return Ok(());
    }
    let why = format!("node {responder} responds at the address of node {node}");
    Err(ServiceError::Internal { why, outcome: Outcome::NotApplied })
}

/// Wraps a message in a request with a timeout, which the client side enforces too.
pub fn timed<T>(message: T, within: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(within);
    request
}

async fn call_on<M: Rpc>(channel: Channel, message: M, within: Duration) -> Result<M::Response, ServiceError> {
    unary::call(channel, timed(message, within)).await.map_err(|status| ServiceError::from_status(&status))
}
