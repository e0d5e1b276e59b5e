//! Clears the way for a SQLite export. SQLite finds a database's write-ahead log and rollback journal by their names,
//! so it would apply those of an earlier file to the new one.

use std::io;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::io::exit::Failure;

const SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// Removes the journals beside `file` without damaging the database that it holds. Fails while another program uses
/// them. The returned connection keeps other programs from creating them again: hold it until the file is replaced.
pub(super) fn remove(file: &Path) -> Result<Option<Connection>, Failure> {
    let journals = SUFFIXES.map(|suffix| {
        let mut name = file.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    });
    let Some(journal) = journals.iter().find(|journal| journal.exists()) else { return Ok(None) };
    let lock = match file.exists().then(|| lock(file)).transpose() {
        Ok(lock) => lock,
        Err(error)
            if matches!(error.sqlite_error_code(), Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt)) =>
        {
            None
        }
        Err(error) => {
            let cause = io::Error::other(format!("its journal {} would damage the export: {error}", journal.display()));
            let advice = "close the programs that have the database open, or export to another file";
            return Err(Failure::local("replace", file, &cause).advise(advice));
        }
    };
    for journal in &journals {
        match std::fs::remove_file(journal) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Failure::local("remove", journal, &error));
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(lock)
}

/// Locks a database, after SQLite has applied its log or rolled back its journal.
fn lock(file: &Path) -> rusqlite::Result<Connection> {
    let database = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // Only the sole connection of a database can leave write-ahead logging.
    database.query_row("PRAGMA journal_mode = DELETE", (), |_| Ok(()))?;
    database.execute_batch("BEGIN EXCLUSIVE")?;
    Ok(database)
}
