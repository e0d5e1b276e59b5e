//! Adds the completed requests of applications to the query statistics.
//!
//! Invariants: only the node that the client contacted counts a request; an ordinary request that is not sampled takes
//! no lock here.
//!
//! Not here: what is noteworthy about a request (`requests::observations`); timing records (`record`).

use std::net::IpAddr;
use std::sync::Arc;

use kv_node_catalog::access::Principal;
use kv_node_state::observe::activity::observation::{LARGE_VALUE_BYTES, Observation};
use kv_node_state::observe::activity::queries::describe_client;
use kv_node_state::security::access::caller::CallerPermissions;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::redis_rows::{holds_redis_rows, is_internal};

use super::{Requester, Served, Server};
use crate::requests::{self, Origin, observations};

/// The sender of an admitted request, with the facts that the statistics need when the request completes.
pub(super) struct Sender {
    pub(super) origin: Origin,
    pub(super) user: Option<Arc<Principal>>,
    pub(super) address: Option<IpAddr>,
    /// As in [`Requester`].
    pub(super) connection: Option<u32>,
    pub(super) keyspace: KeyspaceId,
    is_large: bool,
}

impl Sender {
    #[inline]
    pub(super) fn new(
        requester: &Requester,
        origin: Origin,
        permissions: CallerPermissions,
        keyspace: KeyspaceId,
        request_bytes: u64,
    ) -> Self {
        Self {
            origin,
            user: if let CallerPermissions::Bound(principal) = permissions { Some(principal) } else { None },
            address: requester.address,
            connection: requester.connection,
            keyspace,
            is_large: request_bytes >= LARGE_VALUE_BYTES as u64,
        }
    }
}

impl Server {
    /// Records a successful request if it is noteworthy or sampled, and then hides a scan's cost from users.
    #[inline]
    pub(super) fn record_query(&self, sender: &Sender, request: &Request, served: &mut Served, is_sampled: bool) {
        let Ok((response, _)) = served else { return };
        if is_sampled || sender.is_large || observations::is_noteworthy(response) {
            self.record_observations(sender, request, observations::observe(request, response, is_sampled), is_sampled);
            if let (Response::Scan(page), Some(_)) = (response, &sender.user) {
                page.examined = 0;
            }
        }
    }

    /// Records a request that failed with `LOCKED`.
    pub(super) fn record_lock_conflict(&self, sender: &Sender, request: &Request) {
        if let Some(conflict) = observations::lock_conflict(request) {
            self.record_observations(sender, request, std::iter::once(conflict), false);
        }
    }

    #[cold]
    fn record_observations<'r>(
        &self,
        sender: &Sender,
        request: &Request,
        observed: impl Iterator<Item = Observation<'r>>,
        is_sampled: bool,
    ) {
        let header = requests::header(request);
        if !sender.origin.is_client() || header.link != 0 || header.maintenance {
            return;
        }
        let view = self.shared.view.load();
        let is_redis = || view.keyspace_by_id(sender.keyspace).is_some_and(holds_redis_rows);
        let user = sender.user.as_ref().map(|principal| principal.user.name.as_str());
        let mut queries = self.shared.activity.queries.lock();
        if is_sampled {
            queries.count_sample(sender.keyspace);
        }
        for seen in observed.filter(|seen| !(is_internal(seen.key) && is_redis())) {
            queries.record(sender.keyspace, &seen, &|| describe_client(user, sender.address));
        }
    }
}
