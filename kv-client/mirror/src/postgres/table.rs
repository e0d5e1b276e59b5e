//! Writes a mirror's PostgreSQL table, and its checkpoint in the table `kv_mirrors` of the same schema.
//!
//! Invariants:
//! - only tables that a mirror created are written, and only by the process that holds the table's advisory lock;
//! - the table is identified by its OID (`binding`);
//! - rows and their checkpoint are committed together;
//! - no session state is used through a pooler: statements are unnamed, and the lock belongs to a transaction.
//!
//! Not here: converting entries to rows (`row`); when to write and commit (`postgres`).

use std::ops::Range;

use kv_client::latest::data::{KeyChange, KeyValue};
use kv_client::{Keyspace, KeyspaceId, Timestamp};
use kv_proto::timestamp::now_ms;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::{ToSql, Type};

use super::binding::{TableBinding, check_name};
use super::error::{Result, TableError};
use super::name::TableName;
use super::recovery::Marker;
use super::row::{Rows, Values};
use super::session::Session;
use crate::feed::Checkpoint;

/// The table that stores each mirror's source and checkpoint.
const MIRRORS: &str = "kv_mirrors";

/// The key of a table's advisory lock is this number plus the table's OID.
const LOCK: i64 = 0x6b76_0000_0000;

/// Each statement must see what the previous holder of the lock committed, whatever the database's default is.
const ISOLATION: &str = "ISOLATION LEVEL READ COMMITTED";

/// The expressions for the columns `value` and `raw` of a row whose value PostgreSQL refused.
const RAW_COLUMNS: &str = "NULL, coalesce(bytes, convert_to(text, 'UTF8'))";

/// Makes an `INSERT` replace the row of an existing key.
const ON_CONFLICT: &str = "ON CONFLICT (key) DO UPDATE SET value = excluded.value, raw = excluded.raw, \
    version = excluded.version, expires_at = excluded.expires_at";

/// The keyspace that a table is to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) cluster: String,
    pub(crate) keyspace: String,
    pub(crate) id: KeyspaceId,
}

/// The counters of a mirror.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Rows written or deleted.
    pub rows: u64,
    /// Values that are stored in `raw` because they do not fit the column's type.
    pub unfit: u64,
    /// Keys without a row: PostgreSQL could not index them.
    pub left_out: u64,
}

/// A row that PostgreSQL refused, for example because of an index, a generated column or a constraint that a user
/// added.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rejection {
    /// The key, as the column `key` has it.
    pub key: String,
    /// PostgreSQL's message.
    pub cause: String,
    /// Whether the row was accepted with its value in `raw`. Otherwise the key has no row.
    pub has_row: bool,
}

/// An open mirror table.
pub(crate) struct Table {
    session: Session,
    name: String,
    mirrors: String,
    /// The table's object identifier.
    oid: u32,
    values: Values,
    is_in_transaction: bool,
    /// Whether the open transaction may have changed rows.
    pub(crate) has_writes: bool,
    /// Whether rows are written under savepoints. It is off until a row is refused, because a transaction with more
    /// than 64 savepoints slows down all other sessions of the server.
    pub(crate) isolates_rows: bool,
    /// The rejections that the caller has not reported yet.
    pub(crate) rejections: Vec<Rejection>,
    /// The encoded checkpoint as last read or written.
    checkpoint: Option<Vec<u8>>,
    /// The id of the keyspace that the checkpoint belongs to.
    keyspace_id: i64,
    pub(crate) counts: Counts,
}

