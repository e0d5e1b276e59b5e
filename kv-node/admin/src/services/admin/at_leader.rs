//! Runs administrative requests on the leader of the catalog shard (shard 1), forwarding them if necessary.
//!
//! Invariants:
//! - a request is forwarded at most [`HOPS_MAX`] times;
//! - the response waits until this node, and every other node that responds promptly, sees the change;
//! - a dry run is evaluated like the real change, but writes nothing.
//!
//! Not here: finding the catalog leader (`cluster::editor`).

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_node_base::log;
use kv_node_base::refusals::refused;
use kv_node_catalog::{Change, Records};
use kv_node_state::cluster::editor::{EditOptions, ForwardError};
use kv_node_state::cluster::peers::timed;
use kv_node_state::security::access::caller::Caller;
use kv_node_state::security::access::permission_guard::PermissionGuard;
use kv_node_state::security::audit::chain::Event;
use kv_node_state::timeouts::{GrpcTimeout, due, grpc_timeout};
use kv_node_state::unary::call_encoded;
use kv_proto::encoded::{decode, encode};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::levels::SPLITS;
use kv_proto::limits::HOPS_MAX;
use kv_proto::rpc::Rpc;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::subjects::AuditSubject;
use super::{AdminApi, RETRY_DELAY};

/// Timeout if the client sets none: enough for an election in shard 1 and the change itself.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Upper limit on the client's timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Longest wait for this node's view to show a change that was made.
const LOCAL_VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest wait for the other nodes to see a change. Some may be unreachable.
const PEER_VIEW_TIMEOUT: Duration = Duration::from_millis(300);

/// The same for a change that makes nodes hold requests back. It is less than etcd clients wait for a leader.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Response header: the first catalog version that includes the change.
const VERSION: &str = "kv-catalog-version";

/// Request header: how often the request has been forwarded.
const HOPS: &str = "kv-hops";

/// Request header: `1` returns the response to a change without making it.
const DRY_RUN: &str = "kv-dry-run";

/// Request header: the request reproduces a keyspace of a backup or of another cluster, with whatever settings it has.
const COPY: &str = "kv-copy";

/// Request header of a forwarded request: the user's permission to recheck at commit.
const GUARD_HEADER: &str = "kv-warrant";

/// Computes the change that a request makes to the catalog, and its response.
pub(in crate::services) trait Decide<M: Rpc>:
    Fn(&Records, &M) -> Result<(Change, M::Response), ServiceError> + Send + Sync
{
}

impl<M: Rpc, F> Decide<M> for F where F: Fn(&Records, &M) -> Result<(Change, M::Response), ServiceError> + Send + Sync {}

/// A request with its decision. Messages are encoded, so that all methods share one copy of the code that runs them.
trait Edit: Sync {
    /// The path of the request's gRPC method.
    fn path(&self) -> &'static str;

    /// Encodes the request, to forward it.
    fn request(&self) -> Bytes;

    /// Computes the change and the encoded response.
    fn decide(&self, records: &Records) -> Result<(Change, Bytes), ServiceError>;
}

struct TypedEdit<M, D> {
    message: M,
    decide: D,
}

impl<M: Rpc, D: Decide<M>> Edit for TypedEdit<M, D> {
    fn path(&self) -> &'static str {
        M::PATH
    }

    fn request(&self) -> Bytes {
        encode(&self.message)
    }

    fn decide(&self, records: &Records) -> Result<(Change, Bytes), ServiceError> {
        (self.decide)(records, &self.message).map(|(change, response)| (change, encode(&response)))
    }
}

/// The metadata that accompanies an administrative request from node to node.
#[derive(Clone, Copy)]
struct ForwardContext {
    /// How often the request has been forwarded.
    hops: u32,
    until: Instant,
    /// The user's permission to recheck at commit.
    guard: Option<PermissionGuard>,
    is_dry: bool,
}

impl ForwardContext {
    fn of<T>(request: &Request<T>) -> Result<Self, ServiceError> {
        Ok(Self { hops: hops(request)?, until: until(request), guard: guard(request), is_dry: false })
    }

    fn onward(self, message: Bytes) -> Request<Bytes> {
        let mut request = timed(message, self.until.saturating_duration_since(Instant::now()));
        let metadata = request.metadata_mut();
        metadata.insert(HOPS, MetadataValue::from(self.hops + 1));
        if let Some(guard) = self.guard.and_then(|guard| guard.to_string().parse().ok()) {
            metadata.insert(GUARD_HEADER, guard);
        }
        if self.is_dry {
            metadata.insert(DRY_RUN, MetadataValue::from_static("1"));
        }
        request
    }
}

