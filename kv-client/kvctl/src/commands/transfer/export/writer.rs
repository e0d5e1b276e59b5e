//! Encodes exported entries as JSON Lines, CSV, TSV or SQLite.
//!
//! Invariants: encoding is lossless. Binary data goes into a separate base64 field, or into a BLOB.
//!
//! Not here: reading entries from the cluster (`export`), parsing the files (`import`).

use std::io::{self, BufWriter, Write};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv_client::Entry;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde::Serialize;

use crate::io::file_format::{
    EXPIRES_MS, FORMULA_ESCAPE, FileFormat, KEY, KEY_BASE64, TABLE, VALUE, VALUE_BASE64, io_error, is_formula,
};

/// The output of a text format: a file or standard output.
pub(super) type Target = Box<dyn Write + Send>;

/// An entry as it is exported.
#[derive(Clone, Debug)]
pub(super) struct ExportEntry {
    /// The key.
    pub(super) key: Bytes,
    /// The value.
    pub(super) value: Bytes,
    /// The expiry time in Unix milliseconds.
    pub(super) expires_ms: Option<u64>,
}

impl ExportEntry {
    /// Combines an entry with its expiry time.
    pub(super) fn new(entry: Entry, expires_ms: Option<u64>) -> Self {
        Self { key: entry.key, value: entry.value, expires_ms }
    }

    /// Returns the combined size of key and value in bytes.
    pub(super) fn len(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

/// How CSV and TSV files hold text that a spreadsheet would evaluate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Formulas {
    /// With a [`FORMULA_ESCAPE`] in front.
    Escaped,
    /// Unchanged.
    Raw,
}

impl Formulas {
    /// Returns the text cell and the base64 cell of a key or value.
    fn cells(self, bytes: &[u8]) -> (String, String) {
        let needs_escape = |text: &str| self == Self::Escaped && is_formula(text.as_bytes());
        let escape = |text: String| if needs_escape(&text) { format!("{FORMULA_ESCAPE}{text}") } else { text };
        match std::str::from_utf8(bytes) {
            Ok(text) if needs_escape(text) => (escape(text.to_owned()), STANDARD.encode(bytes)),
            Ok(text) => (text.to_owned(), String::new()),
            // Base64 can begin with `+`.
            Err(_) => (String::new(), escape(STANDARD.encode(bytes))),
        }
    }

    /// Returns the cells of an entry, in the order of the columns.
    fn row(self, entry: &ExportEntry) -> [String; 5] {
        let (key, key_base64) = self.cells(&entry.key);
        let (value, value_base64) = self.cells(&entry.value);
        let expires = entry.expires_ms.map_or_else(String::new, |ms| ms.to_string());
        [key, value, expires, key_base64, value_base64]
    }
}

/// A file that is being written.
pub(super) enum Writer {
    /// JSON Lines.
    Lines(BufWriter<Target>),
    /// CSV or TSV.
    Table(Box<csv::Writer<Target>>, Formulas),
    /// SQLite.
    Database(Connection),
}

impl Writer {
    /// Creates a writer for a text format. Returns `None` for SQLite.
    pub(super) fn text(format: FileFormat, formulas: Formulas, target: Target) -> io::Result<Option<Self>> {
        let separator = match format {
            FileFormat::Jsonl => return Ok(Some(Self::Lines(BufWriter::new(target)))),
            FileFormat::Csv => b',',
            FileFormat::Tsv => b'\t',
            FileFormat::Sqlite => return Ok(None),
        };
        let mut table = csv::WriterBuilder::new().delimiter(separator).from_writer(target);
        table.write_record([KEY, VALUE, EXPIRES_MS, KEY_BASE64, VALUE_BASE64]).map_err(io_error)?;
        Ok(Some(Self::Table(Box::new(table), formulas)))
    }

    /// Creates a SQLite database in an empty file. It needs no journal, because the file is renamed only when complete.
    pub(super) fn database(file: &Path) -> io::Result<Self> {
        let database = Connection::open(file).map_err(io::Error::other)?;
        let begin = format!(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN;
             CREATE TABLE {TABLE} ({KEY} NOT NULL, {VALUE} NOT NULL, {EXPIRES_MS} INTEGER);"
        );
        database.execute_batch(&begin).map_err(io::Error::other)?;
        Ok(Self::Database(database))
    }