impl Table {
    /// Opens the table, creating it if it does not exist and none is bound.
    pub(crate) async fn open(
        session: Session,
        name: &TableName,
        binding: &TableBinding,
        source: &Source,
        values: Option<Values>,
    ) -> Result<Self> {
        let mirrors = name.beside(MIRRORS).quoted();
        let client = &session.client;
        let name = name.quoted();
        let encoding: String = client.query_typed_one("SELECT getdatabaseencoding()::text", &[]).await?.get(0);
        if encoding != "UTF8" {
            return Err(TableError::refused(
                format!("the database's encoding is {encoding}, not UTF8"),
                "use a database with the encoding UTF8",
            ));
        }
        // The lock keeps two mirrors that start together from both creating the tables.
        client.batch_execute(&format!("{}; SELECT pg_advisory_xact_lock({LOCK})", session.begin(ISOLATION))).await?;
        binding.check(client, &name).await?;
        let number = "SELECT to_regclass($1)::oid";
        if client.query_typed_one(number, &[(&mirrors, Type::TEXT)]).await?.get::<_, Option<u32>>(0).is_none() {
            client.batch_execute(&create_mirrors(&mirrors)).await?;
        }
        if client.query_typed_one(number, &[(&name, Type::TEXT)]).await?.get::<_, Option<u32>>(0).is_none() {
            client.batch_execute(&create(&name, values.unwrap_or(Values::Text))).await?;
            // Forget dropped tables, since their OIDs may be reused.
            let dropped = format!("DELETE FROM {mirrors} WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = mirror)");
            client.batch_execute(&dropped).await?;
            let note = format!(
                "INSERT INTO {mirrors} (mirror, cluster, keyspace, keyspace_id) VALUES (to_regclass($1), $2, $3, $4)"
            );
            let id = i64::from(source.id.0);
            client
                .execute_typed(
                    &note,
                    &[
                        (&name, Type::TEXT),
                        (&source.cluster, Type::TEXT),
                        (&source.keyspace, Type::TEXT),
                        (&id, Type::INT8),
                    ],
                )
                .await?;
        }
        let oid: u32 = client.query_typed_one(number, &[(&name, Type::TEXT)]).await?.get(0);
        let found = check_mirror(&session, &mirrors, &name, oid, source).await?;
        if let Some(wanted) = values.filter(|wanted| *wanted != found) {
            let why = format!("the values of table {name} are {}, not {}", found.column(), wanted.column());
            return Err(TableError::refused(
                why,
                "choose another table with --table, or drop this one to have it recreated",
            ));
        }
        binding.check(client, &name).await?;
        client.batch_execute("COMMIT").await?;
        binding.bind(oid);
        Ok(Self {
            session,
            name,
            mirrors,
            oid,
            values: found,
            is_in_transaction: false,
            has_writes: false,
            isolates_rows: false,
            rejections: Vec::new(),
            checkpoint: None,
            keyspace_id: i64::from(source.id.0),
            counts: Counts::default(),
        })
    }

    /// Takes the table's lock for as long as the connection lasts; false if another process has it.
    pub(crate) async fn lock(&mut self) -> Result<bool> {
        if self.session.is_pooled {
            return self.lock_transaction("").await;
        }
        let lock = format!("SELECT pg_try_advisory_lock({})", self.lock_number());
        Ok(self.session.client.query_typed_one(&lock, &[]).await?.get(0))
    }

    fn lock_number(&self) -> i64 {
        LOCK + i64::from(self.oid)
    }

    /// Runs `first`, then begins a transaction that holds the table's lock; false if another process has it.
    ///
    /// All statements go in one message, so a pooler never sees the server connection idle and keeps it for this
    /// client. It closes that connection when the client disconnects, which releases the lock.
    async fn lock_transaction(&mut self, first: &str) -> Result<bool> {
        let begin = self.session.begin(ISOLATION);
        let sql = format!("{first}; {begin}; SELECT pg_try_advisory_xact_lock({})", self.lock_number());
        let messages = self.session.client.simple_query(&sql).await?;
        let last_row = messages
            .iter()
            .rev()
            .find_map(|message| if let SimpleQueryMessage::Row(row) = message { Some(row) } else { None });
        self.is_in_transaction = last_row.is_some_and(|row| row.get(0) == Some("t"));
        if !self.is_in_transaction {
            self.session.client.batch_execute("ROLLBACK").await?;
        }
        Ok(self.is_in_transaction)
    }

    /// Ends the transaction with `COMMIT` or `ROLLBACK`, and keeps the table's lock.
    async fn end(&mut self, command: &str) -> Result<()> {
        self.has_writes = false;
        if self.session.is_pooled {
            return if self.lock_transaction(command).await? { Ok(()) } else { Err(TableError::Overtaken) };
        }
        self.is_in_transaction = false;
        Ok(self.session.client.batch_execute(command).await?)
    }

