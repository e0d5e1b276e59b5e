//! The one error contract: [`ServiceError`], what became of a write that failed so, and whether to send it again.
//!
//! Not here: its form on the wire (wire); what to do about an error (kv-client, retry).

mod wire;

use std::fmt;
use std::time::Duration;

use tonic::Code;

use crate::ids::ShardId;
use crate::pb::v1::RouteHint;

use self::wire::{Details, Field, ReadField};

pub use self::wire::{DOMAIN, HEADERS_BYTES_MAX};

/// What became of a write that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It was not applied and never will be.
    NotApplied,
    /// It may be applied, now or later; only its session tells.
    Unknown,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotApplied => "NOT_APPLIED",
            Self::Unknown => "UNKNOWN",
        })
    }
}

/// One field at fault and what it must be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {description}")]
pub struct Violation {
    /// Path of the field, as in `header.session.client_id`.
    pub field: String,
    /// What is wrong and which limit applies.
    pub description: String,
}

/// Where sending a request again may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Nowhere: the same request fails again.
    Never,
    /// At the same node.
    Here,
    /// At the same node, but as another write: this one will never be applied.
    Anew,
    /// At another replica.
    Elsewhere,
    /// Where newly fetched routes say.
    Refresh,
}

impl Retry {
    /// Whether sending the same request again may help.
    #[must_use]
    pub fn helps(self) -> bool {
        match self {
            Self::Never | Self::Anew => false,
            Self::Here | Self::Elsewhere | Self::Refresh => true,
        }
    }
}

/// What the table says of an error.
struct Row {
    code: Code,
    reason: &'static str,
    outcome: Outcome,
    retry: Retry,
}

