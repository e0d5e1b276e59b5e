//! Audits the keys that a Redis job accesses without declaring them. The receiving node knows the caller, and only the
//! node that evaluates the job learns the keys, so the job carries the fields of its event to that node.
//!
//! Not here: the event of the job itself (`permissions`); collecting the keys (kv-values, `db::undeclared`).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kv_node_base::time::now_ms;
use kv_node_catalog::policies::Policy;
use kv_node_state::node::NodeShared;
use kv_node_state::security::audit::actor::Actor;
use kv_node_state::security::audit::chain::{ASKED, Event};
use kv_node_state::security::audit::keyed;
use kv_node_state::security::audit::trail::Trail;
use kv_proto::pb::redis::v1::JobAudit;
use kv_values::round::KeyAuditor;

/// The object of an event with undeclared keys, which distinguishes it from the event of the job.
const UNDECLARED_KEYS: &str = "undeclared keys";

/// Returns the fields that an audited job carries.
pub(super) fn job_audit(actor: Actor, policy: &Policy, does: &str) -> Box<JobAudit> {
    let actor = actor.in_keyspace_of(policy);
    let Event { who, from, does, .. } = actor.event(does, String::new()).truncated();
    Box::new(JobAudit { who, from, does, keyspace: policy.keyspace.clone(), trail: actor.trail.name() })
}

/// Records undeclared keys in this node's audit log.
pub(super) struct UndeclaredKeys(pub(super) Arc<NodeShared>);

impl fmt::Debug for UndeclaredKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UndeclaredKeys")
    }
}

impl KeyAuditor for UndeclaredKeys {
    fn record(&self, audit: &JobAudit, keys: &BTreeSet<Bytes>) {
        let JobAudit { who, from, does, keyspace, trail } = audit.clone();
        let secrets = self.0.keyring.secrets();
        let keys = keys.iter().map(|key| keyed(secrets.first(), key)).collect();
        let on = UNDECLARED_KEYS.to_owned();
        let outcome = ASKED.to_owned();
        let event = Event { time_ms: now_ms(), who, from, does, on, keyspace, keys, outcome, ..Event::default() };
        self.0.audit.record(Trail::named(&trail).unwrap_or(Trail::Users), event);
    }
}
