//! A table that holds a keyspace, and beside it the table `kv_mirrors`, which says of each up to where all is there.
//!
//! Invariants:
//! - nothing is written but into tables that were created here, by the one process that has the table's lock;
//! - rows and the place that they have come to are committed together.
//!
//! Not here: which rows (row), and when (postgres).

use kv_client::latest::data::{KeyChange, KeyValue};
use kv_client::{KeyspaceId, Timestamp};
use tokio_postgres::Statement;

use super::error::{Result, TableError};
use super::name::TableName;
use super::row::{Rows, Values};
use super::server::{Server, Session};
use crate::feed::Place;

/// Says of each mirror where it is.
const MIRRORS: &str = "kv_mirrors";

/// Locks are numbers: this, and a table's own number.
const LOCK: i64 = 0x6b76_0000_0000;

/// The keyspace that a table is to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) cluster: String,
    pub(crate) keyspace: String,
    pub(crate) id: KeyspaceId,
}

/// How many rows were written, and what was peculiar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Rows written or deleted.
    pub rows: u64,
    /// Values that are in `raw`, since they are not what the column holds.
    pub unfit: u64,
    /// Keys without a row: PostgreSQL could not index them.
    pub left_out: u64,
}

/// See the module.
pub(crate) struct Table {
    session: Session,
    name: String,
    mirrors: String,
    /// PostgreSQL's number of it.
    oid: u32,
    values: Values,
    write: Statement,
    delete: Statement,
    is_writing: bool,
    /// As it was read or written last.
    place: Option<Vec<u8>>,
    pub(crate) counts: Counts,
}

impl Table {
    /// Creates it if there is none.
    pub(crate) async fn open(
        server: &Server,
        name: &TableName,
        source: &Source,
        values: Option<Values>,
    ) -> Result<Self> {
        let session = server.connect().await?;
        let (mirrors, client) = (name.beside(MIRRORS).quoted(), &session.client);
        let name = name.quoted();
        let encoding: String = client.query_one("SHOW server_encoding", &[]).await?.get(0);
        if encoding != "UTF8" {
            return Err(TableError::refused(
                format!("the database holds {encoding}, not UTF8"),
                "take another database",
            ));
        }
        // Two that begin at once would create the same.
        client.batch_execute(&format!("BEGIN; SELECT pg_advisory_xact_lock({LOCK})")).await?;
        let number = "SELECT to_regclass($1)::oid";
        if client.query_one(number, &[&mirrors]).await?.get::<_, Option<u32>>(0).is_none() {
            client.batch_execute(&create_mirrors(&mirrors)).await?;
        }
        if client.query_one(number, &[&name]).await?.get::<_, Option<u32>>(0).is_none() {
            client.batch_execute(&create(&name, values.unwrap_or(Values::Text))).await?;
            // Their numbers may be given to other tables.
            let dropped = format!("DELETE FROM {mirrors} WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = mirror)");
            client.batch_execute(&dropped).await?;
            let note = format!(
                "INSERT INTO {mirrors} (mirror, cluster, keyspace, keyspace_id) VALUES (to_regclass($1), $2, $3, $4)"
            );
            let id = i64::from(source.id.0);
            client.execute(&note, &[&name, &source.cluster, &source.keyspace, &id]).await?;
        }
        let oid: u32 = client.query_one(number, &[&name]).await?.get(0);
        let found = known(&session, &mirrors, (&name, oid), source).await?;
        if let Some(wanted) = values.filter(|wanted| *wanted != found) {
            let why = format!("the values of table {name} are {}, not {}", found.column(), wanted.column());
            return Err(TableError::refused(why, "--table names another one; or drop this one, and it is made anew"));
        }
        client.batch_execute("COMMIT").await?;
        let (write, delete) = (client.prepare(&write(&name, found)).await?, client.prepare(&delete(&name)).await?);
        let (is_writing, place, counts) = (false, None, Counts::default());
        Ok(Self { session, name, mirrors, oid, values: found, write, delete, is_writing, place, counts })
    }

    /// Has it alone, as long as the connection lasts; false if another process does.
    pub(crate) async fn lock(&self) -> Result<bool> {
        let lock = LOCK + i64::from(self.oid);
        Ok(self.session.client.query_one("SELECT pg_try_advisory_lock($1)", &[&lock]).await?.get(0))
    }

    /// Up to where all is there; None if the keyspace has to be copied.
    pub(crate) async fn place(&mut self, source: &Source) -> Result<Option<Place>> {
        let ask = format!("SELECT place, keyspace_id FROM {} WHERE mirror = $1", self.mirrors);
        let Some(row) = self.session.client.query_opt(&ask, &[&self.oid]).await? else {
            return Err(TableError::refused(format!("table {} is gone", self.name), ""));
        };
        self.place = row.get(0);
        // Another keyspace may have the name by now.
        let is_same = row.get::<_, i64>(1) == i64::from(source.id.0);
        Ok(self.place.as_deref().filter(|_| is_same).and_then(Place::from_bytes))
    }

