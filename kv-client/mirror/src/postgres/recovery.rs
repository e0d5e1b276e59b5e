//! Keeps a mirror from changing its table while that table is imported into its keyspace (ADR 0126).
//!
//! The import writes a marker row to the keyspace before its first key, and deletes the marker after its last. The
//! marker names the table by its database and OID.
//!
//! Invariants:
//! - if the keyspace has only some of the table's keys because of an import, it has the marker too;
//! - the import writes nothing to PostgreSQL.
//!
//! Not here: when the mirror looks for the marker (`postgres`); writing the keys (kvctl).

use kv_client::Keyspace;
use kv_proto::bookmark::{MAGIC, recovery_marker_key};
use tokio_postgres::Client;
use tokio_postgres::types::Type;
use tonic::Code;

use super::error::{FINISH_RECOVERY, Result, TableError};

/// The tables with a mirror's columns among a relation and those that it is a view of. Each comes with its database,
/// OID and name, the name of its `kv_mirrors` if the user may read that, and whether it is that relation itself.
const SOURCE_TABLES: &str = "WITH RECURSIVE used (relation) AS (
        SELECT to_regclass($1)::oid
        UNION SELECT refobjid FROM used
        JOIN pg_catalog.pg_rewrite ON ev_class = relation
        JOIN pg_catalog.pg_depend ON objid = pg_rewrite.oid
        WHERE classid = 'pg_catalog.pg_rewrite'::regclass AND refclassid = 'pg_catalog.pg_class'::regclass
    )
    SELECT current_database()::text, source.oid, source.oid::regclass::text, (
        SELECT oid::regclass::text FROM pg_catalog.pg_class
        WHERE relname = 'kv_mirrors' AND relnamespace = source.relnamespace
        AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT')
    ), source.oid = to_regclass($1)::oid
    FROM used JOIN pg_catalog.pg_class AS source ON source.oid = relation
    WHERE relkind = 'r' AND 5 = (
        SELECT count(*) FROM pg_catalog.pg_attribute
        WHERE attrelid = relation AND attname IN ('key', 'value', 'raw', 'version', 'expires_at')
    )";

/// The marker of one table in one keyspace.
#[derive(Clone, Debug)]
pub(super) struct Marker {
    keyspace: Keyspace,
    key: Vec<u8>,
    /// The table's name, for messages.
    table: String,
}

impl Marker {
    pub(super) fn new(keyspace: &Keyspace, database: &str, oid: u32, table: String) -> Self {
        Self { keyspace: keyspace.clone(), key: recovery_marker_key(database, oid), table }
    }

    pub(super) async fn exists(&self) -> kv_client::Result<bool> {
        Ok(self.keyspace.get(self.key.clone()).await?.is_some())
    }

    pub(super) async fn delete(&self) -> kv_client::Result<()> {
        self.keyspace.delete(self.key.clone()).await.map(drop)
    }

    /// Fails with [`Marker::unfinished`] if the marker exists.
    pub(super) async fn check_absent(&self) -> Result<()> {
        if self.exists().await? { Err(self.unfinished()) } else { Ok(()) }
    }

    /// The transient error of a mirror that has found the marker.
    pub(super) fn unfinished(&self) -> TableError {
        let why = format!(
            "an import of table {} is unfinished, so the mirror leaves the table alone: if the import has stopped, run \
             it again; to abandon it, run {}",
            self.table,
            self.abandon_command()
        );
        TableError::refused(why, FINISH_RECOVERY)
    }

    fn abandon_command(&self) -> String {
        format!("kvctl -k {} --key-encoding hex del {}", self.keyspace.name(), hex::encode(&self.key))
    }
}

/// The import of a table that may be the mirror of the destination keyspace.
#[derive(Clone, Debug)]
pub struct Recovery {
    marker: Marker,
    /// The id of the keyspace whose rows the table has, if the user may read it.
    rows_keyspace_id: Option<i64>,
    reads_all_rows: bool,
}

