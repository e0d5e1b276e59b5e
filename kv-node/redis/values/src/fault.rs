//! Why a command gives no result.

use std::borrow::Cow;

/// What fails, and how much with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The command is answered with this error. It has changed nothing.
    Error(Cow<'static, str>),
    /// The whole job is answered with this error, and nothing of it is applied.
    Abort(String),
    /// The job needs what this round has not committed yet, and goes into the next.
    Defer,
    /// A page is not the one that its head names: the value was changed since that was read.
    Torn,
    /// A row could not be read; whoever was asked for it knows why.
    Unreadable,
}

/// Of everything that may read rows.
pub type Result<T> = std::result::Result<T, Fault>;

/// Of a word that does not belong where it stands.
pub const SYNTAX: Fault = error("ERR syntax error");
/// Of a key that holds another type.
pub const WRONG_TYPE: Fault = error("WRONGTYPE Operation against a key holding the wrong kind of value");
/// Of an argument or a value.
pub const NOT_INTEGER: Fault = error("ERR value is not an integer or out of range");
/// Of an argument or a value.
pub const NOT_FLOAT: Fault = error("ERR value is not a valid float");
/// Where a command needs the key.
pub const NO_KEY: Fault = error("ERR no such key");
/// Of a string that a row does not hold.
pub const TOO_LONG: Fault = error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// An error with a fixed text, which begins with its kind.
#[must_use]
pub const fn error(text: &'static str) -> Fault {
    Fault::Error(Cow::Borrowed(text))
}

impl From<String> for Fault {
    fn from(text: String) -> Self {
        Self::Error(text.into())
    }
}

/// Of a row that something else than these commands has written.
#[must_use]
pub fn damaged() -> Fault {
    Fault::Abort("ERR the value is damaged: its rows were changed by other means than commands. SET replaces it".into())
}
