//! The methods that are served, and the kvctl commands that replace the others.

use tonic::Code;

use crate::error::Error;

/// Defines [`Method`] from rows of the form `"service": methods`.
macro_rules! methods {
    ($($service:literal: $($name:ident),+;)+) => {
        /// A method of the etcd API that is served.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method {
            $($(#[doc = concat!("A method of the service ", $service, ".")] $name,)+)+
        }

        impl Method {
            /// Returns the method with this gRPC path, or the error for one that is not served.
            pub fn of_path(path: &str) -> Result<Self, Error> {
                match path {
                    $($(concat!("/etcdserverpb.", $service, "/", stringify!($name)) => Ok(Self::$name),)+)+
                    _ => Err(not_served(path)),
                }
            }

            /// Returns the name without the service.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $($(Self::$name => stringify!($name),)+)+
                }
            }
        }
    };
}

methods! {
    "KV": Range, RangeStream, Put, DeleteRange, Txn, Compact;
    "Watch": Watch;
    "Lease": LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases;
    "Cluster": MemberList;
    "Maintenance": Alarm, Status, Defragment;
}

impl Method {
    /// Returns whether the client sends a stream of requests, which may last for days.
    #[must_use]
    pub fn is_long_lived(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive)
    }
}

/// Prefixes of paths, each with its replacement. The first match applies.
const REPLACEMENTS: [(&str, &str); 13] = [
    ("/etcdserverpb.Auth/Authenticate", "a client certificate that names a user of `kvctl user create`"),
    ("/etcdserverpb.Auth/User", "`kvctl user`"),
    ("/etcdserverpb.Auth/Role", "`kvctl role`"),
    ("/etcdserverpb.Auth/", "`kvctl security`"),
    ("/etcdserverpb.Cluster/MemberAdd", "`kv-node --join`, and see the result with `kvctl node list`"),
    ("/etcdserverpb.Cluster/MemberRemove", "`kvctl node remove`"),
    ("/etcdserverpb.Cluster/", "`kvctl node`"),
    ("/etcdserverpb.Maintenance/Snapshot", "`kvctl backup create`"),
    ("/etcdserverpb.Maintenance/Hash", "`kvctl shard check`"),
    ("/etcdserverpb.Maintenance/MoveLeader", "`kvctl shard transfer-leader`"),
    ("/etcdserverpb.Maintenance/Downgrade", "`kvctl upgrade`"),
    ("/v3lockpb.Lock/", "the lock of an etcd client library, or `kvctl lock` in another keyspace"),
    ("/v3electionpb.Election/", "the election of an etcd client library, or `kvctl elect` in another keyspace"),
];

fn not_served(path: &str) -> Error {
    let text = match REPLACEMENTS.iter().find(|(prefix, _)| path.starts_with(prefix)) {
        Some((_, replacement)) => format!("kv does not serve this etcd method: use {replacement}"),
        None => "this port serves only the etcd v3 API: connect kv's own clients to the port of `listen`".to_owned(),
    };
    Error::Other(Code::Unimplemented, text)
}
