//! The error contract between nodes and clients. Each [`ServiceError`] has a stable reason, states whether a failed
//! write may have been applied, and states whether a retry can help.
//!
//! Not here: the wire encoding (wire); the retry policy (kv-client, retry).

mod wire;

use std::fmt;
use std::time::Duration;

use tonic::Code;

use crate::ids::ShardId;
use crate::pb::v1::RouteHint;

use self::wire::{Details, Field, ReadField};

pub use self::wire::{DOMAIN, HEADERS_BYTES_MAX};

/// Whether a failed write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may be applied later. Only a retry with the same session can determine
    /// which.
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

/// An invalid field of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {description}")]
pub struct Violation {
    /// Path of the field, as in `header.session.client_id`.
    pub field: String,
    /// The problem, including any limit that was exceeded.
    pub description: String,
}

/// Whether and where to retry a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry: the same request would fail again.
    Never,
    /// Retry on the same node.
    Here,
    /// Retry on the same node with a new sequence. The old sequence will never be applied.
    Anew,
    /// Retry on another replica.
    Elsewhere,
    /// Refresh the routes, then retry.
    Refresh,
}

impl Retry {
    /// The preferred name of [`Retry::Anew`]. It also works as a pattern.
    pub const NEW_SEQUENCE: Self = Self::Anew;

    /// Returns whether retrying the unchanged request may help.
    #[must_use]
    pub fn helps(self) -> bool {
        match self {
            Self::Never | Self::Anew => false,
            Self::Here | Self::Elsewhere | Self::Refresh => true,
        }
    }
}

/// The fixed properties of an error variant.
struct ErrorProperties {
    code: Code,
    reason: &'static str,
    outcome: Outcome,
    retry: Retry,
}