    /// Reads the stored checkpoint. Returns `None` if the keyspace needs a full copy.
    pub(crate) async fn checkpoint(&mut self, source: &Source) -> Result<Option<Checkpoint>> {
        self.check_name().await?;
        let query = format!("SELECT place, keyspace_id FROM {} WHERE mirror = $1", self.mirrors);
        let Some(row) = self.session.client.query_typed_opt(&query, &[(&self.oid, Type::OID)]).await? else {
            return Err(TableError::refused(format!("table {} no longer exists", self.name), ""));
        };
        self.checkpoint = row.get(0);
        self.keyspace_id = row.get(1);
        Ok(self.last_checkpoint().filter(|_| self.has_id_of(source)))
    }

    /// The checkpoint as last read or written, which may be of an earlier keyspace of this name.
    pub(crate) fn last_checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.as_deref().and_then(Checkpoint::from_bytes)
    }

    /// Returns whether the committed rows are of a keyspace with the id of `source`.
    pub(crate) fn has_id_of(&self, source: &Source) -> bool {
        self.keyspace_id == i64::from(source.id.0)
    }

    /// Returns the marker that a recovery from this table writes to `keyspace`.
    pub(super) async fn recovery_marker(&self, keyspace: &Keyspace) -> Result<Marker> {
        let row = self.session.client.query_typed_one("SELECT current_database()::text", &[]).await?;
        Ok(Marker::new(keyspace, row.try_get(0)?, self.oid, self.name.clone()))
    }

    pub(crate) async fn has_rows(&self) -> Result<bool> {
        Ok(!self.keys_after(None, 1).await?.is_empty())
    }

    /// Returns the next values of the column `key`, in order.
    pub(crate) async fn keys_after(&self, after: Option<&str>, limit: usize) -> Result<Vec<String>> {
        let query = format!("SELECT key FROM {} WHERE $1 IS NULL OR key > $1 ORDER BY key LIMIT {limit}", self.name);
        self.check_name().await?;
        let rows = self.session.client.query_typed(&query, &[(&after, Type::TEXT)]).await?;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Deletes the rows that have these values in the column `key`.
    pub(crate) async fn delete_rows(&mut self, keys: &[&str]) -> Result<()> {
        self.begin_writes().await?;
        self.delete(keys).await
    }

    /// Discards all writes since the last checkpoint.
    pub(crate) async fn roll_back(&mut self) -> Result<()> {
        self.end("ROLLBACK").await
    }

    /// Writes scanned entries, whose keys must be distinct.
    pub(crate) async fn put(&mut self, entries: impl Iterator<Item = &KeyValue>) -> Result<()> {
        self.apply(&Rows::of_entries(entries, self.values, now_ms())).await
    }

    /// Applies changes.
    pub(crate) async fn change(&mut self, changes: &[KeyChange]) -> Result<()> {
        self.apply(&Rows::of_changes(changes, self.values, now_ms())).await
    }

    async fn apply(&mut self, rows: &Rows<'_>) -> Result<()> {
        self.begin_writes().await?;
        if self.isolates_rows {
            // A deferred constraint would fail the commit, where no row can be singled out.
            self.session.client.batch_execute("SET CONSTRAINTS ALL IMMEDIATE").await?;
        }
        self.delete(&rows.gone).await?;
        if self.isolates_rows {
            self.write_isolated(rows).await?;
        } else {
            self.write(rows, 0..rows.keys.len(), columns(self.values)).await?;
        }
        self.counts.rows += (rows.keys.len() + rows.gone.len()) as u64;
        self.counts.unfit += rows.unfit(self.values);
        self.counts.left_out += rows.left_out;
        Ok(())
    }

    async fn delete(&self, keys: &[impl ToSql + Sync]) -> Result<()> {
        if !keys.is_empty() {
            self.session.client.execute_typed(&delete(&self.name), &[(&keys, Type::TEXT_ARRAY)]).await?;
        }
        Ok(())
    }

    /// Writes a range of the rows. `columns` are the expressions for `value` and `raw`.
    async fn write(&self, rows: &Rows<'_>, range: Range<usize>, columns: &str) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let parameters: [(&(dyn ToSql + Sync), Type); 5] = [
            (&rows.keys.get(range.clone()), Type::TEXT_ARRAY),
            (&rows.texts.get(range.clone()), Type::TEXT_ARRAY),
            (&rows.bytes.get(range.clone()), Type::BYTEA_ARRAY),
            (&rows.versions.get(range.clone()), Type::INT8_ARRAY),
            (&rows.ends.get(range), Type::INT8_ARRAY),
        ];
        self.session.client.execute_typed(&write(&self.name, columns), &parameters).await?;
        Ok(())
    }

    /// Writes the rows, and finds those that PostgreSQL refuses by bisection. Such a row gets its value in `raw`. If
    /// that is refused too, the key's old row is deleted, so that the table shows no outdated value.
    async fn write_isolated(&mut self, rows: &Rows<'_>) -> Result<()> {
        let mut ranges = Vec::from_iter((!rows.keys.is_empty()).then_some(0..rows.keys.len()));
        let mut left_out = 0;
        let mut last_cause = None;
        while let Some(range) = ranges.pop() {
            let Some(cause) = self.try_write(rows, range.clone(), columns(self.values)).await? else { continue };
            let Some(keys @ [key]) = rows.keys.get(range.clone()) else {
                let middle = range.start.midpoint(range.end);
                ranges.extend([middle..range.end, range.start..middle]);
                continue;
            };
            let has_row = self.try_write(rows, range, RAW_COLUMNS).await?.is_none();
            if !has_row {
                self.delete(keys).await?;
                left_out += 1;
                last_cause = Some(cause.clone());
            }
            self.rejections.push(Rejection { key: key.to_string(), cause, has_row });
        }
        match last_cause {
            Some(cause) if left_out == rows.keys.len() => self.check_accepts_rows(left_out, &cause).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Called when all rows of a write were refused. Fails if the fault seems to be the table's, such as a trigger that
    /// refuses every write: continuing would delete the row of each key that changes. An existing row, written again,
    /// serves as the test.
    async fn check_accepts_rows(&self, refused_rows: usize, cause: &str) -> Result<()> {
        let client = &self.session.client;
        let name = &self.name;
        let columns = "key, value, raw, version, expires_at";
        let rewrite =
            format!("INSERT INTO {name} ({columns}) SELECT {columns} FROM {name} ORDER BY key LIMIT 1 {ON_CONFLICT}");
        client.batch_execute("SAVEPOINT attempt").await?;
        let is_accepted = match client.execute_typed(&rewrite, &[]).await.map_err(TableError::from) {
            // An empty table proves nothing, and a single key must not stop the mirror.
            Ok(rewritten) => rewritten > 0 || refused_rows == 1,
            Err(error) if error.row_fault().is_some() => false,
            Err(error) => return Err(error),
        };
        if !is_accepted {
            let advice = "check its constraints and triggers, then start the mirror again; the table is unchanged";
            return Err(TableError::refused(format!("table {name} refuses all rows: {cause}"), advice));
        }
        Ok(client.batch_execute("ROLLBACK TO attempt; RELEASE attempt").await?)
    }

    /// Writes under a savepoint. If PostgreSQL refuses the content of a row, nothing is written and its message is
    /// returned.
    async fn try_write(&self, rows: &Rows<'_>, range: Range<usize>, columns: &str) -> Result<Option<String>> {
        self.session.client.batch_execute("SAVEPOINT attempt").await?;
        let Err(error) = self.write(rows, range, columns).await else {
            self.session.client.batch_execute("RELEASE attempt").await?;
            return Ok(None);
        };
        let Some(cause) = error.row_fault().map(str::to_owned) else { return Err(error) };
        self.session.client.batch_execute("ROLLBACK TO attempt; RELEASE attempt").await?;
        Ok(Some(cause))
    }

    async fn begin(&mut self) -> Result<()> {
        if !self.is_in_transaction {
            self.session.client.batch_execute(&self.session.begin(ISOLATION)).await?;
            self.is_in_transaction = true;
        }
        Ok(())
    }

    /// Checks the name before the first write of a transaction, so that another table is not even locked.
    async fn begin_writes(&mut self) -> Result<()> {
        self.begin().await?;
        if !std::mem::replace(&mut self.has_writes, true) {
            self.check_name().await?;
        }
        Ok(())
    }

    async fn check_name(&self) -> Result<()> {
        check_name(&self.session.client, &self.name, self.oid).await
    }

    /// Commits all writes together with their checkpoint.
    pub(crate) async fn save(&mut self, checkpoint: &Checkpoint, source: &Source) -> Result<()> {
        self.begin().await?;
        self.check_name().await?;
        let new = checkpoint.to_bytes();
        let save = format!(
            "UPDATE {} SET place = $2, reached = to_timestamp($3::int8 / 1000.0), keyspace_id = $4
             WHERE mirror = $1 AND place IS NOT DISTINCT FROM $5",
            self.mirrors
        );
        let reached = millis(checkpoint.reached);
        let id = i64::from(source.id.0);
        let parameters: [(&(dyn ToSql + Sync), Type); 5] = [
            (&self.oid, Type::OID),
            (&new, Type::BYTEA),
            (&reached, Type::INT8),
            (&id, Type::INT8),
            (&self.checkpoint, Type::BYTEA),
        ];
        let saved = self.session.client.execute_typed(&save, &parameters).await?;
        if saved != 1 {
            return Err(TableError::Overtaken);
        }
        self.end("COMMIT").await?;
        self.checkpoint = Some(new);
        self.keyspace_id = id;
        Ok(())
    }
}

fn millis(at: Timestamp) -> i64 {
    i64::try_from(at.millis()).unwrap_or(i64::MAX)
}

/// Checks that a table mirrors this keyspace, and returns the type of its values.
async fn check_mirror(
    Session { client, .. }: &Session,
    mirrors: &str,
    name: &str,
    oid: u32,
    source: &Source,
) -> Result<Values> {
    let other = "choose another table with --table";
    let query = format!("SELECT cluster, keyspace FROM {mirrors} WHERE mirror = $1");
    let Some(row) = client.query_typed_opt(&query, &[(&oid, Type::OID)]).await? else {
        let why = format!("table {name} already exists and is not a mirror");
        return Err(TableError::refused(why, other));
    };
    let cluster: String = row.get(0);
    let keyspace: String = row.get(1);
    if (&cluster, &keyspace) != (&source.cluster, &source.keyspace) {
        let why = format!("table {name} mirrors keyspace {keyspace} of cluster {cluster}");
        return Err(TableError::refused(why, format!("{other}, or drop this one to have it recreated")));
    }
    let query = "SELECT atttypid::regtype::text FROM pg_attribute WHERE attrelid = $1 AND attname = 'value'";
    let column = client.query_typed_opt(query, &[(&oid, Type::OID)]).await?.map(|row| row.get::<_, String>(0));
    let values = column.as_deref().and_then(Values::of_column);
    values.ok_or_else(|| TableError::refused(format!("the column value of table {name} was altered"), other))
}

fn create_mirrors(name: &str) -> String {
    format!(
        "CREATE TABLE {name} (
            mirror regclass PRIMARY KEY,
            cluster text NOT NULL,
            keyspace text NOT NULL,
            keyspace_id bigint NOT NULL,
            reached timestamptz,
            place bytea
        )"
    )
}

fn create(name: &str, values: Values) -> String {
    // With byte order as the collation, the index serves prefix searches.
    format!(
        "CREATE TABLE {name} (
            key text COLLATE \"C\" PRIMARY KEY,
            value {},
            raw bytea,
            version bigint NOT NULL,
            expires_at timestamptz
        )",
        values.column()
    )
}

/// The expressions for the columns `value` and `raw`.
fn columns(values: Values) -> &'static str {
    match values {
        Values::Text => "text, bytes",
        Values::Json => "text::jsonb, bytes",
        Values::Bytes => "bytes, NULL",
    }
}

fn write(name: &str, columns: &str) -> String {
    format!(
        "INSERT INTO {name} (key, value, raw, version, expires_at)
         SELECT key, {columns}, version, to_timestamp(ends / 1000.0)
         FROM unnest($1::text[], $2::text[], $3::bytea[], $4::int8[], $5::int8[]) AS new (key, text, bytes, version, ends)
         {ON_CONFLICT}"
    )
}

fn delete(name: &str) -> String {
    format!("DELETE FROM {name} WHERE key = ANY($1::text[])")
}