    /// Adds entries.
    pub(super) fn write(&mut self, entries: &[ExportEntry]) -> io::Result<()> {
        match self {
            Self::Lines(lines) => entries.iter().try_for_each(|entry| {
                serde_json::to_writer(&mut *lines, &Line::of(entry))?;
                lines.write_all(b"\n")
            }),
            Self::Table(table, formulas) => {
                entries.iter().try_for_each(|entry| table.write_record(formulas.row(entry))).map_err(io_error)
            }
            Self::Database(database) => insert(database, entries).map_err(io::Error::other),
        }
    }

    /// Flushes and closes the output.
    pub(super) fn finish(self) -> io::Result<()> {
        match self {
            Self::Lines(mut lines) => lines.flush(),
            Self::Table(mut table, _) => table.flush(),
            Self::Database(database) => {
                // Build the index last, since keys may arrive in any order.
                let end = format!("CREATE UNIQUE INDEX {TABLE}_by_{KEY} ON {TABLE} ({KEY}); COMMIT;");
                database.execute_batch(&end).map_err(io::Error::other)?;
                database.close().map_err(|(_, error)| io::Error::other(error))
            }
        }
    }
}

/// An entry as a JSON object.
#[derive(Serialize)]
struct Line<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

impl<'a> Line<'a> {
    fn of(entry: &'a ExportEntry) -> Self {
        let text = |bytes: &'a Bytes| match std::str::from_utf8(bytes) {
            Ok(text) => (Some(text), None),
            Err(_) => (None, Some(STANDARD.encode(bytes))),
        };
        let (key, key_base64) = text(&entry.key);
        let (value, value_base64) = text(&entry.value);
        Self { key, key_base64, value, value_base64, expires_ms: entry.expires_ms }
    }
}

fn insert(database: &Connection, entries: &[ExportEntry]) -> rusqlite::Result<()> {
    let mut insert = database.prepare(&format!("INSERT INTO {TABLE} VALUES (?, ?, ?)"))?;
    for entry in entries {
        insert.execute((stored(&entry.key), stored(&entry.value), entry.expires_ms.map(u64::cast_signed)))?;
    }
    Ok(())
}

/// Stores UTF-8 as TEXT, which users can read and search, and other bytes as a BLOB.
fn stored(bytes: &Bytes) -> ValueRef<'_> {
    if std::str::from_utf8(bytes).is_ok() { ValueRef::Text(bytes) } else { ValueRef::Blob(bytes) }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Vec<u8>>>);

    impl Write for Memory {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn entries() -> Vec<ExportEntry> {
        let exported = |key: &'static [u8], value: &'static [u8], expires_ms| ExportEntry {
            key: Bytes::from_static(key),
            value: Bytes::from_static(value),
            expires_ms,
        };
        vec![
            exported(b"a", b"say \"hi\",\r\nthen 007", None),
            exported(b"b\xff", b"", Some(1_700_000_000_000)),
            exported("é".as_bytes(), b"\x00\xfe", None),
        ]
    }

    fn written(format: FileFormat) -> String {
        let memory = Memory::default();
        let mut writer = Writer::text(format, Formulas::Escaped, Box::new(memory.clone())).unwrap().unwrap();
        writer.write(&entries()).unwrap();
        writer.finish().unwrap();
        let bytes = memory.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn text_is_readable_and_other_bytes_are_base64() {
        let lines = "\
{\"key\":\"a\",\"value\":\"say \\\"hi\\\",\\r\\nthen 007\"}
{\"key_base64\":\"Yv8=\",\"value\":\"\",\"expires_ms\":1700000000000}
{\"key\":\"é\",\"value_base64\":\"AP4=\"}
";
        assert_eq!(written(FileFormat::Jsonl), lines);
        let table = "\
key,value,expires_ms,key_base64,value_base64
a,\"say \"\"hi\"\",\r\nthen 007\",,,
,,1700000000000,Yv8=,
é,,,,AP4=
";
        assert_eq!(written(FileFormat::Csv), table);
        assert!(written(FileFormat::Tsv).starts_with("key\tvalue\texpires_ms\t"));
    }

    #[test]
    fn a_database_keeps_text_as_text() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = Writer::database(file.path()).unwrap();
        writer.write(&entries()).unwrap();
        writer.finish().unwrap();
        let database = Connection::open(file.path()).unwrap();
        let query = "SELECT group_concat(typeof(key) || ' ' || typeof(value), ', ') FROM entries";
        let kinds: String = database.query_row(query, (), |row| row.get(0)).unwrap();
        assert_eq!(kinds, "text text, blob text, text blob");
    }
}