impl Recovery {
    /// Returns a recovery for each table behind a quoted name, unless it is known not to mirror `keyspace`.
    pub(super) async fn find(client: &Client, name: &str, keyspace: &Keyspace) -> Result<Vec<Self>> {
        let mut recoveries = Vec::new();
        for table in client.query_typed(SOURCE_TABLES, &[(&name, Type::TEXT)]).await? {
            let oid: u32 = table.try_get(1)?;
            let mut rows_keyspace_id = None;
            if let Some(mirrors) = table.try_get::<_, Option<&str>>(3)? {
                let query = format!("SELECT keyspace_id FROM {mirrors} WHERE mirror = $1 AND keyspace = $2");
                let row = client.query_typed_opt(&query, &[(&oid, Type::OID), (&keyspace.name(), Type::TEXT)]).await?;
                let Some(row) = row else { continue };
                rows_keyspace_id = Some(row.try_get(0)?);
            }
            let marker = Marker::new(keyspace, table.try_get(0)?, oid, table.try_get(2)?);
            recoveries.push(Self { marker, rows_keyspace_id, reads_all_rows: table.try_get(4)? });
        }
        Ok(recoveries)
    }

    /// Writes the marker, unless an earlier attempt has.
    ///
    /// Call this after the first row has arrived. Older nodes list the marker as a key, which lets an older mirror
    /// replace the table.
    ///
    /// # Errors
    /// If the cluster fails, or if the table has been replaced since an earlier attempt.
    pub async fn begin(&self) -> Result<()> {
        let Marker { keyspace, key, table } = &self.marker;
        let earlier = match keyspace.get(key.clone()).await {
            // An import needs only the permission to write.
            Err(error) if error.service().is_some_and(|error| error.code() == Code::PermissionDenied) => None,
            earlier => earlier?,
        };
        let Some(earlier) = earlier else {
            keyspace.put(key.clone(), encode(self.rows_keyspace_id)).await?;
            return Ok(());
        };
        if decode(&earlier.value).zip(self.rows_keyspace_id).is_some_and(|(then, now)| then != now) {
            return Err(TableError::refused(
                format!("a mirror has replaced the rows of table {table} since an unfinished import of it began"),
                format!(
                    "the table no longer has the missing keys: restore them from a backup, then run {}",
                    self.abandon_command()
                ),
            ));
        }
        Ok(())
    }

    /// Returns whether the import reads the table itself. A view may omit rows, so its import does not end the recovery.
    #[must_use]
    pub fn reads_all_rows(&self) -> bool {
        self.reads_all_rows
    }

    /// Deletes the marker. Call this once every row has been imported.
    ///
    /// # Errors
    /// If the cluster fails.
    pub async fn finish(&self) -> kv_client::Result<()> {
        self.marker.delete().await
    }

    /// The command that deletes the marker, so that the mirror continues.
    #[must_use]
    pub fn abandon_command(&self) -> String {
        self.marker.abandon_command()
    }
}

/// The value of a marker: [`MAGIC`], followed by [`Recovery::rows_keyspace_id`] in decimal digits if it is known.
fn encode(rows_keyspace_id: Option<i64>) -> Vec<u8> {
    [MAGIC, rows_keyspace_id.map(|id| id.to_string()).unwrap_or_default().as_bytes()].concat()
}

fn decode(value: &[u8]) -> Option<i64> {
    str::from_utf8(value.strip_prefix(MAGIC)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use kv_proto::bookmark::{is_bookmark, is_marker};

    use super::*;

    #[test]
    fn a_marker_keeps_its_stored_form_and_counts_as_an_internal_row() {
        let key = recovery_marker_key("shop", 16_400);
        assert_eq!(key, b"\xffu{replicate:state}shop.16400.restore");
        assert_eq!(encode(Some(7)), b"\xffkvstate17");
        for id in [Some(7), None] {
            assert_eq!(decode(&encode(id)), id);
            assert!(is_marker(&key) && is_bookmark(&key, &encode(id)));
        }
    }
}
