//! Makes RocksDB replace chosen files, through calls that the rocksdb crate does not wrap.
//!
//! Not here: choosing the files (kv-raft, `data_engine`).

#![allow(unsafe_code, reason = "calls RocksDB's C API")]

use std::ffi::{CStr, c_char};
use std::{io, ptr};

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr as _, ColumnFamily, DB, Options};

pub use crate::bridge::ffi::Compaction;
use crate::bridge::{self, DiskGuard, raw_db, raw_options, raw_table};
use crate::tables::list_files;

/// Sets the compaction filter of a column family, which [`Compaction::blob_files`] and [`Compaction::purges_through`] need.
pub fn add_filter(options: &mut Options) {
    bridge::ffi::add_rewrite_filter(raw_options(options));
}

/// Runs a compaction into files of `file_bytes`, on the calling thread. Returns false if another compaction has taken
/// one of the files, or the database is closing.
///
/// `has_space` gets the size of each write to a disk. If it refuses one, the output is deleted, and the call fails with
/// [`io::ErrorKind::StorageFull`].
pub fn compact(
    db: &DB,
    table: &ColumnFamily,
    compaction: &Compaction,
    file_bytes: u64,
    has_space: Box<dyn FnMut(u64) -> bool>,
) -> io::Result<bool> {
    let mut guard = DiskGuard { has_space, has_refused: false };
    let has_lost_a_file = || {
        let live = list_files(db, table).tables;
        !compaction
            .files
            .iter()
            .all(|number| live.iter().any(|file| file.number == *number && file.level <= compaction.level))
    };
    match bridge::ffi::compact(raw_db(db), raw_table(table), compaction, file_bytes, &mut guard) {
        Ok(false) if guard.has_refused => Err(io::ErrorKind::StorageFull.into()),
        Err(_) if has_lost_a_file() => Ok(false),
        result => result.map_err(io::Error::other),
    }
}

/// Starts a new manifest. `change` must change the set of files, as a flush does.
pub fn manifest(db: &DB, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    set_manifest_limit(db, c"1", c"0")?;
    let changed = change();
    // RocksDB's defaults.
    set_manifest_limit(db, c"1073741824", c"500").and(changed)
}

/// RocksDB starts a new manifest once the current one has this size and has grown by this percentage.
fn set_manifest_limit(db: &DB, bytes: &CStr, growth_percent: &CStr) -> io::Result<()> {
    let names = [c"max_manifest_file_size".as_ptr(), c"max_manifest_space_amp_pct".as_ptr()];
    let values = [bytes.as_ptr(), growth_percent.as_ptr()];
    // SAFETY: both arrays hold two C strings, which outlive the call, as does the database.
    checked(|error| unsafe { ffi::rocksdb_set_db_options(db.as_raw_ptr(), 2, names.as_ptr(), values.as_ptr(), error) })
        .map_err(io::Error::other)
}

/// Runs a call of the C API with a place for its error message.
fn checked(call: impl FnOnce(*mut *mut c_char)) -> Result<(), String> {
    let mut error = ptr::null_mut();
    call(&raw mut error);
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: RocksDB has stored a C string, which the caller owns and frees with `rocksdb_free`.
    unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(message)
    }
}