impl AdminApi {
    /// Like [`Self::commit_change`], for methods that support dry runs.
    pub(super) async fn commit_or_dry_run<M: Rpc + AuditSubject>(
        &self,
        request: Request<M>,
        decide: impl Decide<M>,
    ) -> Result<Response<M::Response>, Status> {
        if self.is_dry(&request)? {
            return self.dry_run(request, decide).await;
        }
        self.commit_change(request, decide).await
    }

    /// Like [`Self::commit_or_dry_run`], for a change that slow nodes must also know before the caller continues.
    pub(super) async fn commit_fence<M: Rpc + AuditSubject>(
        &self,
        request: Request<M>,
        decide: impl Decide<M>,
    ) -> Result<Response<M::Response>, Status> {
        let context = ForwardContext::of(&request)?;
        let response = self.commit_or_dry_run(request, decide).await?;
        if context.hops == 0 {
            let version = version_of(&response);
            self.behind(version, context.until.min(Instant::now() + FENCE_TIMEOUT), false).await;
        }
        Ok(response)
    }

    /// Returns whether the request is a dry run. Fails if the cluster's feature level does not support that.
    pub(super) fn is_dry<M>(&self, request: &Request<M>) -> Result<bool, ServiceError> {
        let is_dry = is_dry(request)?;
        let (level, _) = self.shared.view.load().feature_levels();
        if is_dry && level < SPLITS {
            let why = format!(
                "dry runs require feature level {SPLITS}, and the cluster is at {level}, where an older build \
                 would make the change: run `kvctl upgrade finish` once every node runs this build"
            );
            return Err(refused(why));
        }
        Ok(is_dry)
    }

    /// Evaluates a request on the catalog leader without committing anything.
    pub(super) async fn dry_run<M: Rpc>(
        &self,
        request: Request<M>,
        decide: impl Decide<M>,
    ) -> Result<Response<M::Response>, Status> {
        let context = ForwardContext { is_dry: true, ..ForwardContext::of(&request)? };
        let made = self.decided(&TypedEdit { message: request.into_inner(), decide }, context).await;
        let (response, _) = made.map_err(|error| self.explained(error))?;
        Ok(Response::new(decode(response).map_err(|status| outcome_unknown(&status))?))
    }

    /// Commits and audits a change. Runs `decide` if this node leads the catalog, and otherwise forwards the request.
    pub(in crate::services) async fn commit_change<M: Rpc + AuditSubject>(
        &self,
        request: Request<M>,
        decide: impl Decide<M>,
    ) -> Result<Response<M::Response>, Status> {
        let event = self.change_event(&request);
        let (metadata, extensions, message) = request.into_parts();
        let request = Request::from_parts(metadata, extensions, ());
        let (metadata, response, extensions) =
            self.commit(request, &TypedEdit { message, decide }, event).await?.into_parts();
        let response = decode(response).map_err(|status| outcome_unknown(&status))?;
        Ok(Response::from_parts(metadata, response, extensions))
    }

    async fn commit(
        &self,
        request: Request<()>,
        edit: &dyn Edit,
        event: Option<Event>,
    ) -> Result<Response<Bytes>, Status> {
        refuse_dry(&request)?;
        let context = ForwardContext::of(&request)?;
        let audited = self.begin_change(event).await?;
        let made = self.decided(edit, context).await;
        audited.finish(made.as_ref().err()).await;
        let (answer, version) = made.map_err(|error| self.explained(error))?;
        let response = self.await_visible(Response::new(answer), version, context.until).await;
        if context.hops == 0 {
            // The client's next request may go to any node.
            self.behind(version, context.until.min(Instant::now() + PEER_VIEW_TIMEOUT), false).await;
        }
        Ok(response)
    }

    /// Passes on the result of a check that precedes a change. A refusal is audited like one by the catalog leader.
    pub(in crate::services) async fn audit_refusal<M: AuditSubject + Sync, T: Send>(
        &self,
        request: &Request<M>,
        checked: Result<T, ServiceError>,
    ) -> Result<T, ServiceError> {
        if let Some(outcome) = checked.as_ref().err().map(ToString::to_string)
            && !request.metadata().contains_key(DRY_RUN)
            && let Some(event) = self.change_event(request)
        {
            self.shared.audit.record_durably(Event { outcome, ..event }).await;
        }
        checked
    }

    /// Returns the catalog leader's response, and a catalog version that includes the change.
    async fn decided(&self, edit: &dyn Edit, context: ForwardContext) -> Result<(Bytes, u64), ServiceError> {
        let send_on = |leader| {
            async move {
                let address = self.shared.peers.address(leader).map_err(ForwardError::Failed)?;
                let within = context.until.saturating_duration_since(Instant::now());
                let channel = self.shared.peers.channel(&address, within).await.map_err(|error| {
                    self.shared.editor.forget(leader);
                    ForwardError::NotApplied(error)
                })?;
                match call_encoded(channel, edit.path(), context.onward(edit.request())).await {
                    Ok(response) => {
                        let version = version_of(&response);
                        Ok((response.into_inner(), version))
                    }
                    Err(status) => Err(self.refused(leader, &status)),
                }
            }
            .boxed()
        };
        let limits = EditOptions { may_forward: context.hops < HOPS_MAX, until: context.until, is_dry: context.is_dry };
        let decide = |records: &Records| {
            let (mut change, answer) = edit.decide(records)?;
            if let Some(guard) = context.guard {
                guard.bind(records, &mut change)?;
            }
            Ok((change, answer))
        };
        self.shared.editor.run_at_leader(&self.shared.view, limits, decide, send_on).await
    }

