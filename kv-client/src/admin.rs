//! The client of the administration and access APIs (`kv.admin.v1`, `kv.access.v1`). Calls go to any reachable
//! endpoint.
//!
//! Invariants:
//! - a mutating call is retried only if it certainly had no effect, or if it carries a session and its
//!   resend window is not over;
//! - a dry run is sent only to a cluster that supports dry runs, because older nodes would make the change.
//!
//! Not here: the meaning of each call (the `.proto` files of kv-proto).

use std::future::Future;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::codec::BytesCodec;
use kv_proto::encoded::{decode, encode};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::levels::{SPLITS, of_catalog};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::access::v1 as access;
use kv_proto::pb::admin::v1 as latest;
use kv_proto::rpc::Rpc as _;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::connection::{CallFailure, ConnectionError, Token, user_changed};
use crate::core::Core;
use crate::error::{Error, Result};
use crate::execute::Deadline;
use crate::keyspace::Keyspace;
use crate::resend::{REDIS_RESEND_TIMEOUT, ResendWindow};
use crate::retry::{Attempt, Decision, decide};
use crate::root_cause::FailureHistory;

/// The request header that makes a node validate a change and report its plan without applying it.
const DRY_RUN: &str = "kv-dry-run";

/// The request header that makes a node accept the settings of a copied keyspace as they are.
const COPY: &str = "kv-copy";

/// How long a node waits for the shards of a new keyspace before it responds. The default timeout is just as long.
const KEYSPACE_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces the default timeout when a keyspace is created, to leave a margin after the node's wait.
const CREATE_KEYSPACE_TIMEOUT: Duration = Duration::from_secs(15);

/// The messages of `kv.admin.v1`, frozen as first released. Later fields are in [`crate::latest`].
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod pb {
    tonic::include_proto!("kv.admin.v1");
}

/// Administers nodes, keyspaces, shards and users. Cheap to clone.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use kv_client::admin::pb;
///
/// for listing in client.admin().list_nodes(pb::ListNodesRequest {}).await?.nodes {
///     let node = listing.node.unwrap_or_default();
///     println!("{} {} {}", node.node_id, node.address, listing.unreachable_reason);
/// }
/// # Ok(()) }
/// ```
///
/// `M` selects the message types: the frozen ones in [`pb`], or the current ones after [`Admin::latest`].
pub struct Admin<M = Released> {
    core: Arc<Core>,
    timeout: Duration,
    only: Option<Arc<str>>,
    is_dry_run: bool,
    is_copy: bool,
    messages: PhantomData<M>,
}

/// Selects the frozen messages in [`pb`].
#[derive(Clone, Copy, Debug)]
pub struct Released;

/// Selects the current messages in [`crate::latest::admin`].
#[derive(Clone, Copy, Debug)]
pub struct Latest;

/// Decides whether a call may be retried after an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Reads,
    Changes,
    /// A change that its session makes idempotent.
    InSession,
}

/// A request of any unary method.
#[derive(Clone)]
struct EncodedRequest {
    path: &'static str,
    message: Bytes,
}

/// Decodes and keeps a response. A malformed response fails the attempt.
#[derive(Clone)]
struct Receiver(Arc<dyn Fn(Bytes) -> Result<(), Status> + Send + Sync>);

