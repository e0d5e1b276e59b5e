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
                    $($(concat!("/", $service, "/", stringify!($name)) => Ok(Self::$name),)+)+
                    _ => Err(not_served(path)),
                }
            }

            /// Returns the gRPC path.
            #[must_use]
            pub fn path(self) -> &'static str {
                match self {
                    $($(Self::$name => concat!("/", $service, "/", stringify!($name)),)+)+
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
    "etcdserverpb.KV": Range, RangeStream, Put, DeleteRange, Txn, Compact;
    "etcdserverpb.Watch": Watch;
    "etcdserverpb.Lease": LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases;
    "etcdserverpb.Cluster": MemberList;
    "etcdserverpb.Maintenance": Alarm, Status, Defragment, Snapshot;
    "etcdserverpb.Auth": Authenticate, AuthStatus;
    "v3lockpb.Lock": Lock, Unlock;
    "v3electionpb.Election": Campaign, Proclaim, Leader, Observe, Resign;
}

impl Method {
    /// Returns whether the client sends a stream of requests, which may last for days.
    #[must_use]
    pub fn is_long_lived(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive)
    }

    /// Returns whether a call may last for days, as a stream or because it waits for other clients.
    #[must_use]
    pub fn may_block(self) -> bool {
        self.is_long_lived() || matches!(self, Self::Lock | Self::Campaign | Self::Observe)
    }

    /// Returns whether the method needs no credentials, and no keyspace. The node serves it without a frontend.
    #[must_use]
    pub fn is_public(self) -> bool {
        matches!(self, Self::Authenticate | Self::AuthStatus)
    }

    /// Returns whether the method belongs to the Lock or Election service.
    pub(crate) fn is_recipe(self) -> bool {
        self.path().starts_with("/v3")
    }

    /// Returns an error as this method reports it. etcd's Lock and Election services keep only the text of an error.
    /// Here, a transient error also keeps its code, so that clients retry.
    #[must_use]
    pub fn report(self, error: Error) -> Error {
        if self.is_long_lived() {
            error.for_stream()
        } else if self.is_recipe() && !error.is_transient() && error.text().starts_with("etcdserver:") {
            Error::Other(Code::Unknown, error.text().to_owned())
        } else {
            error
        }
    }
}

/// Prefixes of paths, each with its replacement. The first match applies.
const REPLACEMENTS: [(&str, &str); 9] = [
    ("/etcdserverpb.Auth/User", "`kvctl user`"),
    ("/etcdserverpb.Auth/Role", "`kvctl role`"),
    ("/etcdserverpb.Auth/", "`kvctl security`"),
    ("/etcdserverpb.Cluster/MemberAdd", "`kv-node --join`, and see the result with `kvctl node list`"),
    ("/etcdserverpb.Cluster/MemberRemove", "`kvctl node remove`"),
    ("/etcdserverpb.Cluster/", "`kvctl node`"),
    ("/etcdserverpb.Maintenance/Hash", "`kvctl shard check`"),
    ("/etcdserverpb.Maintenance/MoveLeader", "`kvctl shard transfer-leader`"),
    ("/etcdserverpb.Maintenance/Downgrade", "`kvctl upgrade`"),
];

fn not_served(path: &str) -> Error {
    let text = match REPLACEMENTS.iter().find(|(prefix, _)| path.starts_with(prefix)) {
        Some((_, replacement)) => format!("kv does not serve this etcd method: use {replacement}"),
        None => "this port serves only the etcd v3 API: connect kv's own clients to the port of `listen`".to_owned(),
    };
    Error::Other(Code::Unimplemented, text)
}
