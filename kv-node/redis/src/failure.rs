//! Why a command is not answered with a result, and the words for what the node refuses.

use std::borrow::Cow;

use kv_proto::errors::{Outcome, Retry, ServiceError};
use kv_values::fault::Fault;

/// What a client gets instead of a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// This error, which begins with its kind.
    Error(Cow<'static, str>),
    /// Nothing: the command is answered by pushes, or not at all.
    Silent,
    /// The end of its connection. RESP has no other way to say that a command may or may not have been applied.
    Close,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

pub(crate) const SYNTAX: Failure = error("ERR syntax error");
pub(crate) const TOO_LONG: Failure = error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
pub(crate) const NO_ROOM: Failure = error("OOM the node has no memory for so large a request now: send it again later");

pub(crate) const fn error(text: &'static str) -> Failure {
    Failure::Error(Cow::Borrowed(text))
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Error(text.into())
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Error(text) => Self::Error(text),
            Fault::Abort(text) => text.into(),
            Fault::Defer | Fault::Torn | Fault::Unreadable => Self::Close,
        }
    }
}

impl From<ServiceError> for Failure {
    fn from(failed: ServiceError) -> Self {
        if failed.outcome() == Outcome::Unknown { Self::Close } else { refusal(&failed) }
    }
}

/// Of what has changed nothing, whatever the error says of its outcome.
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
        // The kind that client libraries send again.
        format!("LOADING {failed}").into()
    }
}
