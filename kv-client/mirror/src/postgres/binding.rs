//! Binds a mirror to the OID of its table. SQL reaches a table only by name, and the name can pass to another table.
//!
//! Invariants: a transaction commits only if the name means the bound table after its writes. A write locks the table
//! against renaming until the transaction ends, so this check also covers the writes.
//!
//! Not here: whether a table mirrors this keyspace (`table`).

use std::sync::OnceLock;

use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::error::{Result, TableError};

/// The OID that a name has now, and the name that an OID has now.
const LOOKUP: &str = "SELECT to_regclass($1)::oid, (SELECT oid::regclass::text FROM pg_class WHERE oid = $2)";

/// Remembers the table that a mirror opened first, so that its later connections write no other.
#[derive(Debug, Default)]
pub struct TableBinding {
    oid: OnceLock<u32>,
}

impl TableBinding {
    /// Binds a table, unless one is bound.
    pub(super) fn bind(&self, oid: u32) {
        self.oid.get_or_init(|| oid);
    }

    /// Fails if a table is bound, and no longer has this name.
    pub(super) async fn check(&self, client: &Client, name: &str) -> Result<()> {
        let Some(oid) = self.oid.get() else { return Ok(()) };
        check_name(client, name, *oid).await
    }
}

/// Fails unless a quoted name means the table with this OID.
pub(super) async fn check_name(client: &Client, name: &str, oid: u32) -> Result<()> {
    let row = client.query_typed_one(LOOKUP, &[(&name, Type::TEXT), (&oid, Type::OID)]).await?;
    if row.try_get::<_, Option<u32>>(0)? == Some(oid) {
        return Ok(());
    }
    Err(match row.try_get::<_, Option<&str>>(1)? {
        Some(new_name) => TableError::refused(
            format!("table {name} was renamed to {new_name}"),
            format!("to continue with that table, start the mirror with --table {}", shell_word(new_name)),
        ),
        None => TableError::refused(format!("table {name} was dropped"), "start the mirror again to copy all keys"),
    })
}

/// Protects the quotes of an SQL name from the shell.
fn shell_word(name: &str) -> String {
    if name.contains('"') { format!("'{}'", name.replace('\'', r"'\''")) } else { name.to_owned() }
}
