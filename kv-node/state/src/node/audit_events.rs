//! Records denials, logins, streams of values and the intents of changes in the audit log, in the same form for every port.
//!
//! Not here: audited reads and writes (kv-node-serving, `serve::policy`); the fields of changes (kv-node-admin).

use std::net::IpAddr;
use std::time::Duration;

use kv_node_base::refusals::not_ready;
use kv_node_catalog::access::Principal;
use kv_node_catalog::policies::Policy;
use kv_proto::errors::ServiceError;

use super::shared::NodeShared;
use crate::security::access::caller::Caller;
use crate::security::access::denial::AccessError;
use crate::security::audit::actor::Actor;
use crate::security::audit::chain::{ASKED, Event};
use crate::security::audit::change::AuditedChange;
use crate::security::audit::{Repeatable, keyed};

const LOGIN: &str = "Login";

/// The pause before a client repeats a change that this node could not record.
const UNRECORDED_BACKOFF: Duration = Duration::from_millis(500);

impl NodeShared {
    /// Identifies a client for the audit log.
    #[must_use]
    pub fn actor(&self, caller: &Caller, address: Option<IpAddr>) -> Actor {
        Actor::of(caller, address, &self.view.load())
    }

    /// Records the intent of an administrative change, which may start once this has succeeded. Without required
    /// authentication it succeeds even if the disk fails, because the catalog leader then cannot tell a forwarded change
    /// from a client's, and its disk would block the changes of all nodes.
    pub async fn begin_change(&self, event: Event) -> Result<AuditedChange, ServiceError> {
        let (change, is_written) = self.audit.begin_change(event).await;
        if is_written || !self.view.load().access().is_required() {
            return Ok(change);
        }
        let why = format!(
            "node {} cannot write its audit log, so nothing was changed: use another node, or repair its disk",
            self.node()
        );
        Err(not_ready(why, UNRECORDED_BACKOFF))
    }

    /// Records the denial of an action that concerns no keyspace.
    #[cold]
    pub fn audit_denial(&self, caller: &Caller, address: Option<IpAddr>, does: &str, reason: String) {
        let actor = self.actor(caller, address);
        self.audit.summarize(actor.trail, Repeatable::Denial, actor.event(does, reason));
    }

    /// Records a denial in a keyspace. The log is not encrypted, so with `encrypt_at_rest` a hash takes the place of the
    /// denied key.
    #[cold]
    pub fn audit_keyspace_denial(&self, actor: &Actor, does: &str, keyspace: &str, error: AccessError) {
        let (error, keys) = if let AccessError::KeyDenied(denial) = &error
            && self.encryption.is_enabled()
        {
            (denial.without_key(), vec![keyed(self.keyring.secrets().first(), &denial.key)])
        } else {
            (ServiceError::from(error), Vec::new())
        };
        let event = Event { keyspace: keyspace.to_owned(), keys, ..actor.event(does, error.to_string()) };
        self.audit.summarize(actor.trail, Repeatable::Denial, event);
    }

    /// Records a read that counts toward no limit, such as a watch, in a keyspace that audits reads.
    pub fn audit_read(&self, actor: Actor, policy: &Policy, does: &str, key: Option<&[u8]>) {
        let actor = actor.in_keyspace_of(policy);
        let keys = key.into_iter().map(|key| keyed(self.keyring.secrets().first(), key)).collect();
        let event = Event { keyspace: policy.keyspace.clone(), keys, ..actor.event(does, ASKED.to_owned()) };
        self.audit.record(actor.trail, event);
    }

    /// Records a login with a password.
    pub fn audit_login(&self, principal: &Principal, address: Option<IpAddr>) {
        let actor = Actor::of_login(principal, address, &self.view.load());
        self.audit.record(actor.trail, actor.event(LOGIN, "ok".to_owned()));
    }

    /// Records a login with an API key or a token in place of a password.
    pub fn audit_key_login(&self, principal: &Principal, address: IpAddr) {
        let actor = Actor::of_login(principal, Some(address), &self.view.load());
        self.audit.summarize(actor.trail, Repeatable::KeyLogin, actor.event(LOGIN, "ok".to_owned()));
    }

    /// Records a failed login under the name that the client claimed.
    pub fn audit_failed_login(&self, user: &str, address: Option<IpAddr>, error: &ServiceError) {
        let actor = self.actor(&Caller::Anonymous, address);
        let event = Event { who: format!("user {user}"), ..actor.event(LOGIN, error.to_string()) };
        self.audit.summarize(actor.trail, Repeatable::Denial, event);
    }
}
