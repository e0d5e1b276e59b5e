//! Adds the completed requests of applications to the query statistics.
//!
//! Invariants: only the node that the client contacted counts a request; an ordinary request that is not sampled takes
//! no lock here.
//!
//! Not here: what is noteworthy about a request (`requests::observations`); timing records (`record`).

use std::net::IpAddr;
use std::sync::Arc;

use kv_node_catalog::access::Principal;
use kv_node_state::connections::limits::Peer;
use kv_node_state::observe::activity::observation::{LARGE_VALUE_BYTES, Observation};
use kv_node_state::observe::activity::queries::describe_client;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::redis_rows::{holds_redis_rows, is_internal};
use kv_web::RepeatedRead;
use tonic::Extensions;

use super::{Served, Server};
use crate::requests::{self, observations};

/// The facts from a request's admission that the statistics need when it completes.
pub(super) struct QueryOrigin {
    pub(super) user: Option<Arc<Principal>>,
    pub(super) keyspace: KeyspaceId,
    pub(super) is_node: bool,
    is_large: bool,
}

impl QueryOrigin {
    #[inline]
    pub(super) fn new(
        caller: &Caller,
        permissions: CallerPermissions,
        keyspace: KeyspaceId,
        request_bytes: u64,
    ) -> Self {
        let user = if let CallerPermissions::Bound(principal) = permissions { Some(principal) } else { None };
        Self {
            user,
            keyspace,
            is_node: matches!(caller, Caller::Node),
            is_large: request_bytes >= LARGE_VALUE_BYTES as u64,
        }
    }
}

impl Server {
    /// Returns a handle whose requests are attributed to the client at `client_address`.
    #[must_use]
    pub fn for_client(&self, client_address: Option<IpAddr>) -> Self {
        Self { client_address, ..self.clone() }
    }

    /// Like [`Self::for_client`], and also charges the responses to the connection that will read them.
    #[must_use]
    pub fn for_connection(&self, extensions: &Extensions) -> Self {
        let peer = extensions.get();
        Self {
            client_address: Peer::ip(peer),
            reader: Some(peer.map_or(0, Peer::client)),
            is_repeated_read: extensions.get::<RepeatedRead>().is_some(),
            ..self.clone()
        }
    }

    /// Records a successful request if it is noteworthy or sampled, and then hides a scan's cost from users.
    #[inline]
    pub(super) fn record_query(&self, origin: &QueryOrigin, request: &Request, served: &mut Served, is_sampled: bool) {
        let Ok((response, _)) = served else { return };
        if is_sampled || origin.is_large || observations::is_noteworthy(response) {
            self.record_observations(origin, request, observations::observe(request, response, is_sampled), is_sampled);
            if let (Response::Scan(page), Some(_)) = (response, &origin.user) {
                page.examined = 0;
            }
        }
    }

    /// Records a request that failed with `LOCKED`.
    pub(super) fn record_lock_conflict(&self, origin: &QueryOrigin, request: &Request) {
        if let Some(conflict) = observations::lock_conflict(request) {
            self.record_observations(origin, request, std::iter::once(conflict), false);
        }
    }

    #[cold]
    fn record_observations<'r>(
        &self,
        origin: &QueryOrigin,
        request: &Request,
        observed: impl Iterator<Item = Observation<'r>>,
        is_sampled: bool,
    ) {
        let header = requests::header(request);
        if origin.is_node || header.hops != 0 || header.link != 0 || header.maintenance {
            return;
        }
        let view = self.shared.view.load();
        let is_redis = || view.keyspace_by_id(origin.keyspace).is_some_and(holds_redis_rows);
        let user = origin.user.as_ref().map(|principal| principal.user.name.as_str());
        let mut queries = self.shared.activity.queries.lock();
        if is_sampled {
            queries.count_sample(origin.keyspace);
        }
        for seen in observed.filter(|seen| !(is_internal(seen.key) && is_redis())) {
            queries.record(origin.keyspace, &seen, &|| describe_client(user, self.client_address));
        }
    }
}
