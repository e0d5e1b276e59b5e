//! The frozen public enum of errors that the cluster returns, and its conversion from and to the wire errors.
//!
//! Programs match [`ServiceError`] exhaustively and build it from literals, so it stays as first released. A newer wire
//! error is carried inside the closest existing variant.
//!
//! Invariants:
//! - no variant or field is ever added to [`ServiceError`];
//! - [`ServiceError::latest`] keeps the outcome of the node's error, but does not always recover the error itself:
//!   - `Locked`, `ClockAhead` and `Yielded` become `NotReady`, and `KeyspaceClosed` becomes `Refused`, with the
//!     original message in `why`;
//!   - `PositionCollected` loses its timestamp;
//!   - only `NoLeader`, `NotLeader`, `OutcomeUnknown` and `PositionCollected` keep the node's diagnosis of the cause.
//!
//! Not here: the error contract (`kv_proto::errors`), and a request's final error (`error`).

use std::fmt;
use std::time::Duration;

use kv_proto::errors as wire;
use kv_proto::errors::{Explained, Outcome};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1 as pb;
use tonic::{Code, Status};

/// Separates the user from the action in a permission error. Released clients parse it, so it must not change.
const MAY_NOT: &str = " may not ";

/// An error that a node returns.
#[derive(Clone, Debug, PartialEq)]
pub enum ServiceError {
    /// Fields of the request are invalid.
    Invalid {
        /// The invalid fields; at least one.
        violations: Vec<wire::Violation>,
    },
    /// Neither `header.timeout_ms` nor `grpc-timeout` is there.
    DeadlineMissing,
    /// The deadline passed.
    DeadlineExceeded {
        /// The stage that timed out: "queue", "propose", "read", "forward" or "transport".
        stage: String,
        /// Whether it may have been applied.
        outcome: Outcome,
    },
    /// There is no such keyspace.
    KeyspaceNotFound {
        /// The requested keyspace.
        name: String,
    },
    /// There is no such shard.
    ShardNotFound {
        /// The requested shard.
        shard: ShardId,
    },
    /// There is no such node, action or other named thing.
    NotFound {
        /// The kind of object, such as "node" or "action".
        what: String,
        /// The requested name.
        name: String,
    },
    /// The name is taken.
    AlreadyExists {
        /// The kind of object, such as "keyspace".
        what: String,
        /// The requested name.
        name: String,
    },
    /// The request is for another cluster.
    ClusterMismatch {
        /// The id of this node's cluster.
        ours: String,
        /// The id in the request.
        theirs: String,
    },
    /// The cursor is malformed or belongs to another scan.
    CursorMismatch,
    /// A batch names keys of several shards.
    CrossShard {
        /// The shard of the first key.
        first: ShardId,
        /// The first shard that differs.
        second: ShardId,
    },
    /// This node does not lead the shard. Also carries the cause, in its message, when no node can serve the shard.
    NotLeader {
        /// Where to go; its leader is 0 if not known.
        hint: Box<RouteHint>,
    },
    /// The route the request was sent by is out of date.
    StaleRoute {
        /// The shards that hold the range now.
        hint: Box<RouteHint>,
    },
    /// The shard has no leader that can reach a quorum now.
    NoLeader {
        /// The shard.
        shard: ShardId,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// The write was proposed, and the leader changed before its result was known.
    OutcomeUnknown {
        /// The shard.
        shard: ShardId,
        /// The minimum delay before a retry with the same session.
        retry_after: Duration,
    },
    /// The write's sequence number is stale: the client had declared it finished (it may have been applied), or it was
    /// refused earlier (it was not). It will not be applied now.
    SessionStale {
        /// The request's sequence number.
        sequence: u64,
    },
    /// A queue, budget or rate limit is exhausted.
    Overloaded {
        /// The exhausted resource.
        queue: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// The node is read-only.
    ReadOnly {
        /// The problem with the node's disk.
        why: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// The timestamp of a snapshot read is not readable.
    SnapshotUnavailable {
        /// The requested timestamp.
        asked: u64,
        /// The cause: compacted, in the future, or a keyspace without retention.
        why: String,
    },
    /// The object has changed since the caller read it.
    Conflict {
        /// The object, such as "shard 7".
        what: String,
        /// The version in the request.
        planned: u64,
        /// The current version.
        found: u64,
    },
    /// The operation was refused, for example because it would lose quorum or data.
    Refused {
        /// The reason.
        why: String,
        /// The value that forces the operation; empty if it cannot be forced.
        force: String,
    },
    /// The node is starting, is stopping, or has not yet joined.
    NotReady {
        /// The reason.
        why: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// A bug or data corruption. The node's log has details.
    Internal {
        /// A one-line explanation.
        why: String,
        /// Whether the write may have been applied.
        outcome: Outcome,
    },
    /// An error outside this enum: from the transport, from a proxy, or with a newer reason.
    Foreign {
        /// The gRPC status code.
        code: Code,
        /// The gRPC status message.
        message: String,
    },
}

/// Where a request should have gone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteHint {
    /// Absent if the node does not know the shard.
    pub shard: Option<pb::ShardRoute>,
    /// The shards that now hold the range the request named, if it was routed by an old epoch.
    pub current: Vec<pb::ShardRoute>,
    /// The node's original error, if this hint only carries it.
    received: Option<Box<Explained>>,
}

impl ServiceError {
    /// Returns the error for one invalid field.
    pub fn invalid(field: impl Into<String>, description: impl Into<String>) -> Self {
        wire::ServiceError::invalid(field, description).into()
    }

    /// Returns this error as the current type, which may gain variants, so match it with a wildcard arm. `Locked`,
    /// `ClockAhead` and `Yielded` are returned as `NotReady`, and `KeyspaceClosed` as `Refused`.
    #[must_use]
    pub fn latest(&self) -> Explained {
        self.clone().into()
    }

    /// Returns the reason code, which is the same in all clients; empty for an unknown error.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.latest().error.reason()
    }

    /// Its gRPC code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.latest().error.code()
    }

    /// Returns whether the failed write may have been applied. A foreign status carries no outcome; only the caller can
    /// know that such a request was never sent.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.latest().error.outcome()
    }

