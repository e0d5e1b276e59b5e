//! The files that `export` writes and `import` reads: what they are called, and the names of what an entry has in them.
//!
//! Invariants: what an entry has is called the same in all of them, so that one table of the manual explains them.
//!
//! Not here: writing them (export/writer), reading them (import).

use std::io;
use std::path::Path;

use crate::io::exit::Failure;

/// Fields of an entry: of a JSON object, or columns. A key or value that is no text has the field with `_base64` instead.
pub(crate) const KEY: &str = "key";
/// See [`KEY`].
pub(crate) const VALUE: &str = "value";
/// When the entry ceases to exist, in milliseconds since 1970; null or empty if nothing ends it by itself.
pub(crate) const EXPIRES_MS: &str = "expires_ms";
/// See [`KEY`].
pub(crate) const KEY_BASE64: &str = "key_base64";
/// See [`KEY`].
pub(crate) const VALUE_BASE64: &str = "value_base64";

/// The table of a SQLite file that holds the entries.
pub(crate) const TABLE: &str = "entries";

/// The prefix that makes a spreadsheet read a cell as text.
///
/// `export` writes the value `=1+1` as `'=1+1`, and its exact bytes to `value_base64` as well. That second cell marks the apostrophe
/// as an escape, so apostrophes in all other rows and in the files of other programs are data.
pub(crate) const FORMULA_ESCAPE: char = '\'';

/// Whether a spreadsheet may evaluate a cell with this content. Some skip leading tabs and line breaks.
pub(crate) fn is_formula(cell: &[u8]) -> bool {
    matches!(cell.first(), Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r' | b'\n'))
}

/// The cell without a [`FORMULA_ESCAPE`] that precedes a formula.
pub(crate) fn unescape_formula(cell: &[u8]) -> &[u8] {
    match cell.split_first() {
        Some((first, rest)) if char::from(*first) == FORMULA_ESCAPE && is_formula(rest) => rest,
        Some(_) | None => cell,
    }
}

/// What a file holds entries as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileFormat {
    /// One JSON object a line
    Jsonl,
    /// A table with commas
    Csv,
    /// A table with tabs
    Tsv,
    /// A SQLite file
    Sqlite,
}

impl FileFormat {
    /// As the name ends, whatever the case; None if that says nothing.
    pub(crate) fn of_name(file: &Path) -> Option<Self> {
        let ending = file.extension()?.to_str()?.to_lowercase();
        Some(match ending.as_str() {
            "jsonl" | "ndjson" | "json" => Self::Jsonl,
            "csv" => Self::Csv,
            "tsv" | "tab" => Self::Tsv,
            "sqlite" | "sqlite3" | "db" | "db3" => Self::Sqlite,
            _ => return None,
        })
    }
}

/// Whether a file name looks like a URL or a connection string of libpq. Either may hold a password, so errors must not print it.
pub(crate) fn is_connection_string(file: &Path) -> bool {
    let text = file.to_string_lossy();
    text.contains("://") || text.contains("password=")
}

/// What to say where nothing tells the format.
pub(crate) fn unclear(file: &Path) -> Failure {
    let name = if file.as_os_str() == "-" { "a stream".to_owned() } else { file.display().to_string() };
    Failure::usage(format!("the name of {name} does not tell its format"))
        .advise("say it with --format, or end the name with .jsonl, .csv, .tsv or .sqlite")
}

/// What kept a table from being read or written, so that a pipe that nobody reads any more is still known as one.
pub(crate) fn io_error(error: csv::Error) -> io::Error {
    let text = error.to_string();
    if let csv::ErrorKind::Io(error) = error.into_kind() { error } else { io::Error::other(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_tells_the_format() {
        for (name, format) in [
            ("a.jsonl", Some(FileFormat::Jsonl)),
            ("a.b/c.JSON", Some(FileFormat::Jsonl)),
            ("users.Csv", Some(FileFormat::Csv)),
            ("a.tsv", Some(FileFormat::Tsv)),
            ("a.db", Some(FileFormat::Sqlite)),
            ("a.csv.gz", None),
            ("csv", None),
            ("-", None),
        ] {
            assert_eq!(FileFormat::of_name(Path::new(name)), format, "{name}");
        }
    }
}
