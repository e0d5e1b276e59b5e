//! Applies the caller's rate limits and the keyspace's policy to a request: tenant rate limits and quotas, encryption at
//! rest, maximum key age and auditing.
//!
//! Invariants: the policy is applied once, by the node that the client contacted; values are encrypted before they are
//! forwarded or proposed, and decrypted on their way back to the client; administrative calls do not pass here, so no
//! limit blocks its own removal; a renewal within its lease's allowance counts toward no rate limit; a keyspace whose
//! tenant is unknown stores no values.
//!
//! Not here: authentication and authorization (`security::access`).

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::CatalogView;
use kv_node_catalog::access::Principal;
use kv_node_catalog::policies::Policy;
use kv_node_state::node::shared::check_not_erased;
use kv_node_state::router::Space;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::security::audit::actor::Actor;
use kv_node_state::security::audit::chain::{ASKED, Event};
use kv_node_state::security::audit::{Repeatable, keyed};
use kv_node_state::security::tenants::caller_rates::LimitOwner;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_node_state::security::tenants::quotas::RateDecision;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::ServiceError;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;

use super::queries::Sender;
use super::{Requester, Server};
use crate::requests::lease_use::{LeaseUse, Liveness};
use crate::requests::validate::Violations;
use crate::requests::{self, Origin, Properties, encryption, max_age};

/// Retry delay at the storage quota: roughly the time for deletions to free space and for nodes to report it.
const STORAGE_QUOTA_RETRY: Duration = Duration::from_secs(10);

/// The audit event of a refused request names at most this many of its keys.
const REFUSED_KEYS_MAX: usize = 16;

/// The properties of a request that quotas and auditing need.
pub struct RequestUsage<'r> {
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The name of the call.
    pub does: &'r str,
    /// Whether the request is a write.
    pub is_write: bool,
    /// Whether the request may increase storage use.
    pub adds: bool,
    /// Returns the request's keys. Called only if the request is audited.
    pub keys: &'r dyn Fn() -> Vec<&'r [u8]>,
}

/// The names of a request's client and leases in the renewal allowance. Each user has its own allowance for a lease, so
/// that it cannot use up the holder's.
struct AllowanceKeys {
    client: u64,
    leases: Vec<u64>,
}

impl AllowanceKeys {
    fn new(user: Option<&Principal>, keyspace: KeyspaceId, address: Option<IpAddr>, used: &LeaseUse<'_>) -> Self {
        let scope = (keyspace.0, user.map(|principal| principal.user.user_id));
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Self {
            client: hasher.hash_one((scope, address)),
            leases: used.leases.iter().map(|lease| hasher.hash_one((scope, lease))).collect(),
        }
    }
}

/// Who has sent a request, and the catalog and keyspace by which it is admitted.
#[derive(Clone, Copy)]
pub(super) struct Arrival<'a> {
    pub(super) requester: &'a Requester,
    pub(super) origin: Origin,
    pub(super) view: &'a CatalogView,
    pub(super) space: &'a Space,
}

/// What a request counts toward.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RateCharge {
    RateLimits,
    RenewalAllowance,
}

impl Server {
    /// Validates a request by the limits of its keyspace, and returns its timeout. The keyspace is looked up only for a
    /// request that fails the usual limits.
    pub(super) fn validate(&self, request: &Request, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
        let cluster_id = self.shared.cluster_id();
        requests::check(request, cluster_id, grpc).or_else(|error| {
            let space = self.shared.routing(&self.shared.view.load()).space(requests::header(request));
            space.ok().filter(|space| space.is_etcd).ok_or(error)?;
            requests::check_with(Violations::for_etcd_keyspace(), request, cluster_id, grpc)
        })
    }

