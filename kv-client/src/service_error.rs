//! What the cluster answers instead of a response, as programs match it.
//!
//! Programs match [`ServiceError`] without an arm for others and build it from literals, so it stays as it was released.
//! What nodes say grows, in kv-proto's types. Where that says more than a variant here has room for, the variant carries it.
//!
//! Invariants:
//! - no variant and no field is ever added to [`ServiceError`];
//! - [`ServiceError::latest`] is what the node said.
//!
//! Not here: the contract between client and node (kv-proto, errors); why a request failed for good (error).

use std::fmt;
use std::time::Duration;

use kv_proto::errors as wire;
use kv_proto::errors::{Explained, Outcome};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1 as pb;
use tonic::{Code, Status};

/// Between who is meant and what, in the text of a right that is missing.
const MAY_NOT: &str = " may not ";

/// Everything a node answers instead of a response.
#[derive(Clone, Debug, PartialEq)]
pub enum ServiceError {
    /// Fields of the request are at fault.
    Invalid {
        /// At least one.
        violations: Vec<wire::Violation>,
    },
    /// Neither `header.timeout_ms` nor `grpc-timeout` is there.
    DeadlineMissing,
    /// The deadline passed.
    DeadlineExceeded {
        /// Where it was: "queue", "propose", "read", "forward", "transport".
        stage: String,
        /// Whether it may have been applied.
        outcome: Outcome,
    },
    /// There is no such keyspace.
    KeyspaceNotFound {
        /// As asked.
        name: String,
    },
    /// There is no such shard.
    ShardNotFound {
        /// As asked.
        shard: ShardId,
    },
    /// There is no such node, action or other named thing.
    NotFound {
        /// "node", "action", ...
        what: String,
        /// As asked.
        name: String,
    },
    /// The name is taken.
    AlreadyExists {
        /// "keyspace", ...
        what: String,
        /// As asked.
        name: String,
    },
    /// The caller speaks of another cluster.
    ClusterMismatch {
        /// The id of this node's cluster.
        ours: String,
        /// The id in the request.
        theirs: String,
    },
    /// The cursor is damaged or of another scan.
    CursorMismatch,
    /// A batch names keys of several shards.
    CrossShard {
        /// The shard of the first key.
        first: ShardId,
        /// The first other one.
        second: ShardId,
    },
    /// Another replica leads the shard, or the shard is not on this node; or nobody serves it, and the text says why.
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
        /// Which.
        shard: ShardId,
        /// Least time until sending again may help.
        retry_after: Duration,
    },
    /// The entry was proposed and then lost sight of.
    OutcomeUnknown {
        /// Which.
        shard: ShardId,
        /// Least time until sending again, under the same session, may help.
        retry_after: Duration,
    },
    /// The write's sequence lies below what its client declared finished, which may have been applied; or it was refused
    /// before, which was not. Either way it is not applied any more.
    SessionStale {
        /// As sent.
        sequence: u64,
    },
    /// A queue or budget is full.
    Overloaded {
        /// Which one.
        queue: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    },
    /// The node takes no writes.
    ReadOnly {
        /// What is wrong with its disk.
        why: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    },
    /// The timestamp of a snapshot read is outside of what is kept.
    SnapshotUnavailable {
        /// As asked.
        asked: u64,
        /// Collected already, in the future, or a keyspace without retention.
        why: String,
    },
    /// Something changed since the caller looked.
    Conflict {
        /// "shard 7", ...
        what: String,
        /// As sent.
        planned: u64,
        /// As it is.
        found: u64,
    },
    /// It would lose quorum or data.
    Refused {
        /// What would be lost.
        why: String,
        /// The name that forces it; empty if nothing does.
        force: String,
    },
    /// The node starts, stops, or is not a member yet.
    NotReady {
        /// Which of these.
        why: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    },
    /// A bug, or damage; the node's log says more.
    Internal {
        /// In one line.
        why: String,
        /// Whether the write may have been applied.
        outcome: Outcome,
    },
    /// Not from this contract: the transport, a proxy, or a reason that came after this client.
    Foreign {
        /// As received.
        code: Code,
        /// As received.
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
    /// What the node said instead of this.
    told: Option<Box<Explained>>,
}

