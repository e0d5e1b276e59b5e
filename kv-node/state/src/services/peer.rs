//! `kv.raft.v1.PeerService`: node-to-node calls for joining the cluster, fetching the catalog, distributing tenant
//! keys, and the steps of membership changes, splits and merges.
//!
//! Invariants: only nodes of this cluster are served; a step runs only on the shard's leader, and only at the exact
//! shard epoch that it was planned for.
//!
//! Not here: Raft messages (`kv_raft::transport`); the catalog change for a join (kv-node-planner).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_net::tls::authority::Holder;
use kv_node_base::log;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_base::time::now_ms;
use kv_node_catalog::{CatalogView, Records, ShardInfo};
use kv_node_planner::edits::nodes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::pb::admin::v1::{
    CheckShardResponse, ContentDigest, Node, Replica as ShardReplica, ReplicaRole, ReplicaStatus,
};
use kv_proto::pb::raft::v1::peer_service_server::PeerService;
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{
    CopyAuditRequest, CopyAuditResponse, DropTenantKeysRequest, DropTenantKeysResponse, FetchAuditRequest,
    FetchAuditResponse, FetchCatalogRequest, FetchCatalogResponse, FetchLoadsRequest, FetchLoadsResponse,
    FetchStatusRequest, FetchStatusResponse, FetchTenantKeysRequest, FetchTenantKeysResponse, IntroduceRequest,
    IntroduceResponse, JoinRequest, JoinResponse, KeepTenantKeysRequest, KeepTenantKeysResponse, NodeAddress,
    ReplicaStepRequest, ReplicaStepResponse,
};
use kv_proto::phrases::JOIN_REFUSED;
use kv_raft::replica::{CheckOutcome, Listing, MembershipError, ReadMode, Replica};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::cluster::editor::{EditOptions, ForwardError};
use crate::cluster::host::report::{led_shard, replica_status};
use crate::cluster::membership::members;
use crate::connections::limits::Peer;
use crate::node::loads::led_here;
use crate::node::status::status_since;
use crate::node::{NodeShared, audit_handover, responders};
use crate::security::access::caller::{Caller, unknown};
use crate::security::access::credentials::JoinToken;
use crate::security::audit::trail::Trail;
use crate::security::keys::store::KeyStoreError;

