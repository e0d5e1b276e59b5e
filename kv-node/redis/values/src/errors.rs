//! The errors of Redis data commands.

use std::borrow::Cow;

/// Why a command failed. The variant determines whether the command, its job or the whole round is affected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The command changed nothing, and this is its error reply.
    Error(Cow<'static, str>),
    /// The whole job fails with this error, and none of its writes are applied.
    Abort(String),
    /// The job needs a version that this round has yet to commit, so it moves to the next round.
    Defer,
    /// A torn read: a page does not match its head row, because the value changed after the head was read.
    Torn,
    /// A row could not be read. The `Rows` implementation knows the cause.
    Unreadable,
}

/// The result of any operation that may read rows.
pub type Result<T> = std::result::Result<T, CommandError>;

/// An argument is unexpected or missing.
pub const SYNTAX: CommandError = error("ERR syntax error");
/// The key holds a different type.
pub const WRONG_TYPE: CommandError = error("WRONGTYPE Operation against a key holding the wrong kind of value");
/// An argument or stored value is not an integer.
pub const NOT_INTEGER: CommandError = error("ERR value is not an integer or out of range");
/// An argument or stored value is not a float.
pub const NOT_FLOAT: CommandError = error("ERR value is not a valid float");
/// The text of the error for deleting a function library that does not exist.
pub const NO_LIBRARY: &str = "ERR Library not found";
/// The command requires an existing key.
pub const NO_KEY: CommandError = error("ERR no such key");
/// A string exceeds the size limit.
pub const TOO_LONG: CommandError = error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// The start of the error for a write to a standby or to a full disk.
pub const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
/// The start of the error for a row that could not be read. Nodes of earlier releases send only this part.
pub(crate) const UNREADABLE: &str = "LOADING a shard that holds some of these keys is not responding";
pub(crate) const TORN: &str = "TRYAGAIN the value changes faster than it can be read, or its pages are missing";
pub(crate) const NOT_ADMITTED: &str =
    "LOADING the node is busy with other large commands: retry, or raise its memory_budget";

/// Returns whether a job's error reply is a refusal that libraries retry, and not a script's own error with such a code.
/// The reply may come from another node, so only its text is known.
#[must_use]
pub fn is_refusal(error: &str) -> bool {
    [READ_ONLY, UNREADABLE, TORN, NOT_ADMITTED].iter().any(|refusal| error.starts_with(refusal))
}

/// Creates an error from static text, which must start with its code.
#[must_use]
pub const fn error(text: &'static str) -> CommandError {
    CommandError::Error(Cow::Borrowed(text))
}

impl From<String> for CommandError {
    fn from(text: String) -> Self {
        Self::Error(text.into())
    }
}

/// Returns the error for a row that was not written by Redis commands and cannot be decoded.
#[must_use]
pub fn damaged() -> CommandError {
    CommandError::Abort(
        "ERR the value is damaged: its rows were modified outside the Redis API. Use SET to replace it".into(),
    )
}

/// Returns the error text for a feature that the cluster's feature level does not allow yet.
pub(crate) fn needs_upgrade(feature: &str) -> String {
    format!(
        "ERR {feature} needs feature level {}: once every node runs the new build, `kvctl upgrade finish` raises it",
        kv_proto::levels::LARGE_REDIS
    )
}

/// Returns the error for a job that exceeds a limit on its number of keys.
pub(crate) fn too_many_keys(verb: &str, most: usize) -> CommandError {
    CommandError::Abort(format!("ERR one command, transaction or script may {verb} at most {most} keys: split it up"))
}
