//! Records administrative calls in the audit log of the node that the client contacted.
//!
//! Invariants: a change starts only after [`AdminApi::begin_change`]; an event names the caller as it was when it was
//! authorized, even if its user or API key has been deleted since.
//!
//! Not here: the recorded fields (`subjects`); queries (`audit`).

use kv_node_state::connections::limits::Peer;
use kv_node_state::security::access::caller::Caller;
use kv_node_state::security::audit::actor::Actor;
use kv_node_state::security::audit::chain::Event;
use kv_node_state::security::audit::change::AuditedChange;
use kv_proto::errors::ServiceError;
use tonic::{Extensions, Request};

use super::AdminApi;
use super::subjects::AuditSubject;

impl AdminApi {
    /// Returns the event of a successful call.
    pub(in crate::services) fn call_event(&self, extensions: &Extensions, does: &str, on: String) -> Event {
        let caller: &Caller = extensions.get().unwrap_or(&Caller::Anonymous);
        let authorized = extensions.get::<Actor>().cloned();
        let actor = authorized.unwrap_or_else(|| self.shared.actor(caller, Peer::ip(extensions.get())));
        Event { on, ..actor.event(does, "ok".to_owned()) }
    }

    /// Returns the event of a change, or `None` if a node has sent the request for itself or has recorded it already.
    pub(super) fn change_event<M: AuditSubject>(&self, request: &Request<M>) -> Option<Event> {
        (request.extensions().get() != Some(&Caller::Node)).then(|| {
            let on = request.get_ref().about(self.shared.encryption.is_enabled());
            self.call_event(request.extensions(), M::CALL, on)
        })
    }

    /// Records the intent of a change, if it has an event.
    pub(super) async fn begin_change(&self, event: Option<Event>) -> Result<AuditedChange, ServiceError> {
        let Some(event) = event else { return Ok(AuditedChange::default()) };
        self.shared.begin_change(event).await
    }
}
