//! The errors of a PostgreSQL mirror, classified as transient or permanent.
//!
//! Not here: presenting them to the user (kvctl).

use std::error::Error as _;

use tokio_postgres::error::SqlState;
use tonic::Code;

/// The advice that marks a [`TableError::Refused`] as temporary. A variant of its own would break callers' exhaustive
/// matches.
const TRY_LATER: &str = "check that the server is running and reachable, and try again";

/// Like [`TRY_LATER`], for a mirror that waits for a recovery from its table.
pub(super) const FINISH_RECOVERY: &str = "finish or abandon the import; the mirror can then continue";

/// PgBouncer gives all its errors the code of a protocol violation. Those that contain one of these texts are
/// permanent.
const POOLER_REFUSALS: [&str; 7] = [
    "authentication failed",
    "login rejected",
    "no such database",
    "no such user",
    "unsupported startup parameter",
    "not allowed in statement pooling mode",
    POOLER_REQUIRES_TLS,
];

const POOLER_REQUIRES_TLS: &str = "SSL required";

/// Why mirroring or reading a table failed.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// A request to the cluster failed.
    #[error("{0}")]
    Cluster(Box<kv_client::Error>),
    /// A request to PostgreSQL failed.
    #[error("PostgreSQL: {}", describe(.0))]
    Database(tokio_postgres::Error),
    /// Another process wrote the table although this one had taken its lock.
    #[error("another process writes the same table")]
    Overtaken,
    /// The operation is not possible as requested.
    #[error("{why}")]
    Refused {
        /// The reason.
        why: String,
        /// The suggested remedy; may be empty.
        advice: String,
    },
}

/// The result of an operation on a table.
pub type Result<T> = std::result::Result<T, TableError>;

impl From<kv_client::Error> for TableError {
    fn from(error: kv_client::Error) -> Self {
        Self::Cluster(Box::new(error))
    }
}

impl From<tokio_postgres::Error> for TableError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Database(error)
    }
}

/// Describes an error and its details in one line.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(rustls::Error::Other(cause)) = tls_error(error) {
        return cause.to_string();
    }
    if error.source().is_some_and(|source| source.to_string() == "password missing") {
        return "the server requires a password: set PGPASSWORD, or add it to ~/.pgpass".to_owned();
    }
    let Some(known) = error.as_db_error() else {
        return error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    };
    known.detail().map_or_else(|| known.message().to_owned(), |detail| format!("{}: {detail}", known.message()))
}

impl TableError {
    pub(crate) fn refused(why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Refused { why: why.into(), advice: advice.into() }
    }

    /// The operation is not possible for now, as when no server can be used.
    pub(super) fn unavailable(why: String) -> Self {
        Self::refused(why, TRY_LATER)
    }

    fn database(&self) -> Option<&tokio_postgres::Error> {
        if let Self::Database(error) = self { Some(error) } else { None }
    }

    /// The message without the name of the system.
    pub(super) fn cause(&self) -> String {
        self.database().map_or_else(|| self.to_string(), describe)
    }

    /// Whether the server or the TLS handshake rejected a login for good.
    pub(super) fn is_login_rejected(&self) -> bool {
        !self.is_transient()
            && self.database().is_some_and(|error| error.code().is_some() || tls_error(error).is_some())
    }

    /// Whether the other transport, TLS or plain text, may succeed. As in libpq, an error after the authentication,
    /// such as an unknown database, is no reason to send the password again.
    pub(super) fn may_depend_on_transport(&self) -> bool {
        self.is_login_rejected() && self.database().is_some_and(|error| error.code().is_none_or(is_of_authentication))
    }

    /// Whether the server's rules admit no such connection, whatever the password is.
    pub(super) fn is_transport_forbidden(&self) -> bool {
        self.database().and_then(tokio_postgres::Error::as_db_error).is_some_and(|error| {
            (*error.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION && error.message().contains("pg_hba.conf"))
                || error.message() == POOLER_REQUIRES_TLS
        })
    }

    /// The server's message, if the content of a row may have caused the error.
    pub(super) fn row_fault(&self) -> Option<&str> {
        let error = self.database()?.as_db_error()?;
        is_row_fault(error.code(), error.routine()).then(|| error.message())
    }

