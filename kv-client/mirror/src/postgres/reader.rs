//! Reads a table or a view of PostgreSQL, for `kvctl import`.
//!
//! Invariants:
//! - all rows come from one snapshot, because one statement in a read-only transaction selects them;
//! - memory does not grow with the table: rows are streamed, and the server sends only the length of an oversized cell;
//! - rows come in no particular order, so the server sorts nothing.
//!
//! Not here: writing a mirror's table (table); how a key and its value become a row (row), which this module reverses.

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use kv_client::Keyspace;
use kv_proto::etcd::VALUE_BYTES_MAX;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::error::{Result, TableError};
use super::name::TableName;
use super::recovery::Recovery;
use super::server::Server;
use super::session::Session;

/// The largest cell that is transferred: the largest value in hexadecimal digits, or as `jsonb` prints it with spaces.
const CELL_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Fixes the text form of values, which would otherwise depend on the settings of the server and the role.
const SETTINGS: &str = "SET LOCAL lock_timeout = '30s'; \
    SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO'; SET LOCAL IntervalStyle = 'postgres'; \
    SET LOCAL extra_float_digits = 3; SET LOCAL bytea_output = 'hex'";

/// The name and the type of each column. A domain counts as its base type.
const COLUMNS: &str =
    "SELECT attname::text, (CASE WHEN typtype = 'd' THEN typbasetype ELSE atttypid END)::regtype::text
    FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type ON pg_type.oid = atttypid
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

/// The encoding in which text is transferred. A database in `SQL_ASCII` holds bytes of an unknown encoding, which stay
/// as they are.
const TEXT_ENCODING: &str = "(CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)::name";

/// The column `expires_at` of a mirror in milliseconds since 1970.
const EXPIRES_MS: &str =
    "CASE WHEN isfinite(expires_at) THEN greatest(round(extract(epoch FROM expires_at) * 1000), 0)::int8 END";

/// A column of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    name: String,
    type_name: String,
}

impl Column {
    /// The name, without quotes.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the cells are `bytea`. The cells of all other types are read in their text form.
    #[must_use]
    pub fn is_binary(&self) -> bool {
        self.type_name == "bytea"
    }

    /// The SQL expression for the bytes of a cell.
    fn bytes(&self) -> String {
        let column = format!("source.\"{}\"", self.name.replace('"', "\"\""));
        if self.is_binary() { format!("{column}::bytea") } else { text_bytes(&column) }
    }
}

fn text_bytes(expression: &str) -> String {
    format!("convert_to(({expression})::text, {TEXT_ENCODING})")
}

/// A part of each row to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field<'a> {
    /// One column.
    Column(&'a Column),
    /// The whole row as a JSON object, as `row_to_json` writes it.
    Json,
}

/// The content of a field in one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cell {
    /// SQL NULL.
    Null,
    /// The bytes of a `bytea`, or the text form of another type.
    Bytes(Bytes),
    /// A cell of this many bytes, which no key or value can hold. It was not transferred.
    TooLarge(u64),
}

/// A row of a mirror's table, as the key that it was made from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirroredEntry {
    /// The key.
    pub key: Bytes,
    /// The value. A `jsonb` value is compact JSON, because PostgreSQL does not keep the original text.
    pub value: Cell,
    /// The expiry time in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// The columns of a table that a mirror wrote.
#[derive(Clone, Copy, Debug)]
pub struct MirrorColumns<'a> {
    key: &'a Column,
    value: &'a Column,
    raw: &'a Column,
}

impl<'a> MirrorColumns<'a> {
    /// Recognises the table by its columns and not by `kv_mirrors`, so that copies and views of a mirror are recognised
    /// too.
    #[must_use]
    pub fn find(columns: &'a [Column]) -> Option<Self> {
        let find = |name: &str, types: &[&str]| {
            columns.iter().find(|column| column.name == name && types.contains(&column.type_name.as_str()))
        };
        find("version", &["bigint"])?;
        find("expires_at", &["timestamp with time zone"])?;
        Some(Self {
            key: find("key", &["text"])?,
            value: find("value", &["text", "jsonb", "bytea"])?,
            raw: find("raw", &["bytea"])?,
        })
    }

    /// Whether the values are `jsonb`, which keeps the meaning of JSON but not its bytes.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.value.type_name == "jsonb"
    }
}

/// An open read-only transaction on one table.
pub struct TableReader {
    session: Session,
    name: String,
    columns: Vec<Column>,
}

impl TableReader {
    /// Connects and looks up the columns.
    ///
    /// # Errors
    /// If the server cannot be reached or refuses the user, or if the table does not exist.
    pub async fn open(server: &Server, table: &TableName) -> Result<Self> {
        let session = server.connect().await?;
        let name = table.quoted();
        // With READ COMMITTED, the SELECT takes its snapshot after it has locked the table. In an earlier snapshot, a
        // table that another transaction truncates and refills, or rewrites with ALTER TABLE, would be empty.
        let begin = session.begin("ISOLATION LEVEL READ COMMITTED READ ONLY");
        session.client.batch_execute(&format!("{begin}; {SETTINGS}")).await?;
        let mut columns = Vec::new();
        for row in session.client.query_typed(COLUMNS, &[(&name, Type::TEXT)]).await? {
            columns.push(Column { name: row.try_get(0)?, type_name: row.try_get(1)? });
        }
        if columns.is_empty() {
            let advice = "name a table or view with --table TABLE or --table SCHEMA.TABLE; letter case counts";
            return Err(TableError::refused(format!("table {name} does not exist"), advice));
        }
        Ok(Self { session, name, columns })
    }

