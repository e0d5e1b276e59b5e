//! Why a table does not follow its keyspace, and whether that passes by itself.
//!
//! Not here: what is said to people (kvctl).

use std::error::Error as _;

use tokio_postgres::error::SqlState;
use tonic::Code;

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The cluster.
    #[error("{0}")]
    Cluster(Box<kv_client::Error>),
    /// The database.
    #[error("PostgreSQL: {}", told(.0))]
    Database(tokio_postgres::Error),
    /// Another process wrote the table, although this one had it for itself.
    #[error("another process writes the same table")]
    Overtaken,
    /// What was asked for cannot be done.
    #[error("{why}")]
    Refused {
        /// Why.
        why: String,
        /// What to do instead; may be empty.
        advice: String,
    },
}

/// Of everything here.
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

/// All that is known of it, in one line.
fn told(error: &tokio_postgres::Error) -> String {
    let Some(known) = error.as_db_error() else {
        return error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    };
    known.detail().map_or_else(|| known.message().to_owned(), |detail| format!("{}: {detail}", known.message()))
}

impl TableError {
    pub(crate) fn refused(why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Refused { why: why.into(), advice: advice.into() }
    }

    /// Whether the same may work later, without anybody doing something here.
    #[must_use]
    pub fn passes(&self) -> bool {
        match self {
            Self::Cluster(error) => {
                error.service().map_or(!matches!(**error, kv_client::Error::Usage { .. }), |error| {
                    let passing = [Code::Unavailable, Code::DeadlineExceeded, Code::ResourceExhausted, Code::Aborted];
                    passing.contains(&error.code())
                })
            }
            Self::Database(error) => match error.code() {
                Some(code) => passes(code),
                None => error.is_closed() || is_of_the_network(error),
            },
            Self::Overtaken => true,
            Self::Refused { .. } => false,
        }
    }
}

/// What a server says while it starts, stops, is full, or serves as a standby; and what transactions do to each other.
fn passes(code: &SqlState) -> bool {
    const CLASSES: [&str; 4] = ["08", "40", "53", "57"];
    let class = code.code().get(..2).unwrap_or_default();
    CLASSES.contains(&class) || [SqlState::READ_ONLY_SQL_TRANSACTION, SqlState::LOCK_NOT_AVAILABLE].contains(code)
}

fn is_of_the_network(error: &tokio_postgres::Error) -> bool {
    let source = error.source().and_then(|source| source.downcast_ref::<std::io::Error>());
    // What TLS refuses it refuses again.
    source.is_some_and(|source| !source.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_restarts_is_waited_for_and_a_wrong_password_is_not() {
        for code in ["57P01", "57P03", "08006", "53300", "53100", "40P01", "25006"] {
            assert!(passes(&SqlState::from_code(code)), "{code}");
        }
        for code in ["28P01", "28000", "3D000", "42501", "42P01", "23505", "22P05"] {
            assert!(!passes(&SqlState::from_code(code)), "{code}");
        }
    }
}