/// Generates the calls once for each set of message types. `$schema` is the module of the current messages. A row may
/// end with a method that adjusts the client.
macro_rules! calls {
    ($schema:ident: $($kind:ident with $messages:ident),+ => $calls:tt) => {
        $(calls!(@$schema $kind $messages $calls);)+
    };
    (@$schema:ident $kind:ident $messages:ident {$($(#[$doc:meta])* $effect:ident $name:ident($request:ident) -> $response:ident $(, $adjust:ident)?;)+}) => {
        impl Admin<$kind> {
            $($(#[$doc])*
            ///
            /// # Errors
            /// If the cluster returns an error, or no endpoint responds.
            pub async fn $name(&self, request: $messages::$request) -> Result<$messages::$response> {
                let request = EncodedRequest { path: $schema::$request::PATH, message: encode(&request) };
                self$(.$adjust())?.call_unary(Effect::$effect, request).await
            })+
        }
    };
}

calls! { latest: Released with pb, Latest with latest => {
    /// Returns one node's copy of the catalog.
    Reads get_catalog(GetCatalogRequest) -> GetCatalogResponse;
    /// Lists all nodes, with the status of those that are reachable.
    Reads list_nodes(ListNodesRequest) -> ListNodesResponse;
    /// Returns the status of one node. Choose the node with [`Admin::only`].
    Reads get_node_status(GetNodeStatusRequest) -> GetNodeStatusResponse;
    /// Moves leaders and replicas off a node.
    Changes drain_node(DrainNodeRequest) -> DrainNodeResponse;
    /// Cancels a drain.
    Changes undrain_node(UndrainNodeRequest) -> UndrainNodeResponse;
    /// Removes a drained node, or a dead one whose replicas have been replaced.
    Changes remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    /// Creates a keyspace. The default timeout of 5 s is extended to 15 s, because the node waits for the new shards.
    Changes create_keyspace(CreateKeyspaceRequest) -> CreateKeyspaceResponse, with_time_for_new_shards;
    /// Lists all keyspaces.
    Reads list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse;
    /// Deletes a keyspace with all its data.
    Changes delete_keyspace(DeleteKeyspaceRequest) -> DeleteKeyspaceResponse;
    /// Lists shards with the state of each replica.
    Reads list_shards(ListShardsRequest) -> ListShardsResponse;
    /// Adds a learner replica of a shard on a node.
    Changes add_learner(AddLearnerRequest) -> AddLearnerResponse;
    /// Makes a caught-up learner a voter.
    Changes promote_learner(PromoteLearnerRequest) -> PromoteLearnerResponse;
    /// Changes a shard's voters to exactly the replicas on these nodes.
    Changes change_voters(ChangeVotersRequest) -> ChangeVotersResponse;
    /// Removes a shard's replica from a node.
    Changes remove_replica(RemoveReplicaRequest) -> RemoveReplicaResponse;
    /// Moves a replica: adds a learner on the target node, promotes it, and removes the source replica.
    Changes move_replica(MoveReplicaRequest) -> MoveReplicaResponse;
    /// Transfers a shard's leadership to the replica on a node.
    Changes transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    /// Compares the content of a shard's replicas.
    Reads check_shard(CheckShardRequest) -> CheckShardResponse;
    /// Lists long-running actions and their progress.
    Reads list_actions(ListActionsRequest) -> ListActionsResponse;
    /// Cancels an action before its next step.
    Changes cancel_action(CancelActionRequest) -> CancelActionResponse;
} }

calls! { latest: Latest with latest => {
    /// Changes the mutable options of a keyspace.
    Changes update_keyspace(UpdateKeyspaceRequest) -> UpdateKeyspaceResponse;
    /// Raises the feature level to the highest that all nodes support. Nodes cannot be downgraded below it afterwards.
    Changes finish_upgrade(FinishUpgradeRequest) -> FinishUpgradeResponse;
    /// Splits a shard at a key.
    Changes split_shard(SplitShardRequest) -> SplitShardResponse;
    /// Merges a shard with the next one in key order.
    Changes merge_shards(MergeShardsRequest) -> MergeShardsResponse;
    /// Sets a node's zone and weight.
    Changes update_node(UpdateNodeRequest) -> UpdateNodeResponse;
    /// Lists the recent load of shards, busiest first.
    Reads list_loads(ListLoadsRequest) -> ListLoadsResponse;
    /// Returns the next steps that automatic rebalancing would take.
    Reads get_balance(GetBalanceRequest) -> GetBalanceResponse;
    /// Pauses or resumes automatic rebalancing.
    Changes set_balance(SetBalanceRequest) -> SetBalanceResponse;
    /// Lists backup schedules.
    Reads list_backup_schedules(ListBackupSchedulesRequest) -> ListBackupSchedulesResponse;
    /// Creates a backup schedule.
    Changes create_backup_schedule(CreateBackupScheduleRequest) -> CreateBackupScheduleResponse;
    /// Deletes a backup schedule.
    Changes delete_backup_schedule(DeleteBackupScheduleRequest) -> DeleteBackupScheduleResponse;
    /// Requests one backup of a schedule now. Returns before the backup starts.
    Changes run_backup_schedule(RunBackupScheduleRequest) -> RunBackupScheduleResponse;
    /// Returns the state of a requested backup.
    Reads get_backup_run(GetBackupRunRequest) -> GetBackupRunResponse;
} }

calls! { access: Latest with access => {
    /// Returns this client's user and permissions.
    Reads get_caller(GetCallerRequest) -> GetCallerResponse;
    /// Lists all users.
    Reads list_users(ListUsersRequest) -> ListUsersResponse;
    /// Creates or updates a user.
    Changes save_user(SaveUserRequest) -> SaveUserResponse;
    /// Deletes a user, which revokes its access.
    Changes delete_user(DeleteUserRequest) -> DeleteUserResponse;
    /// Lists all roles.
    Reads list_roles(ListRolesRequest) -> ListRolesResponse;
    /// Creates or updates a role.
    Changes save_role(SaveRoleRequest) -> SaveRoleResponse;
    /// Deletes a role and removes it from all users.
    Changes delete_role(DeleteRoleRequest) -> DeleteRoleResponse;
    /// Creates an API key for a user.
    Changes create_key(CreateKeyRequest) -> CreateKeyResponse;
    /// Changes the rate limit of an API key.
    Changes update_key(UpdateKeyRequest) -> UpdateKeyResponse;
    /// Revokes an API key.
    Changes delete_key(DeleteKeyRequest) -> DeleteKeyResponse;
    /// Queries the audit log.
    Reads query_audit(QueryAuditRequest) -> QueryAuditResponse;
    /// Checks the audit logs for tampering.
    Reads verify_audit(VerifyAuditRequest) -> VerifyAuditResponse;
    /// Lists all tenants with their usage.
    Reads list_tenants(ListTenantsRequest) -> ListTenantsResponse;
    /// Creates a tenant or changes its quotas.
    Changes save_tenant(SaveTenantRequest) -> SaveTenantResponse;
    /// Rotates a tenant's encryption key. Later writes use the new key.
    Changes rotate_tenant_key(RotateTenantKeyRequest) -> RotateTenantKeyResponse;
    /// Destroys the encryption keys of a tenant.
    Changes erase_tenant(EraseTenantRequest) -> EraseTenantResponse;
    /// Deletes a tenant that has no keyspaces.
    Changes delete_tenant(DeleteTenantRequest) -> DeleteTenantResponse;
    /// Creates a data key for files that hold an encrypted tenant's data (envelope encryption).
    Reads create_data_key(CreateDataKeyRequest) -> CreateDataKeyResponse;
    /// Decrypts a data key.
    Reads open_data_key(OpenDataKeyRequest) -> OpenDataKeyResponse;
    /// Exports a tenant's encryption keys, protected by a passphrase.
    Reads export_tenant_keys(ExportTenantKeysRequest) -> ExportTenantKeysResponse;
    /// Imports exported encryption keys of a tenant. Idempotent.
    Reads import_tenant_keys(ImportTenantKeysRequest) -> ImportTenantKeysResponse;
    /// Exports all users with the hashes of their passwords and API keys.
    Reads export_users(ExportUsersRequest) -> ExportUsersResponse;
    /// Creates a join token for one new node.
    Changes create_node_token(CreateNodeTokenRequest) -> CreateNodeTokenResponse;
    /// Sets whether authentication is required.
    Changes set_security(SetSecurityRequest) -> SetSecurityResponse;
    /// Exchanges a password for a token.
    Changes login(LoginRequest) -> LoginResponse;
} }

calls! {
    latest: Latest with latest => {
        /// Lists the effective settings of one node. Choose the node with [`Admin::only`].
        Reads list_settings(ListSettingsRequest) -> ListSettingsResponse;
        /// Changes settings on all nodes without a restart.
        Changes update_settings(UpdateSettingsRequest) -> UpdateSettingsResponse;
        /// Makes every node re-encrypt its files with a new storage key.
        Changes rotate_storage_keys(RotateStorageKeysRequest) -> RotateStorageKeysResponse;
        /// Sets the webhook to which the cluster sends its alerts.
        Changes set_alert_webhook(SetAlertWebhookRequest) -> SetAlertWebhookResponse;
        /// Removes the webhook for alerts.
        Changes delete_alert_webhook(DeleteAlertWebhookRequest) -> DeleteAlertWebhookResponse;
        /// Describes the webhook without its secrets, and lists its alerts.
        Reads get_alert_webhook(GetAlertWebhookRequest) -> GetAlertWebhookResponse;
        /// Sends a test alert to the webhook.
        Changes test_alert_webhook(TestAlertWebhookRequest) -> TestAlertWebhookResponse;
    }
}

calls! {
    latest: Latest with latest => {
        /// Lists the slowest requests of the last hour, or the latest requests.
        Reads list_requests(ListRequestsRequest) -> ListRequestsResponse;
        /// Explains where a request spent its time; see [`crate::Trace`].
        Reads explain(ExplainRequest) -> ExplainResponse;
        /// Lists recent events, such as outages and elections, newest first.
        Reads list_cluster_events(ListClusterEventsRequest) -> ListClusterEventsResponse;
        /// Returns request counts over time and by key range.
        Reads get_activity(GetActivityRequest) -> GetActivityResponse;
        /// Returns statistics of the costliest recent requests.
        Reads get_query_stats(GetQueryStatsRequest) -> GetQueryStatsResponse;
        /// Reports what occupies the nodes' data directories.
        Reads get_disk_usage(GetDiskUsageRequest) -> GetDiskUsageResponse;
        /// Makes nodes reclaim all garbage now, and returns before they finish. Idempotent.
        Reads compact(CompactRequest) -> CompactResponse;
        /// Reports the progress of compactions.
        Reads get_compaction(GetCompactionRequest) -> GetCompactionResponse;
    }
}

impl Admin {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let timeout = core.timeouts.request;
        Self { core, timeout, only: None, is_dry_run: false, is_copy: false, messages: PhantomData }
    }

    /// Returns the administration client of a keyspace's cluster.
    #[must_use]
    pub fn of(keyspace: &Keyspace) -> Self {
        Self::new(keyspace.0.core.clone())
    }

    /// Switches to the current message types, which also enables the calls added since the first release.
    #[must_use]
    pub fn latest(self) -> Admin<Latest> {
        self.with_latest_messages()
    }
}

impl Admin<Latest> {
    /// Makes a call with an encoded request. This function is not generic and its future is boxed, so that the retry
    /// loop is compiled once instead of for every method in every caller's crate.
    fn call_encoded(
        self,
        effect: Effect,
        request: EncodedRequest,
        receive: Receiver,
    ) -> BoxFuture<'static, Result<()>> {
        let send = move |channel, request| send_encoded(channel, request, receive.clone());
        Box::pin(async move { self.call(effect, request, send).await })
    }

    /// Makes all changes dry runs: each returns its plan or its refusal and changes nothing. Calls that do more than
    /// change the catalog, such as a leader transfer, are refused.
    ///
    /// # Errors
    /// If the cluster returns an error, no endpoint responds, or the cluster's feature level does not support dry runs.
    pub async fn dry_run(self) -> Result<Self> {
        let catalog = self.get_catalog(latest::GetCatalogRequest {}).await?.catalog.unwrap_or_default();
        let (level, _) = of_catalog(catalog.feature_level, catalog.next_feature_level);
        if level < SPLITS {
            let why = format!("a dry run needs feature level {SPLITS}, and the cluster is at {level}");
            return Err(Error::foreseen(ServiceError::Refused { why, force: String::new() }));
        }
        Ok(Self { is_dry_run: true, ..self })
    }

    /// Declares that the calls reproduce a keyspace of a backup or of another cluster. Nodes then accept settings that
    /// they otherwise refuse, such as a maximum age for a Redis database, so that the copy is complete.
    #[must_use]
    pub fn copying(self) -> Self {
        Self { is_copy: true, ..self }
    }
}

impl<M> Admin<M> {
    /// Overrides the client's timeout for each call.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends calls only to this address (`host:port`).
    #[must_use]
    pub fn only(mut self, address: &str) -> Self {
        self.only = Some(Arc::from(address));
        self
    }

    /// Returns the addresses that calls go to, reachable nodes first.
    #[must_use]
    pub fn addresses(&self) -> Vec<Arc<str>> {
        self.only.clone().map_or_else(|| self.core.addresses(None), |only| vec![only])
    }

    /// Extends the default timeout for creating a keyspace. Any other timeout is the caller's choice.
    fn with_time_for_new_shards(&self) -> Self {
        let is_default = self.timeout == KEYSPACE_READY_TIMEOUT;
        self.clone().timeout(if is_default { CREATE_KEYSPACE_TIMEOUT } else { self.timeout })
    }

    /// Returns the timeout of one attempt of a retryable call.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.core.timeouts.attempt.max(self.timeout / 2)
    }

    async fn call_unary<A: Message + Default + 'static>(&self, effect: Effect, request: EncodedRequest) -> Result<A> {
        let response = Arc::new(Mutex::new(A::default()));
        let received = Arc::clone(&response);
        let receive = Receiver(Arc::new(move |message| decode(message).map(|decoded| *received.lock() = decoded)));
        self.clone().with_latest_messages().call_encoded(effect, request, receive).await?;
        Ok(std::mem::take(&mut response.lock()))
    }

    fn with_latest_messages(self) -> Admin<Latest> {
        let Self { core, timeout, only, is_dry_run, is_copy, .. } = self;
        Admin { core, timeout, only, is_dry_run, is_copy, messages: PhantomData }
    }

    /// Sends Redis commands that carry a session, and retries until a node responds. `send` must take a new sequence
    /// number after an error that [`needs_new_sequence`].
    pub(crate) async fn call_in_session<Q, A, F>(&self, is_read: bool, request: Q, send: F) -> Result<A>
    where
        Q: Clone,
        F: AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    {
        self.call(if is_read { Effect::Reads } else { Effect::InSession }, request, send).await
    }

    async fn call<Q, A, F>(&self, effect: Effect, request: Q, send: F) -> Result<A>
    where
        Q: Clone,
        F: AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    {
        // A dry run changes nothing, so it is safe to retry.
        let effect = if self.is_dry_run { Effect::Reads } else { effect };
        let deadline = Deadline::after(self.timeout);
        let mut number = 0;
        let mut outcome = Outcome::NotApplied;
        let mut rotation = EndpointRotation::default();
        let mut history = FailureHistory::default();
        let loaded = self.core.pool.load_first_token(deadline.at).await;
        loaded.map_err(|error| Error::from_call(error, outcome, 0))?;
        let met = self.core.meet(deadline.at.min(Instant::now() + self.core.timeouts.attempt)).await;
        if let Err(error) = met
            && matches!(error.service(), Some(ServiceError::Invalid { .. }))
        {
            return Err(Error::from_call(error, outcome, 0));
        }
        // The rotating token of the attempt that made the outcome unknown; until then, that of the last attempt.
        let mut token: Option<Arc<Token>> = None;
        let mut repeatable = effect != Effect::Changes;
        // Set once an attempt under the current sequence number may have been applied.
        let mut resend: Option<ResendWindow> = None;
        loop {
            let address = rotation.next(self.addresses()).ok_or_else(|| Error::usage("no endpoints"))?;
            number += 1;
            let started = resend.unwrap_or_else(|| ResendWindow::start(REDIS_RESEND_TIMEOUT));
            let error = match self
                .ask(effect, &address, deadline.within(resend), async |channel, until| {
                    let mut authorizer = self.core.pool.authorizer(until);
                    loop {
                        let mut request = authorizer.request(&channel, request.clone()).await?;
                        if outcome != Outcome::Unknown {
                            token = authorizer.rotating_token().cloned();
                        } else if let (Some(first), Some(next)) = (&token, authorizer.rotating_token())
                            && !first.has_same_user(next)
                        {
                            repeatable = false;
                            return Err(Status::from(user_changed(ShardId(0))));
                        }
                        // The process may have been suspended while it waited for the connection or the token.
                        if resend.is_some_and(ResendWindow::is_over) {
                            let stage = "transport".to_owned();
                            return Err(Status::from(ServiceError::DeadlineExceeded { stage, outcome }));
                        }
                        request.set_timeout(until.saturating_duration_since(Instant::now()));
                        if self.is_dry_run {
                            request.metadata_mut().insert(DRY_RUN, MetadataValue::from_static("1"));
                        }
                        if self.is_copy {
                            request.metadata_mut().insert(COPY, MetadataValue::from_static("1"));
                        }
                        let failure = match send(channel.clone(), request).await {
                            Ok(response) => return Ok(response),
                            Err(failure) => failure,
                        };
                        authorizer.recover(failure).await?;
                    }
                })
                .await
            {
                Ok(answer) => {
                    self.core.answered(&address);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            history.note(&address, &error, self.core.pool.get(&address).last_error());
            // A server that does not implement the call has not executed it.
            let foreign = matches!(error.service(), Some(ServiceError::Foreign { code: Code::Unimplemented, .. }));
            if effect != Effect::Reads && error.outcome() == Outcome::Unknown && !foreign {
                outcome = Outcome::Unknown;
                resend = (effect == Effect::InSession).then_some(started);
            }
            if error.service().is_some_and(needs_new_sequence) {
                resend = None;
            }
            let deadline = deadline.within(resend);
            let remaining = deadline.at.saturating_duration_since(Instant::now());
            let attempt = Attempt { number, repeatable, remaining, budget: true };
            // Fail early once every endpoint has refused, a single one twice. A slow node is waited for unless it was
            // singled out.
            rotation.reached |= !matches!(&error, CallFailure::Connection(error) if !error.sent());
            let all_silent = !rotation.reached
                && number > 1
                && rotation.all_asked
                && (self.only.is_some() || self.core.pool.all_refuse(&self.addresses()));
            // One node's catalog may lag, so the shard counts as missing only after all endpoints were tried.
            let unknown_to_all =
                matches!(error.service(), Some(ServiceError::ShardNotFound { .. })) && rotation.all_asked;
            match decide(&error, attempt) {
                Decision::Retry { least, window, .. } if !remaining.is_zero() && !all_silent && !unknown_to_all => {
                    let pause = least + window.mul_f64(rand::random());
                    sleep_until((Instant::now() + pause).min(deadline.at)).await;
                    // An attempt without time would replace the cause with a timeout.
                    if deadline.within(resend).remaining().is_zero() {
                        return Err(Error::from_call(history.root_cause(error), outcome, number));
                    }
                }
                Decision::Fail => return Err(Error::from_call(error, outcome, number)),
                Decision::Retry { .. } | Decision::TooLate => {
                    return Err(Error::from_call(history.root_cause(error), outcome, number));
                }
            }
        }
    }

    /// Sends one attempt to one node.
    async fn ask<A, F>(&self, effect: Effect, address: &Arc<str>, deadline: Deadline, send: F) -> Result<A, CallFailure>
    where
        F: AsyncFnOnce(Channel, Instant) -> Result<Response<A>, Status>,
    {
        // A change may be slow and cannot be retried, so it gets all the time. Another node can serve a read.
        let until = match effect {
            Effect::Reads | Effect::InSession => deadline.at.min(Instant::now() + self.attempt_timeout()),
            Effect::Changes => deadline.at,
        };
        let channel = self.core.member(address, until).await?;
        let sent = send(channel, until);
        flatten(timeout_at(until, sent), address).await
    }
}

/// Whether this is a temporary error of Redis. A shard records it as the final reply to the sequence, so that an
/// earlier attempt cannot be applied later.
pub(crate) fn needs_new_sequence(error: &ServiceError) -> bool {
    matches!(error, ServiceError::NotReady { why, .. } if kv_resp::is_temporary_error(why))
}

/// Round robin over the endpoints, whose order may change between attempts.
#[derive(Debug, Default)]
struct EndpointRotation {
    asked: Vec<Arc<str>>,
    /// Whether every endpoint has been tried.
    all_asked: bool,
    /// Whether any endpoint was reached.
    reached: bool,
}

impl EndpointRotation {
    fn next(&mut self, addresses: Vec<Arc<str>>) -> Option<Arc<str>> {
        if addresses.iter().all(|address| self.asked.contains(address)) {
            self.asked.clear();
        }
        let address = addresses.iter().find(|address| !self.asked.contains(address))?.clone();
        self.asked.push(address.clone());
        self.all_asked |= addresses.iter().all(|address| self.asked.contains(address));
        Some(address)
    }
}

async fn send_encoded(
    channel: Channel,
    request: Request<EncodedRequest>,
    receive: Receiver,
) -> Result<Response<()>, Status> {
    let path = PathAndQuery::from_static(request.get_ref().path);
    let grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut grpc = grpc.max_encoding_message_size(MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    let response = grpc.unary(request.map(|request| request.message), path, BytesCodec).await?;
    receive.0(response.into_inner()).map(Response::new)
}

async fn flatten<A>(
    answer: impl Future<Output = Result<Result<Response<A>, Status>, tokio::time::error::Elapsed>>,
    address: &Arc<str>,
) -> Result<A, CallFailure> {
    match answer.await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(to_error(&status, address)),
        Err(_) => Err(ConnectionError::TimedOut { address: address.clone(), sent: true }.into()),
    }
}

/// Classifies a status. One with a source error comes from the transport, not from the node.
fn to_error(status: &Status, address: &Arc<str>) -> CallFailure {
    let received = Explained::from_status(status);
    if matches!(received.error, ServiceError::Foreign { .. }) && std::error::Error::source(status).is_some() {
        let why = status.message().to_owned();
        return ConnectionError::Lost { address: address.clone(), why, sent: true }.into();
    }
    received.into()
}

impl<M> Clone for Admin<M> {
    fn clone(&self) -> Self {
        let Self { core, timeout, only, is_dry_run, is_copy, .. } = self;
        let core = core.clone();
        let timeout = *timeout;
        let only = only.clone();
        let is_dry_run = *is_dry_run;
        let is_copy = *is_copy;
        Self { core, timeout, only, is_dry_run, is_copy, messages: PhantomData }
    }
}

impl<M> std::fmt::Debug for Admin<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin").field("timeout", &self.timeout).field("only", &self.only).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(rotation: &mut EndpointRotation, order: &[&str]) -> (String, bool) {
        let address = rotation.next(order.iter().map(|address| Arc::from(*address)).collect()).unwrap();
        (address.to_string(), rotation.all_asked)
    }

    #[test]
    fn each_endpoint_is_tried_once_even_if_the_list_is_reordered() {
        let mut rotation = EndpointRotation::default();
        assert_eq!(turn(&mut rotation, &["dead", "live"]), ("dead".to_owned(), false));
        assert_eq!(turn(&mut rotation, &["live", "dead"]), ("live".to_owned(), true));
        assert_eq!(turn(&mut rotation, &["live", "dead"]), ("live".to_owned(), true));
        assert_eq!(turn(&mut rotation, &["live", "dead"]), ("dead".to_owned(), true));
        assert!(EndpointRotation::default().next(Vec::new()).is_none());
    }
}
