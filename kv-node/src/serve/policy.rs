//! Applies a keyspace's policy to a request: tenant rate limits and quotas, encryption at rest, maximum key age and
//! auditing.
//!
//! Invariants: the policy is applied once, by the node that the client contacted; values are encrypted before they are
//! forwarded or proposed, and decrypted on their way back to the client.
//!
//! Not here: authentication and authorization (`security::access`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::AuditLevel;
use kv_proto::pb::v1::pipeline_call::Request;

use super::Server;
use crate::catalog::CatalogView;
use crate::catalog::policies::Policy;
use crate::requests::{self, encryption, max_age};
use crate::security::access::caller::Caller;
use crate::security::audit::chain::Event;
use crate::security::tenants::cipher::TenantCipher;
use crate::security::tenants::quotas::RateDecision;
use crate::time::now_ms;

/// Retry delay at the storage quota: roughly the time for deletions to free space and for nodes to report it.
const STORAGE_QUOTA_RETRY: Duration = Duration::from_secs(10);

/// The properties of a request that quotas and auditing need.
pub struct RequestUsage<'r> {
    /// The name of the call.
    pub does: &'r str,
    /// Whether the request is a write.
    pub is_write: bool,
    /// Whether the request may increase storage use.
    pub adds: bool,
    /// Returns the request's keys. Called only if the request is audited.
    pub keys: &'r dyn Fn() -> Vec<&'r [u8]>,
}

impl Server {
    /// Applies the policy of the request's keyspace. Returns the cipher for the response if the keyspace is encrypted.
    pub(super) fn apply_policy(
        &self,
        caller: &Caller,
        view: &CatalogView,
        request: &mut Request,
    ) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        // The forwarding node has already applied the policy.
        if !view.policies().is_any() || requests::header(request).hops > 0 {
            return Ok(None);
        }
        // Routing handles a keyspace that this node does not know.
        let Ok(space) = self.shared.routing(view).space(requests::header(request)) else { return Ok(None) };
        let Some(policy) = view.policies().of(space.id.0) else { return Ok(None) };
        let is_write = requests::is_write(request);
        let adds = requests::adds_data(request, &policy.keyspace);
        let does = requests::LABELS.get(requests::position(request)).copied().unwrap_or_default();
        let keys = || requests::audit_keys(request);
        self.account(caller, view, policy, &RequestUsage { does, is_write, adds, keys: &keys })?;
        // Keys replicated from a primary cluster keep their original expiry.
        if let Some(max_age) = policy.max_age.filter(|_| requests::header(request).link == 0) {
            max_age::limit_age(request, max_age, now_ms())?;
        }
        let Some(cipher) = self.shared.cipher(space.id.0)? else { return Ok(None) };
        encryption::encrypt(request, &cipher)?;
        Ok(Some(cipher))
    }

    /// Charges a request to its tenant's limits, and audits it if the policy requires that.
    pub fn account(
        &self,
        caller: &Caller,
        view: &CatalogView,
        policy: &Policy,
        used: &RequestUsage<'_>,
    ) -> Result<(), ServiceError> {
        // A node's own requests sweep a Redis database, or serve a command that was counted when it arrived.
        let spent = if *caller == Caller::Node { Ok(()) } else { self.spend(policy, used) };
        self.record(caller, view, (policy, &spent), used);
        spent
    }

    fn spend(&self, policy: &Policy, used: &RequestUsage<'_>) -> Result<(), ServiceError> {
        let Some(tenant) = &policy.tenant else { return Ok(()) };
        let now = Instant::now();
        if let RateDecision::RetryAfter(retry_after) = self.shared.quotas.spend(tenant, now) {
            let message = format!(
                "tenant {:?} exceeded its limit of {} operations/s: retry later",
                tenant.name, tenant.operations_per_second
            );
            return Err(ServiceError::quota_exceeded(message, retry_after));
        }
        if used.adds && self.shared.quotas.is_full(tenant, now) {
            let message = format!(
                "the storage space of tenant {:?} has reached its quota of {}: raise it with `kvctl tenant \
                 update`, or delete keys (deleted keys count until the snapshot of any recent export or backup \
                 has expired)",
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
        (policy, spent): (&Policy, &Result<(), ServiceError>),
        used: &RequestUsage<'_>,
    ) {
        let is_asked = match policy.audit {
            AuditLevel::Unspecified | AuditLevel::Off => false,
            AuditLevel::Writes => used.is_write,
            AuditLevel::All => true,
        };
        if !is_asked {
            return;
        }
        let secrets = self.shared.keyring.secrets();
        let keys = (used.keys)().into_iter().map(|key| crate::security::audit::keyed(secrets.first(), key)).collect();
        self.shared.audit.record(Event {
            time_ms: now_ms(),
            who: caller.name(view.access()),
            does: used.does.to_owned(),
            keyspace: policy.keyspace.clone(),
            keys,
            outcome: spent.as_ref().map_or_else(ToString::to_string, |()| "asked".to_owned()),
            ..Event::default()
        });
    }
}