/// The table of errors: a row gives a variant with its message and fields, and behind the arrow its gRPC code, its reason, what
/// became of a write that failed so, and where sending it again may help. A field of type [`Outcome`] or [`Duration`] says for itself what
/// became of the write, or how long to wait. Fields travel under their names: see [`wire`].
macro_rules! errors {
    ($(
        $(#[$about:meta])*
        $name:ident $({ $($(#[$about_field:meta])* $field:ident: $type:ty,)+ })?
            => $code:ident, $reason:literal, $outcome:ident, $retry:ident;
    )+) => {
        /// Everything a node answers instead of a response.
        #[derive(Clone, Debug, PartialEq, thiserror::Error)]
        pub enum ServiceError {
            $($(#[$about])* $name $({ $($(#[$about_field])* $field: $type,)+ })?,)+
            /// Not from this contract: the transport, a proxy, or an unknown reason.
            #[error("{message} ({})", code_name(*code))]
            Foreign {
                /// As received.
                code: Code,
                /// As received.
                message: String,
            },
        }

        /// Every reason, in the order of the variants.
        pub const REASONS: [&str; [$($reason),+].len()] = [$($reason),+];

        impl ServiceError {
            fn row(&self) -> Row {
                match self {
                    $(Self::$name { .. } => Row {
                        code: Code::$code,
                        reason: $reason,
                        outcome: Outcome::$outcome,
                        retry: Retry::$retry,
                    },)+
                    Self::Foreign { code, .. } => Row {
                        code: *code,
                        reason: "",
                        outcome: Outcome::Unknown,
                        retry: if *code == Code::Unavailable { Retry::Elsewhere } else { Retry::Never },
                    },
                }
            }

            /// Its fields with their names.
            fn fields(&self) -> Vec<(&'static str, &dyn Field)> {
                match self {
                    $(Self::$name $({ $($field,)+ })? => vec![$($((stringify!($field), $field as &dyn Field),)+)?],)+
                    Self::Foreign { .. } => Vec::new(),
                }
            }

            /// The error of a reason, with the fields that came; None if it is not known or one is missing.
            fn told(reason: &str, details: &Details<'_>) -> Option<Self> {
                Some(match reason {
                    $($reason => Self::$name $({ $($field: ReadField::read(details, stringify!($field))?,)+ })?,)+
                    _ => return None,
                })
            }
        }
    };
}

errors! {
    /// Fields of the request are at fault.
    #[error("invalid request: {}", join(violations))]
    Invalid {
        /// At least one.
        violations: Vec<Violation>,
    } => InvalidArgument, "INVALID_REQUEST", NotApplied, Never;

    /// Neither `header.timeout_ms` nor `grpc-timeout` is there.
    #[error("the request has no deadline: set header.timeout_ms or grpc-timeout (at most 60 s)")]
    DeadlineMissing => InvalidArgument, "DEADLINE_MISSING", NotApplied, Never;

    /// The deadline passed.
    #[error("deadline passed while the request was in {stage}")]
    DeadlineExceeded {
        /// Where it was: "queue", "propose", "read", "forward", "transport".
        stage: String,
        /// Whether it may have been applied.
        outcome: Outcome,
    } => DeadlineExceeded, "DEADLINE_EXCEEDED", Unknown, Elsewhere;

    /// There is no such keyspace.
    #[error("keyspace {name:?} does not exist")]
    KeyspaceNotFound {
        /// As asked.
        name: String,
    } => NotFound, "KEYSPACE_NOT_FOUND", NotApplied, Never;

    /// There is no such shard.
    #[error("shard {shard} does not exist")]
    ShardNotFound {
        /// As asked.
        shard: ShardId,
    } => NotFound, "SHARD_NOT_FOUND", NotApplied, Refresh;

    /// There is no such node, action or other named thing.
    #[error("{what} {name} does not exist")]
    NotFound {
        /// "node", "action", ...
        what: String,
        /// As asked.
        name: String,
    } => NotFound, "NOT_FOUND", NotApplied, Never;

    /// The name is taken.
    #[error("{name:?} already exists, as a {what}")]
    AlreadyExists {
        /// "keyspace", ...
        what: String,
        /// As asked.
        name: String,
    } => AlreadyExists, "ALREADY_EXISTS", NotApplied, Never;

    /// The caller speaks of another cluster.
    #[error("this is cluster {ours}, the request is for cluster {theirs}")]
    ClusterMismatch {
        /// The id of this node's cluster.
        ours: String,
        /// The id in the request.
        theirs: String,
    } => FailedPrecondition, "CLUSTER_MISMATCH", NotApplied, Never;

    /// The cursor is damaged or of another scan.
    #[error("the cursor does not belong to this scan: begin again without one")]
    CursorMismatch => InvalidArgument, "CURSOR_MISMATCH", NotApplied, Never;

    /// A request names keys of several shards that takes those of one: reads, and in clusters below feature level
    /// [`crate::levels::TRANSACTIONS`] also batches of writes.
    #[error(
        "the batch names keys of shards {first} and {second}: split it, or give keys that belong together a common hash tag in a hash keyspace; writes may span shards once the cluster is at feature level 4"
    )]
    CrossShard {
        /// The shard of the first key.
        first: ShardId,
        /// The first other one.
        second: ShardId,
    } => InvalidArgument, "CROSS_SHARD", NotApplied, Never;

    /// Another replica leads the shard, or the shard is not on this node.
    #[error("shard {} is not led by the node that was asked", hint_shard(hint))]
    NotLeader {
        /// Where to go; its leader is 0 if not known.
        hint: Box<RouteHint>,
    } => Unavailable, "NOT_LEADER", NotApplied, Elsewhere;

    /// The route the request was sent by is out of date.
    #[error("the route to shard {} is stale", hint_shard(hint))]
    StaleRoute {
        /// The shards that hold the range now.
        hint: Box<RouteHint>,
    } => FailedPrecondition, "STALE_ROUTE", NotApplied, Refresh;

    /// The shard has no leader that can reach a quorum now.
    #[error("shard {shard} has no leader now")]
    NoLeader {
        /// Which.
        shard: ShardId,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => Unavailable, "NO_LEADER", NotApplied, Elsewhere;

    /// The entry was proposed and then lost sight of.
    #[error("shard {shard} changed its leader while the write was in flight: it may or may not be applied")]
    OutcomeUnknown {
        /// Which.
        shard: ShardId,
        /// Least time until sending again, under the same session, may help.
        retry_after: Duration,
    } => Unavailable, "OUTCOME_UNKNOWN", Unknown, Elsewhere;

    /// The write's sequence lies below what its client declared finished, which may have been applied; or it was refused
    /// before, which was not. Either way it is not applied any more.
    #[error("sequence {sequence} of this client was finished or refused before: it is not applied any more")]
    SessionStale {
        /// As sent.
        sequence: u64,
    } => Aborted, "SESSION_STALE", Unknown, Never;

    /// A transaction over several shards has locked a key, and did not end in time.
    #[error("a key in shard {shard} is locked by a transaction that has not ended")]
    Locked {
        /// Which.
        shard: ShardId,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => Unavailable, "LOCKED", NotApplied, Here;

    /// The transaction was given up, since another one waited for it or its coordinator was gone. It is not applied under this
    /// sequence any more.
    #[error("the transaction was given up for another one: send it again under a new sequence")]
    Yielded {
        /// When it was tried first, for `header.began` of the next try: older ones go first.
        began: u64,
    } => Aborted, "YIELDED", NotApplied, Anew;

    /// A shard's commits are so far ahead of the clock of the node that was asked that its time must not spread to other shards.
    #[error("the timestamps of shard {shard} are further ahead than clocks may differ: no transaction over several shards until then")]
    ClockAhead {
        /// Which.
        shard: ShardId,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => Unavailable, "CLOCK_AHEAD", NotApplied, Here;

    /// A queue or budget is full.
    #[error("{queue} is full: wait and send again")]
    Overloaded {
        /// Which one.
        queue: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => ResourceExhausted, "OVERLOADED", NotApplied, Here;

    /// The node takes no writes.
    #[error("the node is read-only: {why}")]
    ReadOnly {
        /// What is wrong with its disk.
        why: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => ResourceExhausted, "READ_ONLY", NotApplied, Elsewhere;

    /// The timestamp of a snapshot read is outside of what is kept.
    #[error("snapshot timestamp {asked} is not readable: {why}")]
    SnapshotUnavailable {
        /// As asked.
        asked: u64,
        /// Collected already, in the future, or a keyspace without retention.
        why: String,
    } => OutOfRange, "SNAPSHOT_UNAVAILABLE", NotApplied, Never;

    /// A watch was to go on where nobody knows any more what came after.
    #[error("what changed after this position is not known any more: begin a new watch or reset the consumer, then read the keys")]
    PositionCollected {
        /// From when on it is known, as a timestamp.
        since: u64,
    } => OutOfRange, "POSITION_COLLECTED", NotApplied, Never;

    /// Something changed since the caller looked.
    #[error("{what} is at epoch {found}, the request was planned from {planned}: look again")]
    Conflict {
        /// "shard 7", ...
        what: String,
        /// As sent.
        planned: u64,
        /// As it is.
        found: u64,
    } => Aborted, "CONFLICT", NotApplied, Never;

    /// It would lose quorum or data.
    #[error("refused: {why}{}", force_advice(force))]
    Refused {
        /// What would be lost.
        why: String,
        /// The name that forces it; empty if nothing does.
        force: String,
    } => FailedPrecondition, "REFUSED", NotApplied, Never;

    /// The keyspace is tied to one of another cluster, and takes no writes of this caller.
    #[error("keyspace {name:?} takes no writes: {why}")]
    KeyspaceClosed {
        /// Its name.
        name: String,
        /// Which cluster takes them, and what to do.
        why: String,
    } => FailedPrecondition, "KEYSPACE_CLOSED", NotApplied, Never;

    /// The node starts, stops, or is not a member yet.
    #[error("the node is not ready: {why}")]
    NotReady {
        /// Which of these.
        why: String,
        /// Least time until sending again may help.
        retry_after: Duration,
    } => Unavailable, "NOT_READY", NotApplied, Elsewhere;

    /// The caller does not say who it is, or not in a way that holds.
    #[error("{why}")]
    Unauthenticated {
        /// What is missing or wrong, and what to do.
        why: String,
    } => Unauthenticated, "UNAUTHENTICATED", NotApplied, Never;

    /// The caller is known, and may not do this.
    #[error("{who} may not {what}")]
    PermissionDenied {
        /// As in `user "ann"`.
        who: String,
        /// As in `write this key of keyspace "orders"`.
        what: String,
    } => PermissionDenied, "PERMISSION_DENIED", NotApplied, Never;

    /// A bug, or damage; the node's log says more.
    #[error("internal error: {why}")]
    Internal {
        /// In one line.
        why: String,
        /// Whether the write may have been applied.
        outcome: Outcome,
    } => Internal, "INTERNAL", Unknown, Elsewhere;
}

/// An error with what its node knows of the cause, which travels beside it: reason, outcome and all else are as without.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{}", with_cause(error, cause))]
#[non_exhaustive]
pub struct Explained {
    /// What failed.
    pub error: ServiceError,
    /// Why, in a sentence, as in "shard 2 has no quorum: nodes 1 and 2 do not answer node 3"; empty if that is not known.
    pub cause: String,
}

impl From<ServiceError> for Explained {
    fn from(error: ServiceError) -> Self {
        Self { error, cause: String::new() }
    }
}

impl ServiceError {
    /// One field at fault.
    pub fn invalid(field: impl Into<String>, description: impl Into<String>) -> Self {
        Self::Invalid { violations: vec![Violation { field: field.into(), description: description.into() }] }
    }

    /// The same, told with its cause.
    #[must_use]
    pub fn because(self, cause: impl Into<String>) -> Explained {
        Explained { error: self, cause: cause.into() }
    }

    /// Its reason in [`REASONS`]; empty for [`ServiceError::Foreign`].
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.row().reason
    }

    /// Its gRPC code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.row().code
    }

    /// Where sending the request again may help.
    #[must_use]
    pub fn retry(&self) -> Retry {
        self.row().retry
    }

    /// Whether a write that failed so may have been applied. A status from outside of the contract tells nothing,
    /// except that an unreachable server or a refused stream never saw the request: the caller knows that better.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.fields().into_iter().find_map(|(_, field)| field.outcome()).unwrap_or(self.row().outcome)
    }

    /// Least time until sending again may help; None if it does not help.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.fields().into_iter().find_map(|(_, field)| field.retry_after())
    }

    /// Where the request should have gone.
    #[must_use]
    pub fn route_hint(&self) -> Option<&RouteHint> {
        if let Self::NotLeader { hint } | Self::StaleRoute { hint } = self { Some(hint) } else { None }
    }
}

/// That a shard has no leader, or had another one, says less than why.
fn with_cause(error: &ServiceError, cause: &str) -> String {
    if cause.is_empty() {
        error.to_string()
    } else if matches!(error, ServiceError::NoLeader { .. } | ServiceError::OutcomeUnknown { .. }) {
        cause.to_owned()
    } else {
        format!("{error}; {cause}")
    }
}

fn join(violations: &[Violation]) -> String {
    violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn hint_shard(hint: &RouteHint) -> u64 {
    hint.shard.as_ref().map_or(0, |shard| shard.shard_id)
}

fn force_advice(force: &str) -> String {
    if force.is_empty() { String::new() } else { format!(" (to do it all the same: --force {force})") }
}

fn code_name(code: Code) -> &'static str {
    code.description()
}