/// Defines [`ServiceError`] from a table. Each row has a variant with its message and fields, then, after the arrow,
/// its gRPC code, reason, [`Outcome`] and [`Retry`]. A field of type [`Outcome`] overrides the row's outcome, and a
/// field of type [`Duration`] is the retry delay. Field names are part of the wire format: see [`wire`].
macro_rules! errors {
    ($(
        $(#[$about:meta])*
        $name:ident $({ $($(#[$about_field:meta])* $field:ident: $type:ty,)+ })?
            => $code:ident, $reason:literal, $outcome:ident, $retry:ident;
    )+) => {
        /// An error returned by a node.
        #[derive(Clone, Debug, PartialEq, thiserror::Error)]
        pub enum ServiceError {
            $($(#[$about])* $name $({ $($(#[$about_field])* $field: $type,)+ })?,)+
            /// An error outside this contract: from the transport or a proxy, or with an unknown reason.
            #[error("{message} ({})", code_name(*code))]
            Foreign {
                /// The received gRPC code.
                code: Code,
                /// The received message.
                message: String,
            },
        }

        /// Every reason, in the order of the variants.
        pub const REASONS: [&str; [$($reason),+].len()] = [$($reason),+];

        impl ServiceError {
            fn properties(&self) -> ErrorProperties {
                match self {
                    $(Self::$name { .. } => ErrorProperties {
                        code: Code::$code,
                        reason: $reason,
                        outcome: Outcome::$outcome,
                        retry: Retry::$retry,
                    },)+
                    Self::Foreign { code, .. } => ErrorProperties {
                        code: *code,
                        reason: "",
                        outcome: Outcome::Unknown,
                        retry: if *code == Code::Unavailable { Retry::Elsewhere } else { Retry::Never },
                    },
                }
            }

            /// Returns the variant's fields with their names.
            fn fields(&self) -> Vec<(&'static str, &dyn Field)> {
                match self {
                    $(Self::$name $({ $($field,)+ })? => vec![$($((stringify!($field), $field as &dyn Field),)+)?],)+
                    Self::Foreign { .. } => Vec::new(),
                }
            }

            /// Decodes an error. Returns `None` if the reason is unknown or a field is missing.
            fn from_details(reason: &str, details: &Details<'_>) -> Option<Self> {
                Some(match reason {
                    $($reason => Self::$name $({ $($field: ReadField::read(details, stringify!($field))?,)+ })?,)+
                    _ => return None,
                })
            }
        }
    };
}

errors! {
    /// The request has invalid fields.
    #[error("invalid request: {}", join(violations))]
    Invalid {
        /// The invalid fields; never empty.
        violations: Vec<Violation>,
    } => InvalidArgument, "INVALID_REQUEST", NotApplied, Never;

    /// The request sets neither `header.timeout_ms` nor `grpc-timeout`.
    #[error("the request has no deadline: set header.timeout_ms or grpc-timeout (at most 60 s)")]
    DeadlineMissing => InvalidArgument, "DEADLINE_MISSING", NotApplied, Never;

    /// The deadline passed.
    #[error("deadline passed while the request {}", describe_stage(stage))]
    DeadlineExceeded {
        /// The stage that the request had reached: "queue", "propose", "read", "forward" or "transport".
        stage: String,
        /// Whether the write may have been applied.
        outcome: Outcome,
    } => DeadlineExceeded, "DEADLINE_EXCEEDED", Unknown, Elsewhere;

    /// There is no such keyspace.
    #[error("keyspace {name:?} does not exist")]
    KeyspaceNotFound {
        /// The requested name.
        name: String,
    } => NotFound, "KEYSPACE_NOT_FOUND", NotApplied, Never;

    /// There is no such shard.
    #[error("shard {shard} does not exist")]
    ShardNotFound {
        /// The requested shard.
        shard: ShardId,
    } => NotFound, "SHARD_NOT_FOUND", NotApplied, Refresh;

    /// A node, action or other named resource does not exist.
    #[error("{what} {name} does not exist")]
    NotFound {
        /// The kind of resource, such as "node" or "action".
        what: String,
        /// The requested name.
        name: String,
    } => NotFound, "NOT_FOUND", NotApplied, Never;

    /// The name is taken.
    #[error("{name:?} already exists, as a {what}")]
    AlreadyExists {
        /// The kind of resource, such as "keyspace".
        what: String,
        /// The requested name.
        name: String,
    } => AlreadyExists, "ALREADY_EXISTS", NotApplied, Never;

    /// The request is addressed to another cluster.
    #[error("this is cluster {ours}, the request is for cluster {theirs}")]
    ClusterMismatch {
        /// The id of this node's cluster.
        ours: String,
        /// The id in the request.
        theirs: String,
    } => FailedPrecondition, "CLUSTER_MISMATCH", NotApplied, Never;

    /// The cursor is corrupt or belongs to another scan.
    #[error("the cursor does not belong to this scan: restart the scan without a cursor")]
    CursorMismatch => InvalidArgument, "CURSOR_MISMATCH", NotApplied, Never;

    /// A single-shard request has keys in several shards. Applies to batch reads and, below feature level
    /// [`crate::levels::TRANSACTIONS`], to batch writes.
    #[error(
        "the batch names keys of shards {first} and {second}: split it, or give keys that belong together a common hash tag in a hash keyspace; writes may span shards once the cluster is at feature level 4"
    )]
    CrossShard {
        /// The shard of the first key.
        first: ShardId,
        /// The shard of the first key that is not in `first`.
        second: ShardId,
    } => InvalidArgument, "CROSS_SHARD", NotApplied, Never;

    /// Another replica leads the shard, or the shard is not on this node.
    #[error("shard {} is not led by the node that received the request", hint_shard(hint))]
    NotLeader {
        /// The shard's route. Its leader is 0 if unknown.
        hint: Box<RouteHint>,
    } => Unavailable, "NOT_LEADER", NotApplied, Elsewhere;

    /// The client's route is out of date.
    #[error("the route to shard {} is stale", hint_shard(hint))]
    StaleRoute {
        /// The shards that hold the range now.
        hint: Box<RouteHint>,
    } => FailedPrecondition, "STALE_ROUTE", NotApplied, Refresh;

    /// The shard has no leader that can reach a quorum now.
    #[error("shard {shard} has no leader now")]
    NoLeader {
        /// The affected shard.
        shard: ShardId,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => Unavailable, "NO_LEADER", NotApplied, Elsewhere;

    /// The write was proposed, but the node could not learn whether it was committed.
    #[error("shard {shard} changed its leader while the write was in flight: it may or may not be applied")]
    OutcomeUnknown {
        /// The affected shard.
        shard: ShardId,
        /// The minimum delay before a retry, which must use the same session.
        retry_after: Duration,
    } => Unavailable, "OUTCOME_UNKNOWN", Unknown, Elsewhere;

    /// The client already declared this sequence finished, or the shard has evicted its reply. An earlier attempt may
    /// have been applied, but this one is not.
    #[error("sequence {sequence} of this client was already finished or refused, and can no longer be applied")]
    SessionStale {
        /// The sequence in the request.
        sequence: u64,
    } => Aborted, "SESSION_STALE", Unknown, Never;

    /// A cross-shard transaction holds a lock on a key and was not resolved in time.
    #[error("a key in shard {shard} is locked by a transaction that is still in progress")]
    Locked {
        /// The affected shard.
        shard: ShardId,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => Unavailable, "LOCKED", NotApplied, Here;

    /// The transaction was aborted because another transaction was waiting for it, its coordinator failed or its shards
    /// changed, or an earlier attempt of the write was refused. It will never be applied under this sequence.
    #[error(
        "the write was aborted for another transaction or by a change of its shards, or was refused earlier: retry \
         with a new sequence"
    )]
    Yielded {
        /// The timestamp of the first attempt. Pass it as `header.began` when retrying, because older transactions have
        /// priority.
        began: u64,
    } => Aborted, "YIELDED", NotApplied, Anew;

    /// A shard's commit timestamps are so far ahead of this node's clock that they must not propagate to other shards.
    #[error("the timestamps of shard {shard} are ahead by more than the maximum clock offset: cross-shard \
     transactions are unavailable until the clocks catch up")]
    ClockAhead {
        /// The affected shard.
        shard: ShardId,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => Unavailable, "CLOCK_AHEAD", NotApplied, Here;

    /// A queue or budget is full, or a tenant exceeded a quota (see [`ServiceError::quota_exceeded`]).
    #[error("{}", overloaded_message(queue))]
    Overloaded {
        /// The exhausted resource, as a noun phrase.
        queue: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => ResourceExhausted, "OVERLOADED", NotApplied, Here;

    /// The node rejects writes.
    #[error("the node is read-only: {why}")]
    ReadOnly {
        /// The problem with the node's disk.
        why: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => ResourceExhausted, "READ_ONLY", NotApplied, Elsewhere;

    /// The timestamp of a snapshot read is outside the retained history.
    #[error("snapshot timestamp {asked} is not readable: {why}")]
    SnapshotUnavailable {
        /// The requested timestamp.
        asked: u64,
        /// The cause: the timestamp is compacted or in the future, or the keyspace has no retention.
        why: String,
    } => OutOfRange, "SNAPSHOT_UNAVAILABLE", NotApplied, Never;

    /// A watch cannot resume, because the changes after its position have been compacted.
    #[error("the changes after this position are compacted or unavailable: start a new watch or reset the consumer, \
     then read the keys. A keyspace keeps changes for its retention, or else for at most a minute")]
    PositionCollected {
        /// The timestamp from which changes are available.
        since: u64,
    } => OutOfRange, "POSITION_COLLECTED", NotApplied, Never;

    /// The resource has changed since the caller read it.
    #[error("{what} is at epoch {found}, but the request expected epoch {planned}: check its current state and retry")]
    Conflict {
        /// The resource, such as "shard 7".
        what: String,
        /// The epoch in the request.
        planned: u64,
        /// The current epoch.
        found: u64,
    } => Aborted, "CONFLICT", NotApplied, Never;

    /// A safety check failed: the operation would lose quorum or data.
    #[error("refused: {why}{}", force_advice(force))]
    Refused {
        /// The risk that the check found.
        why: String,
        /// The `--force` value that overrides the check; empty if it cannot be overridden.
        force: String,
    } => FailedPrecondition, "REFUSED", NotApplied, Never;

    /// The keyspace has a replication link to another cluster and rejects this caller's writes.
    #[error("keyspace {name:?} does not accept writes: {why}")]
    KeyspaceClosed {
        /// The keyspace name.
        name: String,
        /// Names the cluster that accepts writes, and the remedy.
        why: String,
    } => FailedPrecondition, "KEYSPACE_CLOSED", NotApplied, Never;

    /// The node is starting, is stopping, or has not joined a cluster yet.
    #[error("the node is not ready: {why}")]
    NotReady {
        /// The node's current state.
        why: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    } => Unavailable, "NOT_READY", NotApplied, Elsewhere;

    /// The caller's credentials are missing or invalid.
    #[error("{why}")]
    Unauthenticated {
        /// The problem and its remedy.
        why: String,
    } => Unauthenticated, "UNAUTHENTICATED", NotApplied, Never;

    /// The caller is authenticated but lacks a permission. kv-client splits the message at " may not ".
    #[error("{who} may not {what}")]
    PermissionDenied {
        /// The caller, such as `user "ann"`.
        who: String,
        /// The denied operation, such as `write this key of keyspace "orders"`.
        what: String,
    } => PermissionDenied, "PERMISSION_DENIED", NotApplied, Never;

    /// A bug or data corruption. The node's log has the details.
    #[error("internal error: {why}")]
    Internal {
        /// A one-line description.
        why: String,
        /// Whether the write may have been applied.
        outcome: Outcome,
    } => Internal, "INTERNAL", Unknown, Elsewhere;
}

/// An error together with the node's diagnosis of its cause. The cause changes only the message, not the reason or
/// outcome.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{}", with_cause(error, cause))]
#[non_exhaustive]
pub struct Explained {
    /// The error.
    pub error: ServiceError,
    /// A sentence such as "shard 2 has no quorum: nodes 1 and 2 do not answer node 3"; empty if the cause is unknown.
    pub cause: String,
}

impl From<ServiceError> for Explained {
    fn from(error: ServiceError) -> Self {
        Self { error, cause: String::new() }
    }
}

/// Says what a request does at a stage of [`ServiceError::DeadlineExceeded`].
fn describe_stage(stage: &str) -> String {
    let known = match stage {
        "queue" => "waited in a queue",
        "propose" => "waited for a majority to commit it",
        "read" => "waited for its read",
        "forward" => "waited for the node that it was forwarded to",
        "transport" => "waited for a response",
        other => return format!("was in {other}"),
    };
    known.to_owned()
}

impl ServiceError {
    /// Returns an [`Invalid`](Self::Invalid) error for one field.
    pub fn invalid(field: impl Into<String>, description: impl Into<String>) -> Self {
        Self::Invalid { violations: vec![Violation { field: field.into(), description: description.into() }] }
    }

    /// Returns an [`Overloaded`](Self::Overloaded) error for a tenant limit, which is displayed as `message` alone.
    pub fn quota_exceeded(message: impl fmt::Display, retry_after: Duration) -> Self {
        Self::Overloaded { queue: format!("{QUOTA_PREFIX}{message})"), retry_after }
    }

    /// Returns whether the node itself is overloaded, as opposed to a client that has exceeded its own limit.
    #[must_use]
    pub fn is_node_overload(&self) -> bool {
        matches!(self, Self::Overloaded { queue, .. } if !queue.starts_with(QUOTA_PREFIX))
    }

    /// Attaches a cause to this error.
    #[must_use]
    pub fn because(self, cause: impl Into<String>) -> Explained {
        Explained { error: self, cause: cause.into() }
    }

    /// Returns the reason, one of [`REASONS`]; empty for [`ServiceError::Foreign`].
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.properties().reason
    }

    /// Returns the gRPC status code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.properties().code
    }

    /// Returns whether and where to retry.
    #[must_use]
    pub fn retry(&self) -> Retry {
        self.properties().retry
    }

    /// Returns whether a write that failed with this error may have been applied. Always unknown for
    /// [`ServiceError::Foreign`], although the caller may know that the request was never sent.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.fields().into_iter().find_map(|(_, field)| field.outcome()).unwrap_or(self.properties().outcome)
    }

    /// Returns the minimum delay before a retry, or `None` if retrying does not help.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.fields().into_iter().find_map(|(_, field)| field.retry_after())
    }

    /// Returns the correct route, if the request was misrouted.
    #[must_use]
    pub fn route_hint(&self) -> Option<&RouteHint> {
        if let Self::NotLeader { hint } | Self::StaleRoute { hint } = self { Some(hint) } else { None }
    }
}

/// Formats an error with its cause. For a missing or changed leader, the cause is more specific and replaces the
/// message.
fn with_cause(error: &ServiceError, cause: &str) -> String {
    if cause.is_empty() {
        error.to_string()
    } else if matches!(error, ServiceError::NoLeader { .. } | ServiceError::OutcomeUnknown { .. }) {
        cause.to_owned()
    } else {
        format!("{error}; {cause}")
    }
}

/// Starts the `queue` field of a quota error; the message and a closing parenthesis follow. The field must remain a
/// noun phrase, because released Rust clients display it as "{queue} is full".
const QUOTA_PREFIX: &str = "a quota (";

fn overloaded_message(queue: &str) -> String {
    match queue.strip_prefix(QUOTA_PREFIX).and_then(|rest| rest.strip_suffix(')')) {
        Some(message) => message.to_owned(),
        None => format!("{queue} is full: retry later"),
    }
}

fn join(violations: &[Violation]) -> String {
    violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn hint_shard(hint: &RouteHint) -> u64 {
    hint.shard.as_ref().map_or(0, |shard| shard.shard_id)
}

fn force_advice(force: &str) -> String {
    if force.is_empty() { String::new() } else { format!(" (to override: --force {force})") }
}

fn code_name(code: Code) -> &'static str {
    code.description()
}