    /// Classifies the error of a forwarded request as retryable or final.
    fn refused(&self, leader: NodeId, status: &Status) -> ForwardError {
        let error = ServiceError::from_status(status);
        if matches!(error, ServiceError::NoLeader { .. } | ServiceError::NotReady { .. }) {
            return ForwardError::NotApplied(error);
        }
        let ServiceError::Foreign { code, .. } = error else { return ForwardError::Failed(error) };
        if code == Code::Unimplemented {
            return ForwardError::Failed(too_old(leader));
        }
        self.shared.editor.forget(leader);
        ForwardError::Failed(outcome_unknown(status))
    }

    /// Delays a response until this node's view includes the change, so that the client can read its own write.
    async fn await_visible(&self, mut response: Response<Bytes>, version: u64, until: Instant) -> Response<Bytes> {
        let within = LOCAL_VIEW_TIMEOUT.min(until.saturating_duration_since(Instant::now()));
        self.wait(within, |view| view.version() >= version).await;
        response.metadata_mut().insert(VERSION, MetadataValue::from(version));
        response
    }
}

/// Returns the error for a catalog leader whose build lacks the method.
fn too_old(leader: NodeId) -> ServiceError {
    let why =
        format!("node {leader} leads shard 1 and runs a build that does not support this request: upgrade it first");
    refused(why)
}

/// Returns the permission to recheck at commit. The header is trusted only from another node.
fn guard<T>(request: &Request<T>) -> Option<PermissionGuard> {
    let of_node = request.extensions().get() == Some(&Caller::Node);
    let reported = request.metadata().get(GUARD_HEADER).filter(|_| of_node).and_then(|value| value.to_str().ok());
    request.extensions().get().copied().or_else(|| reported.and_then(|text| text.parse().ok()))
}

fn is_dry<T>(request: &Request<T>) -> Result<bool, ServiceError> {
    match request.metadata().get(DRY_RUN).map(|value| value.as_encoded_bytes()) {
        None => Ok(false),
        Some(b"1") => Ok(true),
        Some(_) => Err(ServiceError::invalid(DRY_RUN, "must be 1, or absent to make the change")),
    }
}

/// Rejects a dry run, for methods that have effects outside the catalog.
pub(in crate::services) fn refuse_dry<T>(request: &Request<T>) -> Result<(), ServiceError> {
    if is_dry(request)? {
        return Err(ServiceError::invalid(
            DRY_RUN,
            "is not supported by this call, and nothing was changed: send it without the header",
        ));
    }
    Ok(())
}

/// Returns whether this node must refuse keyspace settings that would not work. The node that the client contacted
/// checks them, and not the catalog leader, because nodes of earlier releases do not forward [`COPY`].
pub(super) fn needs_settings_check<T>(request: &Request<T>) -> bool {
    !request.metadata().contains_key(COPY) && !request.metadata().contains_key(HOPS)
}

fn hops<T>(request: &Request<T>) -> Result<u32, ServiceError> {
    let Some(value) = request.metadata().get(HOPS) else { return Ok(0) };
    let hops = value.to_str().ok().and_then(|text| text.parse().ok());
    hops.ok_or_else(|| ServiceError::invalid(HOPS, "must be a number"))
}

pub(in crate::services) fn version_of<T>(response: &Response<T>) -> u64 {
    let value = response.metadata().get(VERSION).and_then(|value| value.to_str().ok());
    value.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the error for a broken connection, a timeout or a malformed response, after which the leader may have made the change.
fn outcome_unknown(status: &Status) -> ServiceError {
    log::info!(%status, "a forwarded administrative request got no usable response");
    ServiceError::OutcomeUnknown { shard: SYSTEM_SHARD, retry_after: RETRY_DELAY }
}

/// Returns the request's deadline.
pub(super) fn until<T>(request: &Request<T>) -> Instant {
    let header = request.metadata().get("grpc-timeout").map(|value| value.as_encoded_bytes());
    let within = match grpc_timeout(header) {
        GrpcTimeout::Given(given) => due(given.min(TIMEOUT_MAX)),
        GrpcTimeout::Absent | GrpcTimeout::Malformed => DEFAULT_TIMEOUT,
    };
    Instant::now() + within
}
