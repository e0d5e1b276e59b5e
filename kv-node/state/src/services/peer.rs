//! `kv.raft.v1.PeerService`: node-to-node calls for joining the cluster, fetching the catalog, distributing tenant
//! keys, and the steps of membership changes, splits and merges.
//!
//! Invariants: only nodes of this cluster are served.
//!
//! Not here: running a step (`steps`); Raft messages (`kv_raft::transport`); the catalog change for a join
//! (kv-node-planner).

mod steps;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_net::tls::authority::Holder;
use kv_node_base::log;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_base::time::now_ms;
use kv_node_catalog::Records;
use kv_node_planner::edits::nodes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::Node;
use kv_proto::pb::raft::v1::peer_service_server::PeerService;
use kv_proto::pb::raft::v1::{
    CopyAuditRequest, CopyAuditResponse, DropTenantKeysRequest, DropTenantKeysResponse, FetchAuditRequest,
    FetchAuditResponse, FetchCatalogRequest, FetchCatalogResponse, FetchLoadsRequest, FetchLoadsResponse,
    FetchStatusRequest, FetchStatusResponse, FetchTenantKeysRequest, FetchTenantKeysResponse, IntroduceRequest,
    IntroduceResponse, JoinRequest, JoinResponse, KeepTenantKeysRequest, KeepTenantKeysResponse, NodeAddress,
    ReplicaStepRequest, ReplicaStepResponse,
};
use kv_proto::phrases::JOIN_REFUSED;
use kv_raft::replica::Listing;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::cluster::editor::{EditOptions, ForwardError};
use crate::cluster::host::report::led_shard;
use crate::cluster::membership::members;
use crate::connections::limits::Peer;
use crate::node::loads::led_here;
use crate::node::status::status_since;
use crate::node::{NodeShared, audit_handover, responders, tenants};
use crate::security::access::caller::{Caller, unknown};
use crate::security::access::credentials::JoinToken;
use crate::security::audit::chain::Event;
use crate::security::audit::change::AuditedChange;
use crate::security::audit::trail::Trail;
use crate::security::keys::store::KeyStoreError;

/// Maximum duration of a long poll for a newer catalog.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Timeout for an election, for this node's catalog to catch up, or for entries to commit.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// A join is forwarded once to the catalog leader, and once more if leadership has just moved.
const JOIN_HOPS_MAX: u32 = 2;

/// The implementation of `PeerService`.
pub struct PeerApi {
    shared: Arc<NodeShared>,
}

impl PeerApi {
    /// Creates the service for this node.
    #[must_use]
    pub fn new(shared: Arc<NodeShared>) -> Self {
        Self { shared }
    }

    /// Records where a calling member may be reached if its name does not lead to it.
    fn note_caller<T>(&self, request: &Request<T>, cluster_id: &str, node: u64, listen_address: &str) {
        let view = self.shared.view.load();
        let name = view.address(NodeId(node)).filter(|_| cluster_id == self.shared.cluster_id());
        if let (Some(name), Some(source)) = (name, Peer::ip(request.extensions().get())) {
            self.shared.peers.address_book().note_caller(name, source, listen_address);
        }
    }

    fn check_cluster(&self, theirs: &str) -> Result<(), ServiceError> {
        let ours = self.shared.cluster_id();
        if theirs.is_empty() || theirs == ours {
            return Ok(());
        }
        Err(ServiceError::ClusterMismatch { ours: ours.to_owned(), theirs: theirs.to_owned() })
    }

    /// Authenticates a join. Returns the join token's id, which is empty if none is needed, and whether to send the
    /// cluster secret.
    fn token_number(&self, request: &Request<JoinRequest>) -> Result<(Bytes, bool), ServiceError> {
        let view = self.shared.view.load();
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        let text = &request.get_ref().token;
        if text.is_empty() {
            let is_let_in = caller == Caller::Node || !view.access().is_required();
            let why = "a new node needs the cluster secret (cluster_secret_file) or a join token (`kvctl node token`)";
            return if is_let_in { Ok((Bytes::new(), false)) } else { Err(unknown(why)) };
        }
        let join_token = JoinToken::open(&self.shared.keyring.secrets(), self.shared.cluster_id(), text);
        // Releases up to 0.1.1 name no cluster, and a cluster that was restored from theirs may have the same secret.
        let is_own = |token: &JoinToken| !token.cluster_id.is_empty() || !view.catalog().has_only_named_join_tokens;
        let join_token =
            join_token.filter(is_own).ok_or_else(|| unknown("the join token was not issued by this cluster"))?;
        let instance_id = &request.get_ref().instance_id;
        let is_member = view.members().any(|node| node.instance_id == *instance_id);
        let is_valid = join_token.expires_ms > now_ms();
        if !is_valid && !is_member {
            return Err(unknown("the join token has expired: create another with `kvctl node token`"));
        }
        // The catalog's leader would refuse too, but only after two lines in the trail of administrative changes.
        nodes::check_token_unused(view.catalog().nodes.iter(), &join_token.number, instance_id)?;
        let is_secured = request.extensions().get::<Peer>().is_some_and(|peer| peer.is_secured);
        Ok((join_token.number.into(), is_valid && is_secured))
    }

