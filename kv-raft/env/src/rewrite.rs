//! Makes RocksDB replace one of its files or abort a compaction, through calls of its C API that the rocksdb crate does
//! not wrap.
//!
//! Not here: choosing the files (kv-raft, `data_engine`).

#![allow(unsafe_code, reason = "calls RocksDB's C API")]

use std::ffi::{CStr, CString, c_char};
use std::{io, ptr};

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, ColumnFamily, DB, LiveFile};

/// Compacts an SST file into a new file on the same level, on the calling thread. Returns false if another compaction
/// has taken the file, or the database is closing.
pub fn table_file(db: &DB, family: &ColumnFamily, file_name: &str, level: i32) -> io::Result<bool> {
    let name = CString::new(file_name)?;
    // SAFETY: the column family belongs to the database, and both outlive the call, as does the one name. RocksDB
    // accepts null for the options and for each output.
    let compacted = checked(|error| unsafe {
        let (db, names) = (db.as_raw_ptr(), [name.as_ptr()]);
        let (outputs, count, job) = (ptr::null_mut(), ptr::null_mut(), ptr::null_mut());
        ffi::rocksdb_compact_files_cf(
            db,
            family.inner(),
            ptr::null(),
            names.as_ptr(),
            1,
            level,
            0,
            outputs,
            count,
            job,
            error,
        );
    });
    let has_moved = || {
        let is_same = |live: &LiveFile| live.name.trim_start_matches('/') == file_name && live.level == level;
        db.live_files().is_ok_and(|files| !files.iter().any(is_same))
    };
    match compacted {
        Ok(()) => Ok(true),
        Err(why) if why.starts_with("Operation aborted") || why.starts_with("Shutdown") || has_moved() => Ok(false),
        Err(why) => Err(io::Error::other(why)),
    }
}

/// Aborts the running manual compactions, which discard their output, and waits for them.
pub fn abort_manual_compactions(db: &DB) {
    // SAFETY: the database outlives both calls, which RocksDB allows from any thread.
    unsafe {
        ffi::rocksdb_disable_manual_compaction(db.as_raw_ptr());
        ffi::rocksdb_enable_manual_compaction(db.as_raw_ptr());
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
