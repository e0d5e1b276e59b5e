//! The sender of requests, as the entry point of a connection knows it.
//!
//! Not here: what an origin may set (`requests::origin`); the sender of an admitted request (`queries`).

use std::net::IpAddr;

use kv_net::http::RepeatedRead;
use kv_node_catalog::CatalogView;
use kv_node_state::connections::limits::Peer;
use kv_node_state::security::access::caller::Caller;
use kv_proto::pb::v1::RequestHeader;
use tonic::Extensions;

use crate::requests::Origin;

/// The sender of one call, or of all calls of a stream.
#[derive(Clone, Debug)]
pub struct Requester {
    pub(crate) caller: Caller,
    /// The origin that the entry point states. Admission confirms it for each request.
    pub(crate) origin: Origin,
    /// The client's address, for the query statistics and the audit log.
    pub(crate) address: Option<IpAddr>,
    /// The connection that reads the responses, or `None` if the entry point charges them to the memory account itself.
    pub(crate) connection: Option<u32>,
}

impl Requester {
    /// This node, for its own work.
    pub(crate) const NODE: Self =
        Self { caller: Caller::Node, origin: Origin::Internal, address: None, connection: None };

    /// Returns the sender of a gRPC call, from the extensions that the middleware has added.
    #[must_use]
    pub fn of_grpc(extensions: &Extensions) -> Self {
        let peer = extensions.get();
        Self {
            caller: extensions.get().cloned().unwrap_or_default(),
            origin: if extensions.get::<RepeatedRead>().is_some() { Origin::RepeatedRead } else { Origin::Client },
            address: Peer::ip(peer),
            connection: Some(peer.map_or(0, Peer::client)),
        }
    }

    /// Returns a client of the etcd frontend.
    pub(crate) fn of_etcd(caller: Caller, address: IpAddr) -> Self {
        Self { caller, origin: Origin::EtcdFrontend, address: Some(address), connection: None }
    }

    /// Returns the origin of one of this sender's requests.
    #[inline]
    pub(crate) fn origin_of(&self, header: &RequestHeader, view: &CatalogView) -> Origin {
        self.origin.confirm(&self.caller, header, view.access().is_required())
    }
}