/// Maximum duration of a long poll for a newer catalog.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Timeout for an election, for this node's catalog to catch up, or for entries to commit.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Poll interval while waiting for entries to commit.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a step waits for a split child's first commit. The controller's other steps wait meanwhile.
const CHILD_TIMEOUT: Duration = Duration::from_millis(100);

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
        let join_token = JoinToken::open(&self.shared.keyring.secrets(), text);
        let join_token = join_token.ok_or_else(|| unknown("the join token was not issued by this cluster"))?;
        let is_member = view.members().any(|node| node.instance_id == request.get_ref().instance_id);
        let is_valid = join_token.expires_ms > now_ms();
        if !is_valid && !is_member {
            return Err(unknown("the join token has expired: create another with `kvctl node token`"));
        }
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
        let (mut response, version) =
            self.shared.editor.run_at_leader(&self.shared.view, limits, decide, send_on).await?;
        if sends_secret {
            let secrets = self.shared.keyring.secrets();
            response.cluster_secret = secrets.iter().map(|secret| secret.reveal() + "\n").collect();
        }
        if version > 0 {
            log::info!(node = response.node_id, address = request.address, "node is a member");
        }
        Ok(response)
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

    async fn step(&self, request: ReplicaStepRequest) -> Result<ReplicaStepResponse, ServiceError> {
        self.check_cluster(&request.cluster_id)?;
        let shard = ShardId(request.shard_id);
        let info = if matches!(request.step, Some(Step::Freeze(_))) {
            // The step is needed most when this node's catalog is outdated.
            self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?
        } else {
            self.at_epoch(shard, request.planned_epoch).await?
        };
        let not_leader = || {
            let route = self.shared.view.load().route(&info, &self.shared.leaders);
            let hint = kv_proto::pb::v1::RouteHint { shard: Some(route), current: Vec::new() };
            ServiceError::NotLeader { hint: Box::new(hint) }
        };
        let replica = self.shared.host.replica(shard).filter(|replica| replica.is_leader()).ok_or_else(not_leader)?;
        if let Some(Step::Check(step)) = &request.step {
            let within = Duration::from_millis(step.wait_ms.into());
            let outcome = if step.index == 0 {
                replica.check(within).await
            } else {
                Ok(replica.await_check(step.index, within).await)
            };
            let view = self.shared.view.load();
            let routing = self.shared.routing(&view);
            let outcome = outcome.map_err(|error| crate::errors::propose(error, &routing, &info))?;
            return Ok(ReplicaStepResponse { check: Some(check_shard(&outcome)), ..Default::default() });
        }
        self.await_last_child(&replica, request.step.as_ref(), &not_leader).await?;
        let is_transfer = matches!(request.step, Some(Step::TransferLeader(_)));
        let taken = match request.step {
            Some(Step::AddLearner(step)) => replica.add_learner(ReplicaId(step.replica_id), NodeId(step.node_id)).await,
            Some(Step::RemoveLearner(step)) => replica.remove_learner(ReplicaId(step.replica_id)).await,
            Some(Step::ChangeVoters(step)) => {
                let voters: BTreeSet<ReplicaId> = step.voter_replica_ids.into_iter().map(ReplicaId).collect();
                replica.change_voters(voters).await
            }
            Some(Step::TransferLeader(step)) => replica.transfer_leader(ReplicaId(step.replica_id)).await,
            Some(Step::Split(step)) => {
                let child = ShardId(step.new_shard_id);
                let made = if step.give_up {
                    replica.fence(step.range_epoch).await.map(|range| *range.end() == step.key)
                } else if self.await_view(|view| view.is_being_split_off(child) || view.shard(child).is_some()).await {
                    replica.split(&step.key, child, step.range_epoch).await
                } else {
                    // Without the action, this node would not serve the child's keys.
                    let why = format!("the leader's catalog does not list the split of shard {shard} yet");
                    return Err(not_ready(why, STEP_TIMEOUT));
                };
                let is_split = made.map_err(|error| membership(shard, error, &not_leader))?;
                return Ok(ReplicaStepResponse { is_split, ..Default::default() });
            }
            Some(Step::FindSplitKey(step)) => {
                let by_data = async { replica.middle().await.map_err(|error| crate::errors::data(error, &info, 0)) };
                let found = if step.by_load { replica.middle_by_load() } else { by_data.await? };
                return Ok(ReplicaStepResponse { split_key: found.unwrap_or_default(), ..Default::default() });
            }
            Some(Step::Cede(step)) => {
                check_merge_target(&self.shared.view.load(), &info, step.takers_range_epoch)?;
                let piece = replica.cede(step.range_epoch, step.takers_range_epoch, step.together_bytes as usize).await;
                let piece = piece.map_err(|error| membership(shard, error, &not_leader))?;
                return Ok(ReplicaStepResponse { piece, ..with_range(&replica, &info)? });
            }
            Some(Step::Absorb(step)) => {
                replica.absorb(&step.piece).await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Fence(_)) => {
                replica.fence_all().await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Thaw(step)) => {
                let thawed = replica.thaw(step.range_epoch, &step.start).await;
                thawed.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Freeze(_)) => {
                replica.freeze().await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Report(_)) => {
                // A leader that was replaced without knowing it would omit the members that its successor has added.
                replica.read(ReadMode::Linearizable).await.map_err(|_| not_leader())?;
                Ok(())
            }
            Some(Step::Check(_)) => Ok(()),
            None => return Err(ServiceError::invalid("step", "is missing")),
        };
        taken.map_err(|error| membership(shard, error, &not_leader))?;
        let leader = if is_transfer { self.status(&replica, &info) } else { self.committed(&replica, &info).await? };
        Ok(ReplicaStepResponse { leader: Some(leader), ..Default::default() })
    }

    /// Holds back a step that could discard the parent's copies of a split child, until that child has committed an
    /// entry and so is on a majority of its own disks (ADR 0112).
    async fn await_last_child(
        &self,
        parent: &Replica,
        step: Option<&Step>,
        not_leader: &(impl Fn() -> ServiceError + Sync),
    ) -> Result<(), ServiceError> {
        let next_child = match step {
            Some(Step::Split(step)) if !step.give_up => Some(ShardId(step.new_shard_id)),
            Some(Step::Cede(_) | Step::ChangeVoters(_)) => None,
            Some(_) | None => return Ok(()),
        };
        // A child starts with the parent's replica ids. Once this one is gone, the child has committed a change.
        let is_voter_here = |child: &ShardId| {
            let is_own = |known: &ShardReplica| {
                (known.replica_id, known.node_id, known.role())
                    == (parent.replica().0, self.shared.node().0, ReplicaRole::Voter)
            };
            self.shared.view.load().shard(*child).is_some_and(|info| info.descriptor.replicas.iter().any(is_own))
        };
        let until = Instant::now() + CHILD_TIMEOUT;
        loop {
            let child =
                parent.unconfirmed_child().await.map_err(|error| membership(parent.shard(), error, not_leader))?;
            let Some(child) = child.filter(|child| Some(*child) != next_child && is_voter_here(child)) else {
                return Ok(());
            };
            if Instant::now() > until {
                let why = format!("shard {child}, which was split off, is not yet on a majority of its replicas");
                return Err(not_ready(why, STEP_TIMEOUT));
            }
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    /// Waits until this node's catalog has the shard at the planned epoch. Any other epoch is a conflict.
    async fn at_epoch(&self, shard: ShardId, planned: u64) -> Result<Arc<ShardInfo>, ServiceError> {
        // A timeout becomes a conflict below.
        self.await_view(|view| view.shard(shard).is_some_and(|info| info.descriptor.epoch >= planned)).await;
        let info = self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?;
        if info.descriptor.epoch != planned {
            let found = info.descriptor.epoch;
            return Err(ServiceError::Conflict { what: format!("shard {shard}"), planned, found });
        }
        Ok(info)
    }

    /// Waits a bounded time for this node's catalog to meet a condition, and returns whether it does.
    async fn await_view(&self, is_met: impl Fn(&CatalogView) -> bool) -> bool {
        let mut version = self.shared.current.watch();
        let met = version.wait_for(|_| is_met(&self.shared.view.load()));
        matches!(tokio::time::timeout(STEP_TIMEOUT, met).await, Ok(Ok(_)))
    }

    /// Returns the leader's status once its whole current log, including any membership change, is committed.
    async fn committed(&self, replica: &Replica, info: &ShardInfo) -> Result<ReplicaStatus, ServiceError> {
        let seen = replica.status();
        let until = Instant::now() + STEP_TIMEOUT;
        loop {
            let now = replica.standing();
            if now.term != seen.term || !replica.is_leader() || Instant::now() > until {
                return Err(ServiceError::NoLeader { shard: info.id(), retry_after: COMMIT_POLL_INTERVAL });
            }
            if now.committed >= seen.last {
                return Ok(replica_status(&seen, self.shared.node().0, info.epoch()));
            }
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    fn status(&self, replica: &Replica, info: &ShardInfo) -> ReplicaStatus {
        replica_status(&replica.status(), self.shared.node().0, info.epoch())
    }
}

/// Refuses to cede keys to a range of the target that the catalog has superseded. The controllers of 0.1.1 and earlier
/// plan that from an outdated status, and then remove the frozen source without having copied it.
fn check_merge_target(view: &CatalogView, source: &ShardInfo, planned_range_epoch: u64) -> Result<(), ServiceError> {
    match view.shard_below(source.range.start()).filter(|target| target.descriptor.range_epoch > planned_range_epoch) {
        Some(target) => {
            let why = format!("the leader of shard {} has not applied its last split or merge", target.id());
            Err(not_ready(why, STEP_TIMEOUT))
        }
        None => Ok(()),
    }
}

/// Returns a response with the replica's current range end and range epoch.
fn with_range(replica: &Replica, info: &ShardInfo) -> Result<ReplicaStepResponse, ServiceError> {
    let (range, range_epoch) = replica.range().map_err(|error| crate::errors::data(error, info, 0))?;
    Ok(ReplicaStepResponse { range_end: range.end().clone(), range_epoch, ..Default::default() })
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

fn check_shard(outcome: &CheckOutcome) -> CheckShardResponse {
    let ids = |replicas: &BTreeSet<ReplicaId>| replicas.iter().map(|replica| replica.0).collect();
    let digest = |(replica, digest): (&ReplicaId, &u64)| ContentDigest { replica_id: replica.0, digest: *digest };
    CheckShardResponse {
        index: outcome.index,
        equal_replica_ids: ids(&outcome.equal),
        wrong_replica_ids: ids(&outcome.wrong),
        missing_replica_ids: ids(&outcome.missing),
        undecided_replica_ids: ids(&outcome.undecided),
        digests: outcome.digests.iter().map(digest).collect(),
    }
}

/// Converts a membership error into a service error.
fn membership(shard: ShardId, error: MembershipError, not_leader: &impl Fn() -> ServiceError) -> ServiceError {
    let retry_after = STEP_TIMEOUT / 10;
    match error {
        MembershipError::NotLeader { .. } => not_leader(),
        MembershipError::NoQuorum => ServiceError::NoLeader { shard, retry_after },
        MembershipError::OutcomeUnknown => ServiceError::OutcomeUnknown { shard, retry_after },
        MembershipError::Stopped => not_ready(error.to_string(), retry_after),
        MembershipError::Busy => ServiceError::Overloaded { queue: format!("shard {shard}'s membership"), retry_after },
        MembershipError::Refused(_) | MembershipError::NotAlive { .. } | MembershipError::Lagging { .. } => {
            refused(error.to_string())
        }
    }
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
        Ok(Response::new(FetchTenantKeysResponse { keys: self.shared.key_store.of_owner(request.get_ref().tenant_id) }))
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

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Catalog, Shard};

    use super::*;

    #[test]
    fn a_source_cedes_nothing_to_an_outdated_range_of_its_target() {
        let shard = |shard_id, start: &'static str, end: &'static str| Shard {
            shard_id,
            start: start.into(),
            end: end.into(),
            range_epoch: 1,
            ..Shard::default()
        };
        let shards = vec![shard(2, "a", "m"), shard(3, "m", "z")];
        let view = CatalogView::new(Catalog { format: 1, version: 1, shards, ..Catalog::default() }).unwrap();
        let source = view.shard(ShardId(3)).unwrap();
        assert_eq!([0, 1, 2].map(|planned| check_merge_target(&view, source, planned).is_ok()), [false, true, true]);
    }
}