    async fn admit_node(&self, asked: &Request<JoinRequest>) -> Result<JoinResponse, ServiceError> {
        let (token_number, sends_secret) = self.token_number(asked).inspect_err(|error| {
            let address = Peer::ip(asked.extensions().get());
            self.shared.audit_denial(
                asked.extensions().get().unwrap_or(&Caller::Anonymous),
                address,
                "Join",
                error.to_string(),
            );
        })?;
        let request = asked.get_ref();
        self.check_cluster(&request.cluster_id)?;
        if self.shared.config.is_in_memory() && request.instance_id != self.shared.identity.instance_bytes() {
            let why = format!("{} is a memory node, which always runs alone", self.shared.config.advertise);
            return Err(refused(why));
        }
        let is_new = request.cluster_id.is_empty() && request.hops == 0;
        if is_new && !sends_secret && self.shared.encryption.is_enabled() && check_secured(asked).is_err() {
            let why = "encrypt_at_rest is on, so a new node needs cluster_secret_file or join_token_file".to_owned();
            return Err(refused(why));
        }
        self.check_address(request).await?;
        let responders = responders::for_join(&self.shared, request).await;
        let decide = |records: &Records| {
            self.check_vacant(records, request)?;
            let (change, node) = nodes::join(records, request, &token_number, &responders, now_ms())?;
            let after = change.applied_to(records, kv_proto::timestamp::Timestamp(0));
            let cluster_id = self.shared.cluster_id().to_owned();
            let catalog = Some(after.into_catalog());
            Ok((change, JoinResponse { cluster_id, node_id: node.node_id, catalog, ..Default::default() }))
        };
        let send_on = |leader| {
            async move {
                let onward = JoinRequest { hops: request.hops + 1, ..request.clone() };
                let address = self.shared.peers.address(leader).map_err(ForwardError::Failed)?;
                let answer = self.shared.peers.join(&address, onward, STEP_TIMEOUT).await;
                // No retry here: the joining node retries by itself, also at other nodes.
                let answer = answer.inspect_err(|_| self.shared.editor.forget(leader)).map_err(ForwardError::Failed)?;
                // Version 0 marks a join that another node committed.
                Ok((answer, 0))
            }
            .boxed()
        };
        let limits = EditOptions {
            may_forward: request.hops < JOIN_HOPS_MAX,
            until: Instant::now() + STEP_TIMEOUT,
            is_dry: false,
        };
        let audited = self.audit_join(asked, sends_secret).await?;
        let joined = self.shared.editor.run_at_leader(&self.shared.view, limits, decide, send_on).await;
        audited.finish(joined.as_ref().err()).await;
        let (mut response, version) = joined?;
        if sends_secret {
            let secrets = self.shared.keyring.secrets();
            response.cluster_secret = secrets.iter().map(|secret| secret.reveal() + "\n").collect();
        }
        if version > 0 {
            log::info!(node = response.node_id, address = request.address, "node is a member");
        }
        Ok(response)
    }

    /// Records the intent of a join that adds a node or discloses the cluster secret, on the node that was contacted.
    async fn audit_join(
        &self,
        asked: &Request<JoinRequest>,
        sends_secret: bool,
    ) -> Result<AuditedChange, ServiceError> {
        let request = asked.get_ref();
        let caller: &Caller = asked.extensions().get().unwrap_or(&Caller::Anonymous);
        let is_member = self.shared.view.load().members().any(|node| node.instance_id == request.instance_id);
        let is_own_rejoin = is_member && !sends_secret && (*caller == Caller::Node || request.token.is_empty());
        if (request.hops > 0 && *caller == Caller::Node) || is_own_rejoin {
            return Ok(AuditedChange::default());
        }
        let on = format!("address={:?} join_token={}", request.address, !request.token.is_empty());
        let actor = self.shared.actor(caller, Peer::ip(asked.extensions().get()));
        self.shared.begin_change(Event { on, ..actor.event("Join", String::new()) }).await
    }