impl ServiceError {
    /// One field at fault.
    pub fn invalid(field: impl Into<String>, description: impl Into<String>) -> Self {
        wire::ServiceError::invalid(field, description).into()
    }

    /// All that the node said, in types that grow: end a match on them with an arm for others.
    #[must_use]
    pub fn latest(&self) -> Explained {
        self.clone().into()
    }

    /// Its reason, which programs of every language see; empty for [`ServiceError::Foreign`].
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.latest().error.reason()
    }

    /// Its gRPC code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.latest().error.code()
    }

    /// Whether a write that failed so may have been applied. A status from outside of the contract tells nothing,
    /// except that an unreachable server or a refused stream never saw the request: the caller knows that better.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.latest().error.outcome()
    }

    /// Least time until sending again may help; None if it does not help.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.latest().error.retry_after()
    }

    /// Where the request should have gone.
    #[must_use]
    pub fn route_hint(&self) -> Option<&RouteHint> {
        if let Self::NotLeader { hint } | Self::StaleRoute { hint } = self { Some(hint) } else { None }
    }

    /// As a reply inside a stream.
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

/// Only where nobody serves a shard does the cause say more than the error.
impl From<Explained> for ServiceError {
    fn from(told: Explained) -> Self {
        use wire::ServiceError as Told;
        if matches!(told.error, Told::PositionCollected { .. }) {
            return Self::Foreign { code: told.error.code(), message: told.to_string() };
        }
        // Its outcome is that of what was told, whichever variant carries it.
        let (Told::NoLeader { .. } | Told::NotLeader { .. } | Told::OutcomeUnknown { .. }) = &told.error else {
            return told.error.into();
        };
        if told.cause.is_empty() {
            return told.error.into();
        }
        let shard = if let Told::NoLeader { shard, .. } | Told::OutcomeUnknown { shard, .. } = &told.error {
            Some(pb::ShardRoute { shard_id: shard.0, ..pb::ShardRoute::default() })
        } else {
            told.error.route_hint().and_then(|hint| hint.shard.clone())
        };
        Self::NotLeader { hint: Box::new(RouteHint { shard, current: vec![], told: Some(Box::new(told)) }) }
    }
}

impl From<pb::RouteHint> for RouteHint {
    fn from(pb::RouteHint { shard, current }: pb::RouteHint) -> Self {
        Self { shard, current, told: None }
    }
}

impl From<RouteHint> for pb::RouteHint {
    fn from(RouteHint { shard, current, .. }: RouteHint) -> Self {
        Self { shard, current }
    }
}

/// A variant that came later becomes the one here that asks a program to do the same, with the new error's text.
impl From<wire::ServiceError> for ServiceError {
    fn from(error: wire::ServiceError) -> Self {
        use wire::ServiceError as Told;
        match error {
            Told::Invalid { violations } => Self::Invalid { violations },
            Told::DeadlineMissing => Self::DeadlineMissing,
            Told::DeadlineExceeded { stage, outcome } => Self::DeadlineExceeded { stage, outcome },
            Told::KeyspaceNotFound { name } => Self::KeyspaceNotFound { name },
            Told::ShardNotFound { shard } => Self::ShardNotFound { shard },
            Told::NotFound { what, name } => Self::NotFound { what, name },
            Told::AlreadyExists { what, name } => Self::AlreadyExists { what, name },
            Told::ClusterMismatch { ours, theirs } => Self::ClusterMismatch { ours, theirs },
            Told::CursorMismatch => Self::CursorMismatch,
            Told::CrossShard { first, second } => Self::CrossShard { first, second },
            Told::NotLeader { hint } => Self::NotLeader { hint: Box::new((*hint).into()) },
            Told::StaleRoute { hint } => Self::StaleRoute { hint: Box::new((*hint).into()) },
            Told::NoLeader { shard, retry_after } => Self::NoLeader { shard, retry_after },
            Told::OutcomeUnknown { shard, retry_after } => Self::OutcomeUnknown { shard, retry_after },
            Told::SessionStale { sequence } => Self::SessionStale { sequence },
            Told::Locked { retry_after, .. } | Told::ClockAhead { retry_after, .. } => {
                Self::NotReady { why: error.to_string(), retry_after }
            }
            Told::Yielded { .. } => Self::NotReady { why: error.to_string(), retry_after: Duration::ZERO },
            Told::Overloaded { queue, retry_after } => Self::Overloaded { queue, retry_after },
            Told::ReadOnly { why, retry_after } => Self::ReadOnly { why, retry_after },
            Told::SnapshotUnavailable { asked, why } => Self::SnapshotUnavailable { asked, why },
            Told::Conflict { what, planned, found } => Self::Conflict { what, planned, found },
            Told::Refused { why, force } => Self::Refused { why, force },
            Told::KeyspaceClosed { .. } => Self::Refused { why: error.to_string(), force: String::new() },
            Told::NotReady { why, retry_after } => Self::NotReady { why, retry_after },
            Told::Unauthenticated { .. } | Told::PermissionDenied { .. } | Told::PositionCollected { .. } => {
                Self::Foreign { code: error.code(), message: error.to_string() }
            }
            Told::Internal { why, outcome } => Self::Internal { why, outcome },
            Told::Foreign { code, message } => Self::Foreign { code, message },
        }
    }
}

