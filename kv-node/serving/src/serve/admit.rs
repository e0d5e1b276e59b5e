//! The order of the checks that a request passes on arrival.
//!
//! Invariants: the keyspace's name is resolved once, in the catalog that also authorizes the request and has its
//! policy.
//!
//! Not here: the checks themselves (`lease_access`, `policy`, `memory`).

use std::ops::ControlFlow;

use kv_node_catalog::CatalogView;
use kv_node_state::errors;
use kv_node_state::router::Space;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{Consistency, RequestHeader};
use tokio::time::Instant;

use super::policy::{Arrival, RateCharge};
use super::queries::Sender;
use super::{Admission, AdmittedRequest, RequestFuture, Requester, Served, Server, cursor_origin, knows_more};
use crate::requests::lease_use::LeaseUse;
use crate::requests::{self, Properties};

impl Server {
    /// Validates and authorizes a request, and charges it to the admission budget.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call copies the large result, which adds 1 % to a get")]
    pub(super) fn admit(
        &self,
        requester: &Requester,
        request: &mut Request,
        grpc: GrpcTimeout,
        arrived: Instant,
    ) -> Result<Admission, AccessError> {
        let timeout = self.validate(request, grpc)?;
        let view = self.shared.view.load();
        let origin = requester.origin_of(requests::header(request), &view);
        origin.clear_privileged(request);
        let space = self.shared.routing(&view).space(requests::header(request));
        // Only an authenticated caller learns whether the keyspace exists.
        let (permissions, lease_check) = self.permit(requester, &view, space.as_ref(), request)?;
        let space = space?;
        let mut properties = Properties::of(request);
        // These two kinds have no cursor, and a client's get has no field with a feature level.
        if !matches!(request, Request::Get(_) | Request::Put(_)) {
            self.check_level_and_cursor(request, properties, &view, &space)?;
        }
        if let CallerPermissions::Bound(principal) = &permissions {
            requests::mix_session(request, &principal.mask);
        }
        if origin.is_client() {
            requests::reserve::mark(request, || permissions.may(Verb::Manage, "").is_ok());
        }
        let leases = LeaseUse::of(request).filter(|_| origin.is_client());
        let uses_leases = leases.is_some();
        let rate_charge = leases.map_or(RateCharge::RateLimits, |used| {
            self.take_renewal_allowance(&permissions, space.id, requester.address, &used)
        });
        let arrival = Arrival { requester, origin, view: &view, space: &space };
        let cipher = self.apply_policy(arrival, request, &mut properties, rate_charge)?;
        if cipher.is_some() {
            // Encryption makes values longer, and other nodes validate the longer form.
            requests::check(request, self.shared.cluster_id(), grpc)?;
        }
        // Without authentication every client has all permissions, and none is known to be an administrator.
        let is_administrator = || {
            matches!(requester.caller, Caller::Operator | Caller::User(_)) && permissions.may(Verb::Operate, "").is_ok()
        };
        let permit = self.charge_request(requester, origin, space.tenant, properties, is_administrator)?;
        // The margin for sending the response may have used up the whole timeout.
        if timeout.is_zero() {
            return Err(errors::deadline("queue", Outcome::NotApplied).into());
        }
        let sender = Sender::new(requester, origin, permissions, space.id, properties.cost);
        let deadline = arrived + timeout;
        Ok(Admission { permit, space, cipher, lease_check, uses_leases, sender, properties, deadline })
    }

    /// Refuses a read that the cluster's feature level does not allow, because an older node would ignore its new fields.
    /// The leader checks the level of a write. Also checks and removes the origin of a cursor.
    fn check_level_and_cursor(
        &self,
        request: &mut Request,
        properties: Properties,
        view: &CatalogView,
        space: &Space,
    ) -> Result<(), ServiceError> {
        if !properties.is_write {
            requests::local::check_level(&self.shared, view, properties.level)?;
        }
        // An operator saves the data of a lone restored node with stale scans, which need no quorum.
        let is_stale_scan = matches!(request, Request::Scan(scan) if scan.read.is_some_and(|read| read.consistency() == Consistency::Stale));
        let Some(cursor) = cursor_origin::of_request(request) else { return Ok(()) };
        if !is_stale_scan {
            self.shared.check_not_restored()?;
        }
        cursor_origin::remove(cursor, self.shared.cluster_id(), space.first_generation)
    }

    /// Fails a request that was not admitted. If it names a shard that this node has yet to learn of, it instead waits
    /// for a newer catalog, and is admitted by that one.
    #[cold]
    pub(super) fn refuse_or_wait(
        &self,
        requester: &Requester,
        mut request: Box<Request>,
        grpc: GrpcTimeout,
        arrived: Instant,
        error: AccessError,
    ) -> ControlFlow<Served, RequestFuture<'_>> {
        let view = self.shared.view.load();
        let header = requests::header(&request);
        // Admission fails with this error before it changes the request's session or values.
        let lags =
            matches!(error, AccessError::Other(ServiceError::ShardNotFound { .. })) && may_find_shard(header, &view);
        let origin = requester.origin_of(header, &view);
        let charge = || self.charge_request(requester, origin, 0, Properties::of(&request), || false).ok();
        let Some(permit) = lags.then(charge).flatten() else {
            return ControlFlow::Break(self.not_admitted(&request, origin, arrived, error));
        };
        // The catalog may have arrived since the refusal.
        let known = knows_more(header, &view).then(|| view.version());
        let deadline = arrived + self.validate(&request, grpc).unwrap_or_default();
        let requester = requester.clone();
        ControlFlow::Continue(Box::pin(async move {
            if let Some(known) = known {
                self.catch_up(known, deadline).await;
            }
            drop(permit);
            let admission = match self.admit(&requester, &mut request, grpc, arrived) {
                Ok(admission) => admission,
                Err(error) => return self.not_admitted(&request, origin, arrived, error),
            };
            self.dispatch(AdmittedRequest { request, arrived, held_until: None, admission }, Vec::new()).await
        }))
    }
}

/// Returns whether a request whose shard was unknown can be admitted by `view` or a later catalog.
pub(super) fn may_find_shard(header: &RequestHeader, view: &CatalogView) -> bool {
    let shard = ShardId(header.shard_id);
    (knows_more(header, view) || view.shard(shard).is_some()) && !view.is_gone(shard)
}
