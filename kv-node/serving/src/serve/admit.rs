//! The order of the checks that a request passes on arrival.
//!
//! Not here: the checks themselves (`lease_access`, `policy`, `memory`).

use kv_node_state::errors;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::Outcome;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::pipeline_call::Request;
use tokio::time::Instant;

use super::policy::RateCharge;
use super::queries::QueryOrigin;
use super::{Admission, Server};
use crate::requests;
use crate::requests::lease_use::LeaseUse;

impl Server {
    /// Validates and authorizes a request, and charges it to the admission budget.
    #[inline]
    pub(super) fn admit(
        &self,
        caller: &Caller,
        request: &mut Request,
        grpc: GrpcTimeout,
        arrived: Instant,
    ) -> Result<Admission, AccessError> {
        let timeout = self.validate(request, grpc)?;
        let view = self.shared.view.load();
        if *caller != Caller::Node && view.access().is_required() {
            // Forwarded requests skip the keyspace policy, so only nodes may mark a request as forwarded.
            requests::header_mut(request).hops = 0;
        }
        let (permissions, lease_check) = self.permit(caller, &view, request)?;
        if let CallerPermissions::Bound(principal) = &permissions {
            requests::mix_session(request, &principal.mask);
        }
        // The handles of the native API have a `reader`, and that of the etcd frontend has none.
        let is_from_etcd_frontend = matches!(request, Request::Etcd(_)) && self.reader.is_none();
        if *caller != Caller::Node && requests::header(request).hops == 0 {
            requests::reserve::mark(request, || permissions.may(Verb::Manage, "").is_ok());
            if !is_from_etcd_frontend {
                requests::etcd::clear_large_deletion(request);
            }
        }
        let leases = LeaseUse::of(request).filter(|_| *caller != Caller::Node);
        let uses_leases = leases.is_some();
        let rate_charge = leases
            .map_or(RateCharge::RateLimits, |used| self.take_renewal_allowance(&permissions, &view, request, &used));
        let cipher = self.apply_policy(caller, &view, request, rate_charge)?;
        if cipher.is_some() {
            // Encryption makes values longer, and other nodes validate the longer form.
            requests::check(request, self.shared.cluster_id(), grpc)?;
        }
        let cost = requests::cost(request);
        // Without authentication every client has all permissions, and none is known to be an administrator.
        let is_administrator =
            || matches!(caller, Caller::Operator | Caller::User(_)) && permissions.may(Verb::Operate, "").is_ok();
        // The etcd frontend has already charged its requests.
        let bytes = if is_from_etcd_frontend { 0 } else { cost as usize };
        let permit = self.charge_request(request, bytes, is_administrator)?;
        // The margin for sending the response may have used up the whole timeout.
        if timeout.is_zero() {
            return Err(errors::deadline("queue", Outcome::NotApplied).into());
        }
        let origin = QueryOrigin::new(caller, permissions, cost);
        Ok(Admission { permit, cipher, lease_check, uses_leases, origin, deadline: arrived + timeout })
    }
}