    /// Returns the minimum delay before a retry, or `None` if retrying does not help.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.latest().error.retry_after()
    }

    /// Where the request should have gone.
    #[must_use]
    pub fn route_hint(&self) -> Option<&RouteHint> {
        if let Self::NotLeader { hint } | Self::StaleRoute { hint } = self { Some(hint) } else { None }
    }

    /// Encodes the error as a reply inside a stream.
    #[must_use]
    pub fn to_failure(&self) -> pb::Failure {
        self.latest().to_failure()
    }

    /// The inverse of [`ServiceError::to_failure`].
    #[must_use]
    pub fn from_failure(failure: pb::Failure) -> Self {
        Explained::from_failure(failure).into()
    }

    /// The inverse of `Status::from(error)`.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        Explained::from_status(status).into()
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.latest().fmt(f)
    }
}

impl std::error::Error for ServiceError {}

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        error.latest().into()
    }
}

/// Keeps the cause only where it adds information: for an unavailable shard or a compacted position.
impl From<Explained> for ServiceError {
    fn from(received: Explained) -> Self {
        use wire::ServiceError as WireError;
        if matches!(received.error, WireError::PositionCollected { .. }) {
            return Self::Foreign { code: received.error.code(), message: received.to_string() };
        }
        // The outcome stays that of the original error, whichever variant carries it.
        let (WireError::NoLeader { .. } | WireError::NotLeader { .. } | WireError::OutcomeUnknown { .. }) =
            &received.error
        else {
            return received.error.into();
        };
        if received.cause.is_empty() {
            return received.error.into();
        }
        let shard = if let WireError::NoLeader { shard, .. } | WireError::OutcomeUnknown { shard, .. } = &received.error
        {
            Some(pb::ShardRoute { shard_id: shard.0, ..pb::ShardRoute::default() })
        } else {
            received.error.route_hint().and_then(|hint| hint.shard.clone())
        };
        Self::NotLeader { hint: Box::new(RouteHint { shard, current: vec![], received: Some(Box::new(received)) }) }
    }
}

impl From<pb::RouteHint> for RouteHint {
    fn from(pb::RouteHint { shard, current }: pb::RouteHint) -> Self {
        Self { shard, current, received: None }
    }
}

impl From<RouteHint> for pb::RouteHint {
    fn from(RouteHint { shard, current, .. }: RouteHint) -> Self {
        Self { shard, current }
    }
}

