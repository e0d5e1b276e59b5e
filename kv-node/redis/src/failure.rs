//! The ways in which a Redis command can fail, and the mapping from node errors to Redis error replies.

use std::borrow::Cow;

use kv_proto::errors::{Outcome, Retry, ServiceError};
use kv_values::errors::{CommandError, READ_ONLY};

/// The outcome of a command that has no regular reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An error reply, which starts with its code. The command changed nothing.
    Error(Cow<'static, str>),
    /// An error reply for a command that may have been applied, completely or in part. No library retries its code.
    MaybeApplied(Cow<'static, str>),
    /// No reply: the command is confirmed by pushes, or not at all.
    Silent,
    /// The connection is closed. Libraries then send their commands again, so this must not report an unknown outcome.
    Close,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

pub(crate) const SYNTAX: Failure = error("ERR syntax error");
pub(crate) const TOO_LONG: Failure = error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
pub(crate) const OUT_OF_MEMORY: Failure =
    error("OOM the node has too little free memory for a request of this size: retry later");
/// The node dropped a job, or its response has an unexpected form.
pub(crate) const UNANSWERED: Failure =
    Failure::MaybeApplied(Cow::Borrowed("UNKNOWN the command may have been applied: the node did not get its result"));

pub(crate) const fn error(text: &'static str) -> Failure {
    Failure::Error(Cow::Borrowed(text))
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Error(text.into())
    }
}

impl From<CommandError> for Failure {
    fn from(fault: CommandError) -> Self {
        match fault {
            CommandError::Error(text) => Self::Error(text),
            CommandError::Abort(text) => text.into(),
            CommandError::Defer | CommandError::Torn | CommandError::Unreadable => UNANSWERED,
        }
    }
}

impl From<ServiceError> for Failure {
    fn from(failed: ServiceError) -> Self {
        match failed.outcome() {
            Outcome::NotApplied => refusal(&failed),
            Outcome::Unknown => {
                Self::MaybeApplied(format!("UNKNOWN the command may have been applied: {failed}").into())
            }
        }
    }
}

/// Maps the error of an operation that is known to have changed nothing, ignoring the error's own outcome.
pub(crate) fn refusal(failed: &ServiceError) -> Failure {
    if matches!(failed, ServiceError::ReadOnly { .. } | ServiceError::KeyspaceClosed { .. }) {
        error(READ_ONLY)
    } else if matches!(failed, ServiceError::Unauthenticated { .. }) {
        error("NOAUTH Authentication required.")
    } else if matches!(failed, ServiceError::PermissionDenied { .. }) {
        format!("NOPERM {failed}").into()
    } else if failed.retry() == Retry::Never {
        format!("ERR {failed}").into()
    } else {
        // Client libraries retry errors with this code, so the connection hides it where that is unsafe (`retries`).
        format!("LOADING {failed}").into()
    }
}
