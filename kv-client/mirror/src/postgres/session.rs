//! An open connection to PostgreSQL, directly or through a pooler such as PgBouncer.
//!
//! Invariants: through a pooler no setting outlives its transaction, because the next transaction on the same server
//! connection may be another client's.
//!
//! Not here: how the connection is made (server).

use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, Socket};

use super::error::Result;

/// The server's timeouts would end a long copy, and its keepalives release the lock of a client that is gone.
const SETTINGS: &str = "('statement_timeout', '0'), ('lock_timeout', '0'), ('transaction_timeout', '0'), \
    ('idle_in_transaction_session_timeout', '0'), ('idle_session_timeout', '0'), ('tcp_keepalives_idle', '30'), \
    ('tcp_keepalives_interval', '10'), ('tcp_keepalives_count', '3'), ('client_min_messages', 'warning')";

const STATE: &str = "SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on'";

/// A setting has the source `client` only if it came in the connection's startup message. A pooler opens its server
/// connections itself, and applies a client's `application_name` later or not at all.
const IS_DIRECT: &str =
    "SELECT FROM pg_settings WHERE name = 'application_name' AND source = 'client' AND setting = $1";

/// A connection, which closes when this is dropped.
pub(crate) struct Session {
    pub(crate) client: Client,
    /// Whether the server connection may change between transactions. Code for that case also works without a pooler.
    pub(super) is_pooled: bool,
    pub(super) is_standby: bool,
    pub(super) is_read_only: bool,
    /// One sentence for each way in which the connection is not what the settings prefer.
    pub(super) warnings: Vec<String>,
    _driver: JoinSet<()>,
}

impl Session {
    /// Logs in and finds out what kind of server answered.
    pub(super) async fn open<T>(config: &Config, tls: T) -> Result<Self>
    where
        T: MakeTlsConnect<Socket>,
        T::Stream: Send + 'static,
    {
        let (client, connection) = config.connect(tls).await?;
        let mut driver = JoinSet::new();
        // The client's calls report how the connection ended.
        driver.spawn(async { drop(connection.await) });
        let state = client.query_typed_one(STATE, &[]).await?;
        let is_standby = state.try_get(0)?;
        let is_read_only = state.try_get(1)?;
        let is_pooled = match client.query_typed(IS_DIRECT, &[(&config.get_application_name(), Type::TEXT)]).await {
            // Hardened databases revoke the access to pg_settings.
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => true,
            rows => rows?.is_empty(),
        };
        if !is_pooled {
            client.batch_execute(&apply_settings(false)).await?;
        }
        Ok(Self { client, is_pooled, is_standby, is_read_only, warnings: Vec::new(), _driver: driver })
    }

    /// The SQL that begins a transaction with these modes, such as `READ ONLY`, and without the server's timeouts.
    pub(crate) fn begin(&self, modes: &str) -> String {
        if self.is_pooled { format!("BEGIN {modes}; {}", apply_settings(true)) } else { format!("BEGIN {modes}") }
    }
}

/// The SQL that applies those of the settings that the server's version has.
fn apply_settings(is_local: bool) -> String {
    format!(
        "SELECT set_config(name, value, {is_local}) FROM (VALUES {SETTINGS}) AS settings (name, value) \
         WHERE current_setting(name, true) IS NOT NULL"
    )
}