/// Maps each newer variant to the frozen variant that calls for the same handling, and keeps its message.
impl From<wire::ServiceError> for ServiceError {
    fn from(error: wire::ServiceError) -> Self {
        use wire::ServiceError as WireError;
        match error {
            WireError::Invalid { violations } => Self::Invalid { violations },
            WireError::DeadlineMissing => Self::DeadlineMissing,
            WireError::DeadlineExceeded { stage, outcome } => Self::DeadlineExceeded { stage, outcome },
            WireError::KeyspaceNotFound { name } => Self::KeyspaceNotFound { name },
            WireError::ShardNotFound { shard } => Self::ShardNotFound { shard },
            WireError::NotFound { what, name } => Self::NotFound { what, name },
            WireError::AlreadyExists { what, name } => Self::AlreadyExists { what, name },
            WireError::ClusterMismatch { ours, theirs } => Self::ClusterMismatch { ours, theirs },
            WireError::CursorMismatch => Self::CursorMismatch,
            WireError::CrossShard { first, second } => Self::CrossShard { first, second },
            WireError::NotLeader { hint } => Self::NotLeader { hint: Box::new((*hint).into()) },
            WireError::StaleRoute { hint } => Self::StaleRoute { hint: Box::new((*hint).into()) },
            WireError::NoLeader { shard, retry_after } => Self::NoLeader { shard, retry_after },
            WireError::OutcomeUnknown { shard, retry_after } => Self::OutcomeUnknown { shard, retry_after },
            WireError::SessionStale { sequence } => Self::SessionStale { sequence },
            WireError::Locked { retry_after, .. } | WireError::ClockAhead { retry_after, .. } => {
                Self::NotReady { why: error.to_string(), retry_after }
            }
            WireError::Yielded { .. } => Self::NotReady { why: error.to_string(), retry_after: Duration::ZERO },
            WireError::Overloaded { queue, retry_after } => Self::Overloaded { queue, retry_after },
            WireError::ReadOnly { why, retry_after } => Self::ReadOnly { why, retry_after },
            WireError::SnapshotUnavailable { asked, why } => Self::SnapshotUnavailable { asked, why },
            WireError::Conflict { what, planned, found } => Self::Conflict { what, planned, found },
            WireError::Refused { why, force } => Self::Refused { why, force },
            WireError::KeyspaceClosed { .. } => Self::Refused { why: error.to_string(), force: String::new() },
            WireError::NotReady { why, retry_after } => Self::NotReady { why, retry_after },
            WireError::Unauthenticated { .. }
            | WireError::PermissionDenied { .. }
            | WireError::PositionCollected { .. } => Self::Foreign { code: error.code(), message: error.to_string() },
            WireError::Internal { why, outcome } => Self::Internal { why, outcome },
            WireError::Foreign { code, message } => Self::Foreign { code, message },
        }
    }
}

impl From<ServiceError> for Explained {
    fn from(error: ServiceError) -> Self {
        use wire::ServiceError as WireError;
        let received = match error {
            ServiceError::NotLeader { hint } => match hint.received {
                Some(received) => return *received,
                None => WireError::NotLeader { hint: Box::new((*hint).into()) },
            },
            ServiceError::StaleRoute { hint } => WireError::StaleRoute { hint: Box::new((*hint).into()) },
            ServiceError::Invalid { violations } => WireError::Invalid { violations },
            ServiceError::DeadlineMissing => WireError::DeadlineMissing,
            ServiceError::DeadlineExceeded { stage, outcome } => WireError::DeadlineExceeded { stage, outcome },
            ServiceError::KeyspaceNotFound { name } => WireError::KeyspaceNotFound { name },
            ServiceError::ShardNotFound { shard } => WireError::ShardNotFound { shard },
            ServiceError::NotFound { what, name } => WireError::NotFound { what, name },
            ServiceError::AlreadyExists { what, name } => WireError::AlreadyExists { what, name },
            ServiceError::ClusterMismatch { ours, theirs } => WireError::ClusterMismatch { ours, theirs },
            ServiceError::CursorMismatch => WireError::CursorMismatch,
            ServiceError::CrossShard { first, second } => WireError::CrossShard { first, second },
            ServiceError::NoLeader { shard, retry_after } => WireError::NoLeader { shard, retry_after },
            ServiceError::OutcomeUnknown { shard, retry_after } => WireError::OutcomeUnknown { shard, retry_after },
            ServiceError::SessionStale { sequence } => WireError::SessionStale { sequence },
            ServiceError::Overloaded { queue, retry_after } => WireError::Overloaded { queue, retry_after },
            ServiceError::ReadOnly { why, retry_after } => WireError::ReadOnly { why, retry_after },
            ServiceError::SnapshotUnavailable { asked, why } => WireError::SnapshotUnavailable { asked, why },
            ServiceError::Conflict { what, planned, found } => WireError::Conflict { what, planned, found },
            ServiceError::Refused { why, force } => WireError::Refused { why, force },
            ServiceError::NotReady { why, retry_after } => WireError::NotReady { why, retry_after },
            ServiceError::Internal { why, outcome } => WireError::Internal { why, outcome },
            ServiceError::Foreign { code: Code::Unauthenticated, message: why } => WireError::Unauthenticated { why },
            ServiceError::Foreign { code: Code::PermissionDenied, message } => match message.split_once(MAY_NOT) {
                Some((who, what)) => WireError::PermissionDenied { who: who.to_owned(), what: what.to_owned() },
                None => WireError::Foreign { code: Code::PermissionDenied, message },
            },
            // The frozen enum does not carry the compaction timestamp.
            ServiceError::Foreign { code: Code::OutOfRange, message } => {
                let error = WireError::PositionCollected { since: 0 };
                let cause = message.strip_prefix(&format!("{error}; ")).unwrap_or_default();
                return error.because(cause);
            }
            ServiceError::Foreign { code, message } => WireError::Foreign { code, message },
        };
        received.into()
    }
}
