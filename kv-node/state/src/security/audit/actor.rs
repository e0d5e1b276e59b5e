//! Attributes an audit event: the caller's name, the client's address, and the trail that the event counts against.
//!
//! Invariants: only valid credentials select a tenant's trail, so a caller cannot fill one by claiming a user's name or
//! the id of an API key.

use std::net::IpAddr;

use kv_node_base::time::now_ms;
use kv_node_catalog::CatalogView;
use kv_node_catalog::access::Principal;
use kv_node_catalog::policies::Policy;
use kv_proto::pb::access::v1::Verb;

use super::chain::Event;
use super::trail::Trail;
use crate::security::access::caller::{Caller, CallerPermissions};

/// The origin of an audited request.
#[derive(Clone, Debug)]
pub struct Actor {
    /// The caller's name.
    pub who: String,
    /// The trail for the caller's events.
    pub trail: Trail,
    address: Option<IpAddr>,
}

impl Actor {
    /// Identifies a caller, whose credentials may be invalid.
    #[must_use]
    pub fn of(caller: &Caller, address: Option<IpAddr>, view: &CatalogView) -> Self {
        let trail = match caller.permissions(view.access(), now_ms) {
            Ok(CallerPermissions::Bound(principal)) => return Self::of_user(&principal, address, view),
            Ok(CallerPermissions::Free) if *caller != Caller::Anonymous => Trail::Users,
            Ok(CallerPermissions::Free) | Err(_) => Trail::Anonymous,
        };
        Self { who: caller.name(view.access()), trail: trail.at_level_of(view), address }
    }

    /// Identifies an authenticated user.
    #[must_use]
    pub fn of_user(principal: &Principal, address: Option<IpAddr>, view: &CatalogView) -> Self {
        let trail = tenant_of(principal, view).map_or(Trail::Users, Trail::Tenant);
        let who = view.access().audit_name(&principal.user.name, principal.is_external());
        Self { who, trail: trail.at_level_of(view), address }
    }

    /// Identifies a user who has just logged in. The login of an administrator is an administrative event.
    #[must_use]
    pub fn of_login(principal: &Principal, address: Option<IpAddr>, view: &CatalogView) -> Self {
        let actor = Self::of_user(principal, address, view);
        let is_administrator = [Verb::Operate, Verb::Manage].into_iter().any(|verb| principal.rights.allow_all(verb));
        if is_administrator { Self { trail: Trail::Cluster, ..actor } } else { actor }
    }

    /// Attributes an authorized request to the tenant of its keyspace, unless the caller has a tenant of its own.
    #[must_use]
    pub fn in_keyspace_of(self, policy: &Policy) -> Self {
        let tenant_id = policy.tenant.as_ref().map(|tenant| tenant.tenant_id);
        match self.trail {
            Trail::Users | Trail::Anonymous => Self { trail: tenant_id.map_or(Trail::Users, Trail::Tenant), ..self },
            Trail::Tenant(_) | Trail::Cluster | Trail::Checkpoints => self,
        }
    }

    /// Returns an event for what the caller does now.
    #[must_use]
    pub fn event(&self, does: &str, outcome: String) -> Event {
        let from = self.address.map(|address| address.to_string()).unwrap_or_default();
        Event { time_ms: now_ms(), who: self.who.clone(), from, does: does.to_owned(), outcome, ..Event::default() }
    }
}

/// Returns the user's own tenant, or else the one that owns all keyspaces of the user's grants.
fn tenant_of(principal: &Principal, view: &CatalogView) -> Option<u64> {
    if principal.user.tenant_id != 0 {
        return Some(principal.user.tenant_id);
    }
    let owner = |keyspace: u32| Some(view.policies().of(keyspace)?.tenant.as_ref()?.tenant_id);
    let mut owners = principal.rights.keyspaces().map(owner);
    let first = owners.next()??;
    owners.all(|other| other == Some(first)).then_some(first)
}
