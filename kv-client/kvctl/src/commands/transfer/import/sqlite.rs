//! Reads entries for `kvctl import` from a table or view in a SQLite file.
//!
//! Invariants: the file is opened read-only, and its schema and pages are not trusted.
//!
//! Not here: mapping columns to entries (`columns`).

use std::path::Path;

use kv_view::human;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};

use super::columns::Columns;
use super::record::Sink;
use super::selection::{ColumnArgs, UnusedNames};
use crate::io::batch_format::Encodings;
use crate::io::exit::Failure;
use crate::io::file_format::TABLE;

/// Reads all rows of a table.
pub(super) fn read(
    file: &Path,
    table: Option<&str>,
    chosen: &ColumnArgs,
    encodings: Encodings,
    sink: &mut Sink,
) -> Result<(), Failure> {
    if file.as_os_str() == "-" {
        return Err(Failure::usage("a SQLite file cannot be read from a stream").advise("name the file"));
    }
    let name = sink.locator.file.clone();
    // Open the file first, because SQLite's own error does not say why it failed.
    std::fs::File::open(file).map_err(|error| Failure::local("read", file, &error))?;
    let failed = |error: rusqlite::Error| Failure::usage(format!("cannot read {name}: {error}"));
    let database = open_untrusted(file).map_err(failed)?;
    let table = match table {
        Some(table) => table.to_owned(),
        None => only_table(&database, &name, failed)?,
    };
    let quoted = table.replace('"', "\"\"");
    let mut query = database.prepare(&format!("SELECT * FROM \"{quoted}\"")).map_err(failed)?;
    let columns = Columns::find(&query.column_names().collect::<Vec<_>>(), chosen).map_err(|why| {
        Failure::usage(format!("table {table} of {name}: {why}")).advise("choose the key column with --key-column NAME")
    })?;
    UnusedNames::new(chosen, "column").report(columns.unused(), sink);
    let mut rows = query.query(()).map_err(failed)?;
    let mut number = 0;
    while let Some(row) = rows.next().map_err(failed)? {
        number += 1;
        if number >= sink.from {
            sink.put(number, columns.record(number, encodings, |at| row.get_ref(at).unwrap_or(ValueRef::Null)))?;
        }
    }
    Ok(())
}

/// Opens a file of unknown origin with SQLite's defences against a malformed database.
///
/// Views, virtual tables and `trusted_schema` stay enabled, because users import views with full-text queries. kvctl
/// registers no function with side effects that a schema could call.
fn open_untrusted(file: &Path) -> rusqlite::Result<Connection> {
    let database = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    database.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    // Detects a malformed page when it is loaded. Memory mapping is off by default.
    database.pragma_update(None, "cell_size_check", true)?;
    Ok(database)
}

/// Returns the default table: the one that `export` writes, or the only one.
fn only_table(
    database: &Connection,
    name: &str,
    failed: impl Fn(rusqlite::Error) -> Failure,
) -> Result<String, Failure> {
    let query =
        "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite_%' ORDER BY name";
    let mut query = database.prepare(query).map_err(&failed)?;
    let tables = query.query_map((), |row| row.get(0)).and_then(Iterator::collect::<rusqlite::Result<Vec<String>>>);
    let tables = tables.map_err(&failed)?;
    match tables.as_slice() {
        [] => Err(Failure::usage(format!("{name} holds no table"))),
        [only] => Ok(only.clone()),
        all if all.iter().any(|table| table == TABLE) => Ok(TABLE.to_owned()),
        all => {
            let failure = Failure::usage(format!("{name} holds {} tables: {}", all.len(), human::list(all)));
            Err(failure.advise("choose the table with --table NAME"))
        }
    }
}
