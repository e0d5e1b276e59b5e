//! The file formats of `kvctl export` and `kvctl import`: file extensions, field names and spreadsheet escaping.
//!
//! Invariants: all formats use the same field names, so that one table in the manual documents them.
//!
//! Not here: writing the files (`export::writer`), reading them (`import`).

use std::io;
use std::path::Path;

use crate::io::exit::Failure;

/// The JSON field or column for a text key.
pub(crate) const KEY: &str = "key";
/// The JSON field or column for a text value.
pub(crate) const VALUE: &str = "value";
/// The field for the expiry time in Unix milliseconds; null or empty if the key does not expire.
pub(crate) const EXPIRES_MS: &str = "expires_ms";
/// Replaces [`KEY`] for a binary key.
pub(crate) const KEY_BASE64: &str = "key_base64";
/// Replaces [`VALUE`] for a binary value.
pub(crate) const VALUE_BASE64: &str = "value_base64";

/// The table of a SQLite file that holds the entries.
pub(crate) const TABLE: &str = "entries";

/// The prefix that makes a spreadsheet read a cell as text.
///
/// `export` writes the value `=1+1` as `'=1+1`, and its exact bytes to `value_base64` as well. That second cell marks
/// the apostrophe as an escape, so apostrophes in all other rows and in the files of other programs are data.
pub(crate) const FORMULA_ESCAPE: char = '\'';

/// Returns whether a spreadsheet may evaluate a cell with this content. Some skip leading tabs and line breaks.
pub(crate) fn is_formula(cell: &[u8]) -> bool {
    matches!(cell.first(), Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r' | b'\n'))
}

/// Returns the cell without a [`FORMULA_ESCAPE`] that precedes a formula.
pub(crate) fn unescape_formula(cell: &[u8]) -> &[u8] {
    match cell.split_first() {
        Some((first, rest)) if char::from(*first) == FORMULA_ESCAPE && is_formula(rest) => rest,
        Some(_) | None => cell,
    }
}

/// The format of an export file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileFormat {
    /// One JSON object per line
    Jsonl,
    /// Comma-separated values
    Csv,
    /// Tab-separated values
    Tsv,
    /// A SQLite file
    Sqlite,
}

impl FileFormat {
    /// Infers the format from the file extension, ignoring case.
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

/// Returns whether a file name looks like a URL or a connection string of libpq. Either may hold a password, so errors
/// must not print it.
pub(crate) fn is_connection_string(file: &Path) -> bool {
    let text = file.to_string_lossy();
    text.contains("://") || text.contains("password=")
}

/// Returns the error for a file whose format cannot be inferred.
pub(crate) fn unknown_format(file: &Path) -> Failure {
    let name = if file.as_os_str() == "-" { "a stream".to_owned() } else { file.display().to_string() };
    Failure::usage(format!("cannot infer the format of {name} from its name"))
        .advise("pass --format, or use the extension .jsonl, .csv, .tsv or .sqlite")
}

/// Converts a CSV error, preserving the I/O error kind so that a broken pipe is still recognized.
pub(crate) fn io_error(error: csv::Error) -> io::Error {
    let text = error.to_string();
    if let csv::ErrorKind::Io(error) = error.into_kind() { error } else { io::Error::other(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_name_determines_the_format() {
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