    /// Returns whether the error is transient, so that a retry may succeed without intervention.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Cluster(error) => {
                error.service().map_or(!matches!(**error, kv_client::Error::Usage { .. }), |error| {
                    let transient = [Code::Unavailable, Code::DeadlineExceeded, Code::ResourceExhausted, Code::Aborted];
                    transient.contains(&error.code())
                })
            }
            Self::Database(error) => match error.as_db_error() {
                Some(error) => is_transient(error.code()) && !is_pooler_refusal(error.code(), error.message()),
                None => error.is_closed() || is_of_the_network(error),
            },
            Self::Overtaken => true,
            Self::Refused { advice, .. } => advice == TRY_LATER || advice == FINISH_RECOVERY,
        }
    }

    /// Returns whether a mirror waits for an import of its table. If that import has stopped, an operator must act.
    #[must_use]
    pub fn is_recovery_unfinished(&self) -> bool {
        matches!(self, Self::Refused { advice, .. } if advice == FINISH_RECOVERY)
    }

    /// The released name of [`Self::is_transient`].
    #[doc(hidden)]
    #[must_use]
    pub fn passes(&self) -> bool {
        self.is_transient()
    }
}

/// Returns whether a code is transient: the server is starting, stopping, out of resources or a standby, or
/// transactions conflicted.
fn is_transient(code: &SqlState) -> bool {
    const CLASSES: [&str; 4] = ["08", "40", "53", "57"];
    let class = code.code().get(..2).unwrap_or_default();
    CLASSES.contains(&class) || [SqlState::READ_ONLY_SQL_TRANSACTION, SqlState::LOCK_NOT_AVAILABLE].contains(code)
}

/// A data exception, a violated constraint, an exceeded limit, or an exception of a trigger. These classes also have
/// errors for exhausted counters, which say nothing about a row: a sequence at its end, and the protection against
/// transaction ID wraparound.
fn is_row_fault(code: &SqlState, routine: Option<&str>) -> bool {
    let is_exhausted = *code == SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED
        || matches!(routine, Some("GetNewTransactionId" | "GetNewMultiXactId"));
    !is_exhausted && ["22", "23", "54", "P0"].iter().any(|class| code.code().starts_with(class))
}

/// A failed authentication, a pooler's refusal, or a server configuration that cannot authenticate this connection.
fn is_of_authentication(code: &SqlState) -> bool {
    ["28", "08", "F0"].iter().any(|class| code.code().starts_with(class))
}

fn is_pooler_refusal(code: &SqlState, message: &str) -> bool {
    *code == SqlState::PROTOCOL_VIOLATION && POOLER_REFUSALS.iter().any(|refusal| message.contains(refusal))
}

fn is_of_the_network(error: &tokio_postgres::Error) -> bool {
    // A handshake that TLS refuses fails again.
    error.source().is_some_and(|source| source.is::<std::io::Error>()) && tls_error(error).is_none()
}

fn tls_error(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_restarts_is_waited_for_and_a_wrong_password_is_not() {
        for code in ["57P01", "57P03", "08006", "53300", "53100", "40P01", "25006"] {
            assert!(is_transient(&SqlState::from_code(code)), "{code}");
        }
        for code in ["28P01", "28000", "3D000", "42501", "42P01", "23505", "22P05"] {
            assert!(!is_transient(&SqlState::from_code(code)), "{code}");
        }
    }

    #[test]
    fn an_exhausted_counter_of_the_server_is_not_the_fault_of_a_row() {
        assert!(is_row_fault(&SqlState::PROGRAM_LIMIT_EXCEEDED, Some("index_form_tuple_context")));
        assert!(!is_row_fault(&SqlState::PROGRAM_LIMIT_EXCEEDED, Some("GetNewTransactionId")));
        for code in ["2200H", "53100", "53200", "57014", "40P01", "58030", "XX001"] {
            assert!(!is_row_fault(&SqlState::from_code(code), None), "{code}");
        }
    }

    #[test]
    fn a_pooler_that_refuses_the_login_is_not_waited_for_and_one_that_is_full_is() {
        let is_refusal = |message| is_pooler_refusal(&SqlState::PROTOCOL_VIOLATION, message);
        assert!(is_refusal("SASL authentication failed") && is_refusal("no such database: shop"));
        assert!(!is_refusal("no more connections allowed (max_client_conn)") && !is_refusal("query_wait_timeout"));
    }
}