impl From<ServiceError> for Explained {
    fn from(error: ServiceError) -> Self {
        use wire::ServiceError as Told;
        let told = match error {
            ServiceError::NotLeader { hint } => match hint.told {
                Some(told) => return *told,
                None => Told::NotLeader { hint: Box::new((*hint).into()) },
            },
            ServiceError::StaleRoute { hint } => Told::StaleRoute { hint: Box::new((*hint).into()) },
            ServiceError::Invalid { violations } => Told::Invalid { violations },
            ServiceError::DeadlineMissing => Told::DeadlineMissing,
            ServiceError::DeadlineExceeded { stage, outcome } => Told::DeadlineExceeded { stage, outcome },
            ServiceError::KeyspaceNotFound { name } => Told::KeyspaceNotFound { name },
            ServiceError::ShardNotFound { shard } => Told::ShardNotFound { shard },
            ServiceError::NotFound { what, name } => Told::NotFound { what, name },
            ServiceError::AlreadyExists { what, name } => Told::AlreadyExists { what, name },
            ServiceError::ClusterMismatch { ours, theirs } => Told::ClusterMismatch { ours, theirs },
            ServiceError::CursorMismatch => Told::CursorMismatch,
            ServiceError::CrossShard { first, second } => Told::CrossShard { first, second },
            ServiceError::NoLeader { shard, retry_after } => Told::NoLeader { shard, retry_after },
            ServiceError::OutcomeUnknown { shard, retry_after } => Told::OutcomeUnknown { shard, retry_after },
            ServiceError::SessionStale { sequence } => Told::SessionStale { sequence },
            ServiceError::Overloaded { queue, retry_after } => Told::Overloaded { queue, retry_after },
            ServiceError::ReadOnly { why, retry_after } => Told::ReadOnly { why, retry_after },
            ServiceError::SnapshotUnavailable { asked, why } => Told::SnapshotUnavailable { asked, why },
            ServiceError::Conflict { what, planned, found } => Told::Conflict { what, planned, found },
            ServiceError::Refused { why, force } => Told::Refused { why, force },
            ServiceError::NotReady { why, retry_after } => Told::NotReady { why, retry_after },
            ServiceError::Internal { why, outcome } => Told::Internal { why, outcome },
            ServiceError::Foreign { code: Code::Unauthenticated, message: why } => Told::Unauthenticated { why },
            ServiceError::Foreign { code: Code::PermissionDenied, message } => match message.split_once(MAY_NOT) {
                Some((who, what)) => Told::PermissionDenied { who: who.to_owned(), what: what.to_owned() },
                None => Told::Foreign { code: Code::PermissionDenied, message },
            },
            // Since when changes are known is lost on the way.
            ServiceError::Foreign { code: Code::OutOfRange, message } => {
                let error = Told::PositionCollected { since: 0 };
                let cause = message.strip_prefix(&format!("{error}; ")).unwrap_or_default();
                return error.because(cause);
            }
            ServiceError::Foreign { code, message } => Told::Foreign { code, message },
        };
        told.into()
    }
}
