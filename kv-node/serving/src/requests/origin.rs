//! Who has sent a request, and which privileged fields that origin may set. Pure.
//!
//! Clients, other nodes and this node's frontends all send the same messages. Each entry point states an [`Origin`],
//! and [`Origin::confirm`] checks it against the caller.
//!
//! Invariants: a field that only nodes may set is cleared here, before any other code acts on it. Later code reads the
//! origin, and never infers it from a field.
//!
//! Not here: the fields that name the caller's user, which authorization sets (`lease_access`, `pins`); operations
//! that only nodes may send, which authorization refuses.

use kv_node_state::security::access::caller::Caller;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{EtcdRequest, RequestHeader};

use super::header_mut;

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of gRPC or REST.
    Client,
    /// The REST frontend, which repeats a client's read that the rate limits have already counted.
    RepeatedRead,
    /// The etcd frontend, for a client. It has charged the request to the memory account.
    EtcdFrontend,
    /// Another node, which has admitted the request and applied the keyspace's policy.
    Forwarded,
    /// A node's own work, such as a Redis round or a scheduled backup.
    Internal,
}

impl Origin {
    /// Returns the origin of a request whose entry point has stated `self`.
    ///
    /// Nodes call the same methods as clients, and mark a forwarded request with `hops`. A cluster that requires
    /// authentication believes that mark only from a node. In any other cluster, nodes may have no credentials.
    #[must_use]
    #[inline]
    pub fn confirm(self, caller: &Caller, header: &RequestHeader, requires_authentication: bool) -> Self {
        let is_node = matches!(caller, Caller::Node);
        if self == Self::Client && header.hops > 0 && (is_node || !requires_authentication) {
            Self::Forwarded
        } else if is_node {
            Self::Internal
        } else {
            self
        }
    }

    /// Returns whether a client is waiting for the response at this node.
    #[must_use]
    #[inline]
    pub fn is_client(self) -> bool {
        matches!(self, Self::Client | Self::RepeatedRead | Self::EtcdFrontend)
    }

    /// Clears the fields of a request that this origin may not set.
    #[inline]
    pub fn clear_privileged(self, request: &mut Request) {
        self.clear_privileged_header(header_mut(request));
        if self.is_client()
            && let Request::Etcd(EtcdRequest { call: Some(call), .. }) = request
        {
            call.user = 0;
            call.own_leases_only = false;
            call.allows_unowned_leases = false;
            call.permitted_keys = None;
            // A large deletion flushes the memtables of all keyspaces.
            call.is_large_deletion &= self == Self::EtcdFrontend;
        }
    }

    /// Like [`Self::clear_privileged`], for a header alone.
    #[inline]
    pub fn clear_privileged_header(self, header: &mut RequestHeader) {
        if !self.is_client() {
            return;
        }
        // The pattern is exhaustive, so that a new field does not compile until it is cleared or listed here.
        let RequestHeader {
            hops,
            lease_caller,
            uses_disk_reserve,
            response_bytes_max,
            cluster_id: _,
            keyspace: _,
            shard_id: _,
            epoch: _,
            timeout_ms: _,
            wrong_node: _,
            session: _,
            began: _,
            reserve: _,
            seen_timestamp: _,
            link: _,
            trace: _,
            maintenance: _,
            ingest: _,
            keyspace_identity: _,
        } = header;
        *hops = 0;
        *lease_caller = None;
        *uses_disk_reserve = false;
        *response_bytes_max = 0;
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::etcd::shard;
    use kv_proto::pb::v1::LeaseCaller;

    use super::Origin::{Client, EtcdFrontend, Forwarded, Internal, RepeatedRead};
    use super::*;

    /// Sends an etcd call with every privileged field. Returns its origin, and the fields that remain.
    fn send(stated: Origin, caller: &Caller, hops: u32, requires_authentication: bool) -> (Origin, Vec<&'static str>) {
        let header = RequestHeader {
            hops,
            lease_caller: Some(Box::new(LeaseCaller { user: 2, ..LeaseCaller::default() })),
            uses_disk_reserve: true,
            response_bytes_max: 1,
            ..RequestHeader::default()
        };
        let call = shard::Call {
            kind: None,
            serializable: false,
            user: 2,
            own_leases_only: true,
            allows_unowned_leases: true,
            permitted_keys: Some(Default::default()),
            is_large_deletion: true,
        };
        let origin = stated.confirm(caller, &header, requires_authentication);
        let mut request = Request::Etcd(EtcdRequest { header: Some(header), call: Some(Box::new(call)) });
        origin.clear_privileged(&mut request);
        let Request::Etcd(EtcdRequest { header: Some(header), call: Some(call) }) = request else { panic!("no call") };
        assert_eq!(header.hops, if origin.is_client() { 0 } else { hops });
        let fields = [
            ("lease_caller", header.lease_caller.is_some()),
            ("uses_disk_reserve", header.uses_disk_reserve),
            ("response_bytes_max", header.response_bytes_max != 0),
            ("user", call.user != 0),
            ("own_leases_only", call.own_leases_only),
            ("allows_unowned_leases", call.allows_unowned_leases),
            ("permitted_keys", call.permitted_keys.is_some()),
            ("is_large_deletion", call.is_large_deletion),
        ];
        (origin, fields.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect())
    }

    #[test]
    fn each_origin_keeps_only_the_privileged_fields_that_it_may_set() {
        let (_, all) = send(Internal, &Caller::Node, 0, true);
        assert_eq!(all.len(), 8);
        for (hops, is_secure) in [(0, false), (0, true), (1, false), (1, true)] {
            let of_node = if hops == 0 { Internal } else { Forwarded };
            assert_eq!(send(Client, &Caller::Node, hops, is_secure), (of_node, all.clone()));
            for caller in [Caller::Anonymous, Caller::Operator] {
                let expected = if hops == 0 || is_secure { (Client, vec![]) } else { (Forwarded, all.clone()) };
                assert_eq!(send(Client, &caller, hops, is_secure), expected);
                assert_eq!(send(RepeatedRead, &caller, hops, is_secure), (RepeatedRead, vec![]));
                assert_eq!(send(EtcdFrontend, &caller, hops, is_secure), (EtcdFrontend, vec!["is_large_deletion"]));
            }
        }
    }
}
