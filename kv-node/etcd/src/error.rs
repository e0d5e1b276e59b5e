//! The errors that etcd clients receive. Clients recognise an error by its code and its exact text.
//!
//! Invariants: a write that may have been applied fails only with [`Error::TimedOut`] or [`Error::ResultsLost`].
//!
//! Not here: which errors are retried (`shard`).

use kv_proto::errors::ServiceError;
use kv_proto::pb::etcd::shard::Refusal;
use tonic::{Code, Status};

/// Defines [`Error`] from rows of the form `Variant => gRPC code, text`.
macro_rules! errors {
    ($($name:ident => $code:ident, $text:literal;)+) => {
        /// Why a request or a stream failed.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Error {
            $(#[doc = $text] $name,)+
            /// The keyspace is a standby, has handed over, or is being restored. Only `UNAVAILABLE` makes Patroni try its
            /// other endpoints, among which may be the cluster that took over.
            Closed(String),
            /// Another error, with its code and text.
            Other(Code, String),
        }

        impl Error {
            /// Returns the gRPC code.
            #[must_use]
            pub fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)+
                    Self::Closed(_) => Code::Unavailable,
                    Self::Other(code, _) => *code,
                }
            }

            /// Returns the gRPC message.
            #[must_use]
            pub fn text(&self) -> &str {
                match self {
                    $(Self::$name => $text,)+
                    Self::Closed(text) | Self::Other(_, text) => text,
                }
            }
        }
    };
}

errors! {
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    TooManyOperations => InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSort => InvalidArgument, "etcdserver: invalid sort option";
    TooLarge => InvalidArgument, "etcdserver: request is too large";
    NoUser => InvalidArgument, "etcdserver: user name is empty";
    WrongPassword => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    InvalidToken => Unauthenticated, "etcdserver: invalid auth token";
    AuthDisabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    LeaseNotFound => NotFound, "etcdserver: requested lease not found";
    LeaseExists => FailedPrecondition, "etcdserver: lease already exists";
    LeaseTooLong => OutOfRange, "etcdserver: too large lease TTL";
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    TooManyRequests => ResourceExhausted, "etcdserver: too many requests";
    NoLeader => Unavailable, "etcdserver: no leader";
    Stopped => Unavailable, "etcdserver: server stopped";
    TimedOut => Unavailable, "etcdserver: request timed out";
    SortedStream => Unimplemented, "RangeStream does not support custom sort orders";
    FilteredStream => Unimplemented, "RangeStream does not support revision filters";
    DeadlineExceeded => DeadlineExceeded, "context deadline exceeded";
    LockExpired => Unknown, "mutex: session is expired";
    NotElected => Unknown, "election: not leader";
    NoCandidate => Unknown, "election: no leader";
    NoLeaderKey => Unknown, "\"leader\" field must be provided";

    // The remaining errors are kv's own. Go's client resumes a watch only after UNAVAILABLE and INTERNAL.
    // This is the only text after which Go's client repeats a write, at its next endpoint.
    CutOff => Unavailable, "there is no connection available";
    KeyspaceDeleted => FailedPrecondition, "the keyspace was deleted, so its revisions are void: read the keys again";
    ResponseTooLarge => ResourceExhausted,
        "the response does not fit in the node's memory: set a limit, use RangeStream, or raise memory_budget";
    Changed => Unavailable, "the keyspace's revisions were raised while the response was being sent: read it again";
    ResultsLost => Unknown,
        "the write was applied, but its results do not fit in the node's memory: read them at the previous revision";
    CampaignExpired => Unknown, "election: session is expired";
    IncompleteReply => Internal, "internal error: the shard's reply is incomplete";
    FeedFailed => Internal, "internal error: the node's event feed failed; resume the watch";
}

impl Error {
    /// Returns the error for a shard's refusal.
    pub(crate) fn of_refusal(refusal: Refusal) -> Option<Self> {
        Some(match refusal {
            Refusal::None => return None,
            Refusal::Compacted => Self::Compacted,
            Refusal::FutureRevision => Self::FutureRevision,
            Refusal::KeyNotFound => Self::KeyNotFound,
            Refusal::LeaseNotFound => Self::LeaseNotFound,
            Refusal::LeaseExists => Self::LeaseExists,
            Refusal::LeaseDenied => Self::PermissionDenied,
            Refusal::TooLarge => Self::TooLarge,
            Refusal::DuplicateKey => Self::DuplicateKey,
        })
    }

    /// Returns whether the same read may succeed a little later.
    pub(crate) fn is_transient(&self) -> bool {
        (self.code() == Code::Unavailable && !matches!(self, Self::Closed(_))) || *self == Self::TooManyRequests
    }

    /// Returns the error with which a long-lived stream ends. Clients must resume it after an overload.
    #[must_use]
    pub fn for_stream(self) -> Self {
        if self == Self::TooManyRequests { Self::Other(Code::Unavailable, self.text().to_owned()) } else { self }
    }

    /// Returns the `cancel_reason` of a watch, which is a gRPC status as Go prints it.
    pub(crate) fn cancel_reason(&self) -> String {
        format!("rpc error: code = {:?} desc = {}", self.code(), self.text())
    }
}

/// Converts the error of a call that changed nothing.
impl From<ServiceError> for Error {
    #[expect(clippy::wildcard_enum_match_arm, reason = "an error without an equivalent in etcd keeps its text")]
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::PermissionDenied { .. } => Self::PermissionDenied,
            ServiceError::Unauthenticated { .. } => Self::InvalidToken,
            ServiceError::ReadOnly { .. } => Self::NoSpace,
            ServiceError::Overloaded { .. } => Self::TooManyRequests,
            ServiceError::KeyspaceNotFound { .. } => Self::KeyspaceDeleted,
            ServiceError::Refused { why, .. } => Self::Other(Code::FailedPrecondition, why),
            ServiceError::KeyspaceClosed { name, why } => {
                Self::Closed(format!("keyspace {name:?} does not serve etcd clients: {why}"))
            }
            ServiceError::NotReady { .. } | ServiceError::Internal { .. } => {
                Self::Other(error.code(), error.to_string())
            }
            _ if error.retry().helps() => Self::TimedOut,
            _ => Self::Other(error.code(), error.to_string()),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Other(status.code(), status.message().to_owned())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), error.text())
    }
}