    /// Sentences about the connection, for example that it fell back to plain text.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.session.warnings
    }

    /// The columns in the order of the table.
    #[must_use]
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// The recoveries that an import into `keyspace` amounts to: one if the table, or a table behind the view, may be
    /// that keyspace's mirror.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn recoveries(&self, keyspace: &Keyspace) -> Result<Vec<Recovery>> {
        Recovery::find(&self.session.client, &self.name, keyspace).await
    }

    /// Streams all rows, each with one cell per field.
    ///
    /// # Errors
    /// If the user may not read the fields, or if the connection fails.
    pub async fn rows(&self, fields: &[Field<'_>]) -> Result<impl Stream<Item = Result<Vec<Cell>>> + use<'_>> {
        let expression = |field: &Field<'_>| match field {
            Field::Column(column) => column.bytes(),
            Field::Json => text_bytes("row_to_json(source.*)"),
        };
        self.select(fields.iter().map(expression).collect()).await
    }

    /// Streams all rows of a mirror's table.
    ///
    /// # Errors
    /// If the user may not read the table, or if the connection fails.
    pub async fn mirrored_entries(
        &self,
        columns: MirrorColumns<'_>,
    ) -> Result<impl Stream<Item = Result<MirroredEntry>> + use<'_>> {
        let expressions = vec![columns.key.bytes(), columns.value.bytes(), columns.raw.bytes(), text_bytes(EXPIRES_MS)];
        let is_json = columns.is_json();
        Ok(self.select(expressions).await?.map_ok(move |cells| mirrored_entry(cells, is_json)))
    }

    async fn select(&self, expressions: Vec<String>) -> Result<impl Stream<Item = Result<Vec<Cell>>> + use<'_>> {
        let no_parameters = std::iter::empty::<(i32, Type)>();
        let rows = self.session.client.query_typed_raw(&query(&self.name, &expressions), no_parameters).await?;
        Ok(rows.map(|row| cells(&row?)))
    }
}

/// Selects each `bytea` expression, or NULL if it is too large, followed by its length.
fn query(table: &str, expressions: &[String]) -> String {
    let mut inner = Vec::new();
    let mut outer = Vec::new();
    for (number, expression) in expressions.iter().enumerate() {
        let length = format!("octet_length(c{number})");
        inner.push(format!("{expression} AS c{number}"));
        outer.push(format!("CASE WHEN {length} <= {CELL_BYTES_MAX} THEN c{number} END, {length}"));
    }
    // OFFSET 0 keeps the planner from inlining the subquery, which would evaluate each expression three times.
    format!("SELECT {} FROM (SELECT {} FROM {table} AS source OFFSET 0) AS cells", outer.join(", "), inner.join(", "))
}

fn cells(row: &Row) -> Result<Vec<Cell>> {
    let cell = |at: usize| {
        Ok(match (row.try_get::<_, Option<&[u8]>>(at)?, row.try_get::<_, Option<i32>>(at + 1)?) {
            (Some(bytes), _) => Cell::Bytes(Bytes::copy_from_slice(bytes)),
            (None, Some(length)) => Cell::TooLarge(length.unsigned_abs().into()),
            (None, None) => Cell::Null,
        })
    };
    (0..row.len()).step_by(2).map(cell).collect()
}

/// Decodes the cells of `key`, `value`, `raw` and [`EXPIRES_MS`].
fn mirrored_entry(cells: Vec<Cell>, is_json: bool) -> MirroredEntry {
    let mut cells = cells.into_iter();
    let [key, value, raw, expires_ms] = std::array::from_fn(|_| cells.next().unwrap_or(Cell::Null));
    let bytes = |cell: Cell| if let Cell::Bytes(bytes) = cell { bytes } else { Bytes::new() };
    let value = match value {
        Cell::Null => raw,
        Cell::Bytes(json) if is_json => Cell::Bytes(compact_json(&json)),
        other @ (Cell::Bytes(_) | Cell::TooLarge(_)) => other,
    };
    let expires_ms = str::from_utf8(&bytes(expires_ms)).ok().and_then(|digits| digits.parse().ok());
    MirroredEntry { key: decode_key(bytes(key)), value, expires_ms }
}

/// Decodes the `\x` and hexadecimal digits in which a mirror writes a key that is not text.
pub(super) fn decode_key(text: Bytes) -> Bytes {
    let digit = |digit: &u8| char::from(*digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let byte = |pair: &[u8]| Some((digit(pair.first()?)? << 4) | digit(pair.get(1)?)?);
    let decoded: Option<Vec<u8>> = text.strip_prefix(b"\\x").and_then(|digits| digits.chunks(2).map(byte).collect());
    decoded.map_or(text, Bytes::from)
}

/// Removes the spaces that `jsonb` prints after commas and colons. With them, a value near the size limit would exceed
/// it.
pub(super) fn compact_json(json: &[u8]) -> Bytes {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let keeps = |byte: &u8| {
        is_in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || *byte != b' '
    };
    json.iter().copied().filter(keeps).collect()
}

#[cfg(test)]
mod tests {
    use super::super::row::key_text;
    use super::*;

    #[test]
    fn every_key_that_a_mirror_writes_is_decoded() {
        for key in [&b"user:1"[..], b"\xff\0", b"\\xff00", b"\\x", b"a\\x00", "\u{e4}".as_bytes()] {
            assert_eq!(decode_key(key_text(key).unwrap().into_owned().into()), key);
        }
        for other in ["\\xf", "\\xzz", "\\x+1"] {
            assert_eq!(decode_key(other.into()), other);
        }
    }

    #[test]
    fn compact_json_keeps_the_spaces_in_strings() {
        let printed = br#"{"a b": [1, "c \" d", "e\\"], "f": " "}"#;
        assert_eq!(compact_json(printed), br#"{"a b":[1,"c \" d","e\\"],"f":" "}"#[..]);
    }
}