    /// Applies the policy of the request's keyspace, and updates `properties` if that changes the request. Returns the
    /// cipher for the response if the keyspace is encrypted.
    pub(super) fn apply_policy(
        &self,
        Arrival { requester, origin, view, space }: Arrival<'_>,
        request: &mut Request,
        properties: &mut Properties,
        rate_charge: RateCharge,
    ) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        let caller = &requester.caller;
        let is_exempt = rate_charge == RateCharge::RenewalAllowance || origin == Origin::RepeatedRead;
        let Some(policy) = policy_to_apply(view, space, origin, request)? else {
            return if is_exempt { Ok(None) } else { self.limit_caller(caller, view).map(|()| None) };
        };
        // An etcd snapshot is audited like a native one, which is a write because of its pin.
        let is_write = properties.is_write || requests::etcd::is_snapshot(request);
        let adds = requests::adds_data(request, &policy.keyspace);
        let does = requests::audit_name(request);
        let keys = || requests::audit_keys(request);
        let address = requester.address;
        let used = RequestUsage { address, does, is_write, adds, keys: &keys };
        if is_exempt {
            self.record(caller, view, policy, &Ok(()), &used);
        } else {
            self.account(caller, view, policy, &used)?;
        }
        // Keys replicated from a primary cluster keep their original expiry.
        if let Some(max_age) = policy.max_age.filter(|_| requests::header(request).link == 0) {
            max_age::limit_age(request, max_age, now_ms())?;
            *properties = Properties::of(request);
        }
        let Some(cipher) = self.shared.cipher_for(space)? else { return Ok(None) };
        encryption::encrypt(request, &cipher)?;
        *properties = Properties::of(request);
        Ok(Some(cipher))
    }

    /// Takes a request that only keeps leases alive from their allowance, if that covers it.
    pub(super) fn take_renewal_allowance(
        &self,
        permissions: &CallerPermissions,
        keyspace: KeyspaceId,
        address: Option<IpAddr>,
        used: &LeaseUse<'_>,
    ) -> RateCharge {
        let Some(access) = used.access else { return RateCharge::RateLimits };
        let user = if let CallerPermissions::Bound(principal) = permissions { Some(&**principal) } else { None };
        let allowance = &self.shared.quotas.renewals;
        let keys = AllowanceKeys::new(user, keyspace, address, used);
        if allowance.take(keys.client, &keys.leases, access, Instant::now()) {
            RateCharge::RenewalAllowance
        } else {
            RateCharge::RateLimits
        }
    }

    /// Records in the renewal allowance whether the leases of a completed request exist. Runs even if no rate limit is
    /// set, so that existing leases are already recorded when an administrator adds one.
    pub(super) fn note_leases(&self, sender: &Sender, request: &Request, response: &Response) {
        let Some(used) = LeaseUse::of(request) else { return };
        let keys = AllowanceKeys::new(sender.user.as_deref(), sender.keyspace, sender.address, &used);
        let allowance = &self.shared.quotas.renewals;
        match used.liveness(response) {
            Liveness::Alive { ttl } => allowance.note_alive(keys.client, &keys.leases, ttl, Instant::now()),
            Liveness::Missing => allowance.note_missing(&keys.leases),
        }
    }

    /// Charges one operation to the rate limits of the caller's API key and user. The key goes first, so that its
    /// rejected requests take nothing from the user's other keys.
    pub fn limit_caller(&self, caller: &Caller, view: &CatalogView) -> Result<(), ServiceError> {
        if !view.access().has_rate_limits() {
            return Ok(());
        }
        let Some((user, key)) = caller.records(view.access()) else { return Ok(()) };
        let of_key = key.map(|key| (key.key_id.as_str(), key.operations_per_second));
        let limits = of_key.into_iter().chain([("", user.operations_per_second)]);
        for (key_id, limit) in limits.filter(|(_, limit)| *limit > 0) {
            let owner = LimitOwner { user_id: user.user_id, key_id: key_id.to_owned() };
            let decision = self.shared.quotas.callers.spend(owner, limit, Instant::now());
            let RateDecision::RetryAfter(retry_after) = decision else { continue };
            let who = if key_id.is_empty() {
                self.metrics.count_rate_limited("user", &user.name);
                format!("user {:?}", user.name)
            } else {
                self.metrics.count_rate_limited("api_key", key_id);
                format!("API key {key_id} of user {:?}", user.name)
            };
            return Err(rate_limited(&who, limit, retry_after));
        }
        Ok(())
    }

    /// Charges a request to the limits of its caller and its tenant, and audits it if the policy requires that.
    pub fn account(
        &self,
        caller: &Caller,
        view: &CatalogView,
        policy: &Policy,
        used: &RequestUsage<'_>,
    ) -> Result<(), ServiceError> {
        // A node's own requests sweep a Redis database, or serve a command that was counted when it arrived.
        let spent = if *caller == Caller::Node {
            Ok(())
        } else {
            self.limit_caller(caller, view).and_then(|()| self.spend(policy, used))
        };
        self.record(caller, view, policy, &spent, used);
        spent
    }

    /// Charges further work of an admitted request to the rate limits of its caller and its tenant, without auditing it.
    pub(crate) fn count_operation(&self, caller: &Caller, keyspace: &str) -> Result<(), ServiceError> {
        let view = self.shared.view.load();
        self.limit_caller(caller, &view)?;
        let tenant = view.keyspace(keyspace).and_then(|keyspace| view.policies().tenant(keyspace.tenant_id));
        tenant.map_or(Ok(()), |tenant| self.limit_tenant(tenant, Instant::now()))
    }

    fn limit_tenant(&self, tenant: &Tenant, now: Instant) -> Result<(), ServiceError> {
        let RateDecision::RetryAfter(retry_after) = self.shared.quotas.spend(tenant, now) else { return Ok(()) };
        self.metrics.count_rate_limited("tenant", &tenant.name);
        Err(rate_limited(&format!("tenant {:?}", tenant.name), tenant.operations_per_second, retry_after))
    }

    fn spend(&self, policy: &Policy, used: &RequestUsage<'_>) -> Result<(), ServiceError> {
        if policy.lacks_tenant && used.adds {
            return Err(refused(format!(
                "keyspace {:?} belongs to a deleted tenant, so new values would get neither its encryption nor its \
                 quotas: run `kvctl keyspace update NAME --detach-tenant`",
                policy.keyspace
            )));
        }
        let Some(tenant) = &policy.tenant else { return Ok(()) };
        let now = Instant::now();
        self.limit_tenant(tenant, now)?;
        if used.adds && self.shared.quotas.is_full(tenant, now) {
            let message = format!(
                "the storage space of tenant {:?} has reached its quota of {}: raise it with `kvctl tenant \
                 update`, or delete keys (deleted keys count while a snapshot, such as that of a backup, holds them)",
                tenant.name,
                bytesize::ByteSize(tenant.bytes)
            );
            return Err(ServiceError::quota_exceeded(message, STORAGE_QUOTA_RETRY));
        }
        Ok(())
    }

    fn record(
        &self,
        caller: &Caller,
        view: &CatalogView,
        policy: &Policy,
        spent: &Result<(), ServiceError>,
        used: &RequestUsage<'_>,
    ) {
        if !policy.audits(used.is_write) {
            return;
        }
        let secrets = self.shared.keyring.secrets();
        let keys_max = if spent.is_ok() { usize::MAX } else { REFUSED_KEYS_MAX };
        let named = (used.keys)();
        let keys = named.iter().take(keys_max).map(|key| keyed(secrets.first(), key)).collect();
        let on = if named.len() > keys_max { format!("{keys_max} of {} keys", named.len()) } else { String::new() };
        let actor = Actor::of(caller, used.address, view).in_keyspace_of(policy);
        let outcome = spent.as_ref().map_or_else(ToString::to_string, |()| ASKED.to_owned());
        let event = Event { on, keyspace: policy.keyspace.clone(), keys, ..actor.event(used.does, outcome) };
        match spent {
            Ok(()) => self.shared.audit.record(actor.trail, event),
            Err(_) => self.shared.audit.summarize(actor.trail, Repeatable::OverLimit, event),
        }
    }
}

/// Returns the policy of the request's keyspace, unless it has none or a forwarding node has applied it. That node may
/// have missed the tenant's erasure and still have its keys, so it gets no values then.
#[inline]
fn policy_to_apply<'v>(
    view: &'v CatalogView,
    space: &Space,
    origin: Origin,
    request: &Request,
) -> Result<Option<&'v Policy>, ServiceError> {
    if !view.policies().is_any() {
        return Ok(None);
    }
    if origin != Origin::Forwarded {
        return Ok(view.policies().of(space.id.0));
    }
    // The steps of transactions have no identity, and must still be resolved. Older nodes send none, and still check leases.
    if requests::header(request).keyspace_identity.is_some()
        && let Some(tenant) = view.policies().tenant(space.tenant_id)
    {
        check_not_erased(tenant)?;
    }
    Ok(None)
}

fn rate_limited(who: &str, limit: u64, retry_after: Duration) -> ServiceError {
    ServiceError::quota_exceeded(format!("{who} exceeded its limit of {limit} operations/s: retry later"), retry_after)
}
