//! The kinds of memory with their guaranteed shares, and the owners of charges.

/// The account is divided into this many parts.
const PARTS: usize = 32;

macro_rules! classes {
    ($($(#[$doc:meta])+ $class:ident $name:literal $parts:literal,)+) => {
        /// A kind of memory. The classes are in the order in which a request passes them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Class {
            $($(#[$doc])+ $class,)+
        }

        impl Class {
            /// All classes, in order.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$class),+];

            /// Returns the label of the class in metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$class => $name,)+
                }
            }

            /// Returns the share of an account that no other class can take.
            pub(crate) fn guaranteed_bytes(self, capacity: usize) -> usize {
                match self {
                    $(Self::$class => capacity / PARTS * $parts,)+
                }
            }
        }

        const _: () = assert!(4 * (0 $(+ $parts)+) <= 3 * PARTS, "at least a quarter of the account is shared");
    };
}

classes! {
    /// Arriving requests of callers without valid credentials. This class does not borrow.
    Anonymous "anonymous" 1,
    /// Arriving gRPC messages and HTTP bodies, and their decompression.
    Uploads "uploads" 2,
    /// Arriving messages of other nodes. A refusal ends the stream that carries all requests which a node forwards.
    Forwarded "forwarded" 1,
    /// The state of open watches and of waiters for locks, which may last for days.
    Watches "watches" 1,
    /// Redis commands, from their first byte until their reply.
    RedisRequests "redis_requests" 2,
    /// Large Redis commands, which must not starve the others. Each is larger than a guaranteed share would be.
    RedisLarge "redis_large" 0,
    /// Large Redis commands from other nodes. In one class with their senders, two nodes could wait for each other.
    RedisForwarded "redis_forwarded" 0,
    /// Unread responses of REST and the console. They are reserved while the reads that produce them run.
    HttpResponses "http_responses" 1,
    /// Admitted reads. They are apart from writes, because they may wait for a client to read earlier responses.
    Queries "queries" 1,
    /// Responses and watch events that clients have not read yet.
    Responses "responses" 2,
    /// Responses and watch events for another node, which has reserved their memory and reads them at once. In one class
    /// with `Responses`, two nodes could wait for each other.
    ForwardedResponses "forwarded_responses" 1,
    /// The data of large Redis commands and scripts while the leader evaluates them.
    RedisRounds "redis_rounds" 1,
    /// Admitted writes.
    Requests "requests" 4,
    /// Lease renewals, and the requests of administrators and quiet tenants, if their own class refuses them.
    Priority "priority" 1,
    /// Reservations for the responses to reads that this node forwards for its own use. No client can delay their release.
    RemoteReads "remote_reads" 0,
    /// The most that running disk reads can return. No client can delay their release.
    Reads "reads" 2,
    /// The values that replicas read and write while they apply log entries.
    Apply "apply" 2,
    /// Memory that replicas keep for as long as they exist: the etcd key index. It is only set, and never waited for.
    /// It takes at most half of the shared memory from the other classes, but its metric shows all of it.
    Indexes "indexes" 0,
}

impl Class {
    /// Returns whether a shortage in this class is a reason to drop slow clients. Reads and entries soon get the memory
    /// of their own class, and neither anonymous callers, idle watches nor indexes may cost another client its stream.
    pub(crate) fn drops_slow_clients(self) -> bool {
        !matches!(self, Self::Anonymous | Self::Watches | Self::RemoteReads | Self::Reads | Self::Apply | Self::Indexes)
    }

    /// Returns the most that this class takes of the `shared` memory, however large its charges are. No wait frees an
    /// index, so a large store would otherwise leave the other classes only their guaranteed shares for good.
    pub(crate) fn borrowed_bytes_max(self, shared: usize) -> usize {
        if self == Self::Indexes { shared / 2 } else { usize::MAX }
    }
}

/// Whom a charge serves. An id of 0 stands for an unknown owner, which has no limit of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// Identifies the tenant or, for a keyspace without one, the keyspace.
    pub tenant: u32,
    /// Identifies the connection. Set it for memory that the client releases at its own pace.
    pub client: u32,
}