    /// Begins anew; nobody sees it before the first place is saved.
    pub(crate) async fn clear(&mut self) -> Result<()> {
        self.begin().await?;
        self.session.client.batch_execute(&format!("DELETE FROM {}", self.name)).await?;
        Ok(())
    }

    /// Forgets what was written since the last place.
    pub(crate) async fn give_up(&mut self) -> Result<()> {
        self.is_writing = false;
        Ok(self.session.client.batch_execute("ROLLBACK").await?)
    }

    /// Keys that were read, each of them once.
    pub(crate) async fn put(&mut self, entries: impl Iterator<Item = &KeyValue>) -> Result<()> {
        self.apply(&Rows::of_entries(entries, self.values, now_ms())).await
    }

    /// What changed.
    pub(crate) async fn change(&mut self, changes: &[KeyChange]) -> Result<()> {
        self.apply(&Rows::of_changes(changes, self.values, now_ms())).await
    }

    async fn apply(&mut self, rows: &Rows<'_>) -> Result<()> {
        self.begin().await?;
        let client = &self.session.client;
        if !rows.gone.is_empty() {
            client.execute(&self.delete, &[&rows.gone]).await?;
        }
        if !rows.keys.is_empty() {
            let columns: [&(dyn tokio_postgres::types::ToSql + Sync); 5] =
                [&rows.keys, &rows.texts, &rows.bytes, &rows.versions, &rows.ends];
            client.execute(&self.write, &columns).await?;
        }
        self.counts.rows += (rows.keys.len() + rows.gone.len()) as u64;
        self.counts.unfit += rows.unfit(self.values);
        self.counts.left_out += rows.left_out;
        Ok(())
    }

    async fn begin(&mut self) -> Result<()> {
        if !self.is_writing {
            self.session.client.batch_execute("BEGIN").await?;
            self.is_writing = true;
        }
        Ok(())
    }

    /// Shows what was written, and where that has come to.
    pub(crate) async fn save(&mut self, place: &Place, source: &Source) -> Result<()> {
        self.begin().await?;
        let new = place.to_bytes();
        let save = format!(
            "UPDATE {} SET place = $2, reached = to_timestamp($3::int8 / 1000.0), keyspace_id = $4
             WHERE mirror = $1 AND place IS NOT DISTINCT FROM $5",
            self.mirrors
        );
        let (reached, id) = (millis(place.reached), i64::from(source.id.0));
        let saved = self.session.client.execute(&save, &[&self.oid, &new, &reached, &id, &self.place]).await?;
        if saved != 1 {
            return Err(TableError::Overtaken);
        }
        self.session.client.batch_execute("COMMIT").await?;
        (self.is_writing, self.place) = (false, Some(new));
        Ok(())
    }
}

fn millis(at: Timestamp) -> i64 {
    i64::try_from(at.millis()).unwrap_or(i64::MAX)
}

fn now_ms() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// What the values of a table are, which has to be a mirror of this keyspace.
async fn known(
    Session { client, .. }: &Session,
    mirrors: &str,
    (name, oid): (&str, u32),
    source: &Source,
) -> Result<Values> {
    let other = "--table names another one";
    let ask = format!("SELECT cluster, keyspace FROM {mirrors} WHERE mirror = $1");
    let Some(row) = client.query_opt(&ask, &[&oid]).await? else {
        let why = format!("there is a table {name} already, which is no mirror");
        return Err(TableError::refused(why, other));
    };
    let (cluster, keyspace): (String, String) = (row.get(0), row.get(1));
    if (&cluster, &keyspace) != (&source.cluster, &source.keyspace) {
        let why = format!("table {name} mirrors keyspace {keyspace} of cluster {cluster}");
        return Err(TableError::refused(why, format!("{other}; or drop this one, and it is made anew")));
    }
    let ask = "SELECT atttypid::regtype::text FROM pg_attribute WHERE attrelid = $1 AND attname = 'value'";
    let column = client.query_opt(ask, &[&oid]).await?.map(|row| row.get::<_, String>(0));
    let values = column.as_deref().and_then(Values::of_column);
    values.ok_or_else(|| TableError::refused(format!("somebody changed the column value of table {name}"), other))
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
    // In the order of bytes prefixes are found by the index.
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

fn write(name: &str, values: Values) -> String {
    let columns = match values {
        Values::Text => "text, bytes",
        Values::Json => "text::jsonb, bytes",
        Values::Bytes => "bytes, NULL",
    };
    format!(
        "INSERT INTO {name} (key, value, raw, version, expires_at)
         SELECT key, {columns}, version, to_timestamp(ends / 1000.0)
         FROM unnest($1::text[], $2::text[], $3::bytea[], $4::int8[], $5::int8[]) AS new (key, text, bytes, version, ends)
         ON CONFLICT (key) DO UPDATE SET value = excluded.value, raw = excluded.raw,
            version = excluded.version, expires_at = excluded.expires_at"
    )
}

fn delete(name: &str) -> String {
    format!("DELETE FROM {name} WHERE key = ANY($1::text[])")
}