    /// Rejects a join that would replace a live node, which suggests that two nodes were given one address. A replaced
    /// node is marked as lost. After a wipe and restart, the old identity becomes unreachable within a second.
    fn check_vacant(&self, records: &Records, request: &JoinRequest) -> Result<(), ServiceError> {
        let transport = self.shared.host.context().transport();
        let replaced = nodes::replaced(records, request).filter(|node| transport.alive(NodeId(node.node_id)));
        replaced.map_or(Ok(()), |other| Err(occupied(other)))
    }

    /// Rejects a member's move to the address of another live member, unless the moving member really responds there.
    async fn check_address(&self, request: &JoinRequest) -> Result<(), ServiceError> {
        let view = self.shared.view.load_full();
        let transport = self.shared.host.context().transport();
        let is_known = view.catalog().nodes.iter().any(|node| node.instance_id == request.instance_id);
        let is_there = |node: &&Node| {
            let id = NodeId(node.node_id);
            view.address(id) == Some(&request.address) && node.instance_id != request.instance_id && transport.alive(id)
        };
        let Some(other) = view.members().find(is_there).filter(|_| is_known) else { return Ok(()) };
        let answer = self.shared.peers.introduce(&request.address, None, STEP_TIMEOUT).await;
        if answer.is_ok_and(|answer| answer.instance_id == request.instance_id) { Ok(()) } else { Err(occupied(other)) }
    }

    async fn newer(&self, request: &FetchCatalogRequest) -> Result<FetchCatalogResponse, ServiceError> {
        self.check_cluster(&request.cluster_id)?;
        if !request.followed_shards.is_empty() {
            let data = self.shared.host.context().data().clone();
            let shards = request.followed_shards.clone();
            let expect = move || data.expect_followers(shards.into_iter().map(ShardId));
            kv_raft::blocking::spawn_blocking(expect).await.map_err(|error| lost(&error))?;
        }
        let wait = Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let mut version = self.shared.current.watch();
        let is_newer = |version: &u64| *version > request.have_version;
        // After a timeout, the response still carries leaders, addresses and usage.
        let _ = tokio::time::timeout(wait, version.wait_for(is_newer)).await;
        let Listing { mut replicas, version } =
            self.shared.host.context().replicas_since(request.have_replicas_version);
        // Only the leader keeps reporting a hibernated shard. The shard was awake when that leader was elected.
        replicas.retain(|replica| replica.is_leader() || !replica.is_hibernated());
        let view = self.shared.view.load();
        let moved = view.moved().map(|(node, address)| NodeAddress { node_id: node.0, address: address.to_owned() });
        let reached_at = |node_id: &u64| {
            let (address, _) = self.shared.peers.address_book().verified(view.address(NodeId(*node_id))?)?;
            Some(NodeAddress { node_id: *node_id, address: address.to_string() })
        };
        Ok(FetchCatalogResponse {
            reached_at: request.unreached_node_ids.iter().take(view.members().count()).filter_map(reached_at).collect(),
            led: replicas.iter().filter_map(|replica| led_shard(replica)).collect(),
            replicas_version: version,
            moved: moved.collect(),
            audit: self.shared.audit.mark(Trail::Cluster),
            audit_checkpoints: self.shared.audit.mark(Trail::Checkpoints),
            tenants: self.shared.quotas.used(),
            callers: self.shared.quotas.callers.used(),
            ..self.shared.current.answer(request)
        })
    }
}

/// Requires a node certificate for access to tenant keys, even in an insecure cluster.
fn check_secured<T>(request: &Request<T>) -> Result<(), ServiceError> {
    let is_node = request.extensions().get::<Peer>().is_some_and(|peer| peer.proven == Some(Holder::Node));
    if is_node { Ok(()) } else { Err(unknown("tenant keys are available only to nodes that have the cluster secret")) }
}

fn key_store_error(error: KeyStoreError) -> ServiceError {
    ServiceError::Internal { why: error.to_string(), outcome: Outcome::NotApplied }
}

