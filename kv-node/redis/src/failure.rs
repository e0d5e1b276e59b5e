//! The ways in which a Redis command can fail, and the mapping from node errors to Redis error replies.

use std::borrow::Cow;

use kv_proto::errors::{Outcome, Retry, ServiceError};
use kv_values::errors::CommandError;

/// The outcome of a command that has no regular reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An error reply, which starts with its code.
    Error(Cow<'static, str>),
    /// No reply: the command is confirmed by pushes, or not at all.
    Silent,
    /// The connection is closed. RESP has no other way to report that a command may or may not have been applied.
    Close,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

pub(crate) const SYNTAX: Failure = error("ERR syntax error");
pub(crate) const TOO_LONG: Failure = error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
pub(crate) const OUT_OF_MEMORY: Failure =
    error("OOM the node has too little free memory for a request of this size: retry later");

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
            CommandError::Defer | CommandError::Torn | CommandError::Unreadable => Self::Close,
        }
    }
}

impl From<ServiceError> for Failure {
    fn from(failed: ServiceError) -> Self {
        if failed.outcome() == Outcome::Unknown { Self::Close } else { refusal(&failed) }
    }
}

/// Maps the error of an operation that is known to have changed nothing, ignoring the error's own outcome.
pub(crate) fn refusal(failed: &ServiceError) -> Failure {
    if matches!(failed, ServiceError::ReadOnly { .. } | ServiceError::KeyspaceClosed { .. }) {
        error("READONLY You can't write against a read only replica.")
    } else if matches!(failed, ServiceError::Unauthenticated { .. }) {
        error("NOAUTH Authentication required.")
    } else if matches!(failed, ServiceError::PermissionDenied { .. }) {
        format!("NOPERM {failed}").into()
    } else if failed.retry() == Retry::Never {
        format!("ERR {failed}").into()
    } else {
        // Client libraries retry errors with this code.
        format!("LOADING {failed}").into()
    }
}