fn occupied(other: &Node) -> ServiceError {
    let why = format!("{JOIN_REFUSED}: node {} at its address {} is alive", other.node_id, other.address);
    not_ready(why, STEP_TIMEOUT)
}

/// Converts the error of a cancelled task, which occurs only while the runtime shuts down.
pub fn lost(error: &tokio::task::JoinError) -> ServiceError {
    ServiceError::Internal { why: error.to_string(), outcome: Outcome::Unknown }
}

#[tonic::async_trait]
impl PeerService for PeerApi {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Ok(Response::new(self.admit_node(&request).await?))
    }

    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceResponse>, Status> {
        if let IntroduceRequest { hello: Some(hello), listen_address } = request.get_ref() {
            self.note_caller(&request, &hello.cluster_id, hello.from_node_id, listen_address);
        }
        let transport = self.shared.host.context().transport();
        Ok(Response::new(members::answer(&self.shared.identity, transport, request.get_ref())))
    }

    async fn fetch_catalog(
        &self,
        request: Request<FetchCatalogRequest>,
    ) -> Result<Response<FetchCatalogResponse>, Status> {
        let FetchCatalogRequest { cluster_id, from_node_id, listen_address, .. } = request.get_ref();
        self.note_caller(&request, cluster_id, *from_node_id, listen_address);
        Ok(Response::new(self.newer(request.get_ref()).await?))
    }

    async fn fetch_audit(&self, request: Request<FetchAuditRequest>) -> Result<Response<FetchAuditResponse>, Status> {
        Ok(Response::new(audit_handover::serve_fetch(&self.shared, request.into_inner()).await?))
    }

    async fn copy_audit(&self, request: Request<CopyAuditRequest>) -> Result<Response<CopyAuditResponse>, Status> {
        Ok(Response::new(audit_handover::serve_copy(&self.shared, request.into_inner().node_id).await?))
    }

    async fn keep_tenant_keys(
        &self,
        request: Request<KeepTenantKeysRequest>,
    ) -> Result<Response<KeepTenantKeysResponse>, Status> {
        check_secured(&request)?;
        self.shared.key_store.keep(&request.get_ref().keys, &self.shared.keyring.secrets()).map_err(key_store_error)?;
        Ok(Response::new(KeepTenantKeysResponse {}))
    }

    async fn fetch_tenant_keys(
        &self,
        request: Request<FetchTenantKeysRequest>,
    ) -> Result<Response<FetchTenantKeysResponse>, Status> {
        check_secured(&request)?;
        let tenant = request.get_ref().tenant_id;
        let is_tenant_removed = tenants::is_removed_locally(&self.shared, tenant).await;
        Ok(Response::new(FetchTenantKeysResponse { keys: self.shared.key_store.of_owner(tenant), is_tenant_removed }))
    }

    async fn drop_tenant_keys(
        &self,
        request: Request<DropTenantKeysRequest>,
    ) -> Result<Response<DropTenantKeysResponse>, Status> {
        check_secured(&request)?;
        let tenant = request.get_ref().tenant_id;
        self.shared.key_store.drop_owner(tenant, &self.shared.keyring.secrets()).map_err(key_store_error)?;
        Ok(Response::new(DropTenantKeysResponse {}))
    }

    async fn fetch_loads(&self, request: Request<FetchLoadsRequest>) -> Result<Response<FetchLoadsResponse>, Status> {
        let shared = Arc::clone(&self.shared);
        let asked = *request.get_ref();
        let shards = kv_raft::blocking::spawn_blocking(move || led_here(&shared, &asked)).await;
        Ok(Response::new(FetchLoadsResponse { shards: shards.map_err(|error| lost(&error))? }))
    }

    async fn fetch_status(
        &self,
        request: Request<FetchStatusRequest>,
    ) -> Result<Response<FetchStatusResponse>, Status> {
        let shared = Arc::clone(&self.shared);
        let status = kv_raft::blocking::spawn_blocking(move || status_since(&shared, request.into_inner())).await;
        Ok(Response::new(status.map_err(|error| lost(&error))?))
    }

    async fn replica_step(
        &self,
        request: Request<ReplicaStepRequest>,
    ) -> Result<Response<ReplicaStepResponse>, Status> {
        // The step is cancelled if the caller disconnects. The controller then requests it again.
        Ok(Response::new(self.step(request.into_inner()).await?))
    }
}
