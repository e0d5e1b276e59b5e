//! Reads entries for `kvctl import` from Redis or Valkey RDB dumps and from etcd snapshots.
//!
//! Invariants: the number of an entry depends only on the bytes of the file, so that `--from-line` can resume an import.
//!
//! Not here: parsing the formats (kv-dumps).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _};
use std::path::Path;

use kv_dumps::{DumpError, Entry, etcd, redis};
use kv_proto::limits::EXPIRES_MS_MAX;
use xxhash_rust::xxh3::Xxh3;

use super::record::{LeftOut, Record, Sink};
use crate::io::exit::Failure;

const READ_BYTES: usize = 1 << 20;

pub(super) const NO_CHECKSUM: &str =
    "a copy of member/snap/db has no checksum and may lack the latest writes: prefer `etcdctl snapshot save`";

/// Reads one database of a dump. Returns the data that was not imported.
pub(super) fn read_redis(file: &Path, database: u64, sink: &mut Sink) -> Result<LeftOut, Failure> {
    let failed = |error| unreadable(file, error);
    let mut opened = File::open(file).map_err(|error| failed(DumpError::Io(error)))?;
    // The entries depend on the time, because expired keys and fields are left out. The file's bytes do not.
    sink.identify_by(digest(&mut opened, database).map_err(|error| failed(DumpError::Io(error)))?);
    let mut dump = redis::Reader::new(opened).map_err(failed)?.database(database);
    while let Some(entry) = dump.next().transpose().map_err(failed)? {
        put(dump.position(), entry, sink)?;
    }
    let summary = dump.summary();
    Ok(LeftOut {
        descriptions: summary.left_out(),
        needs_typed_import: summary.has_skipped_streams_or_databases(),
        expired: summary.expired,
    })
}

/// Hashes a whole dump with the number of the imported database, and returns to its start.
fn digest(dump: &mut File, database: u64) -> io::Result<u64> {
    // A pipe or an endless device is not hashed. The reader refuses it.
    if !dump.metadata()?.is_file() {
        return Ok(0);
    }
    let mut hash = Xxh3::with_seed(database);
    let mut reader = BufReader::with_capacity(READ_BYTES, &*dump);
    loop {
        let part = reader.fill_buf()?;
        if part.is_empty() {
            break;
        }
        hash.update(part);
        let length = part.len();
        reader.consume(length);
    }
    dump.rewind()?;
    Ok(hash.digest())
}

/// Reads the latest revision of a snapshot. Returns descriptions of the data that was not imported.
pub(super) fn read_etcd(file: &Path, sink: &mut Sink) -> Result<Vec<String>, Failure> {
    let mut snapshot = etcd::open(file).map_err(|error| unreadable(file, error))?;
    if !snapshot.summary().has_checksum {
        sink.warn(NO_CHECKSUM);
    }
    for (position, entry) in (1..).zip(&mut snapshot) {
        put(position, entry.map_err(|error| unreadable(file, error))?, sink)?;
    }
    Ok(left_out_of_etcd(&snapshot))
}

/// Describes the data that an exhausted reader has not returned.
pub(super) fn left_out_of_etcd(snapshot: &etcd::Reader) -> Vec<String> {
    let mut left_out = snapshot.summary().left_out();
    left_out.extend((snapshot.users() > 0).then(|| format!("users of etcd, with their roles: {}", snapshot.users())));
    left_out
}

fn put(position: u64, entry: Entry, sink: &mut Sink) -> Result<(), Failure> {
    let Entry { key, value, expires_ms } = entry;
    // Redis accepts expiry times far beyond the year 9999.
    let expires_ms = expires_ms.map(|at| at.min(EXPIRES_MS_MAX));
    sink.put(position, Ok(Record { position, key, value, expires_ms }))
}

pub(super) fn unreadable(file: &Path, error: DumpError) -> Failure {
    if let DumpError::Io(error) = error {
        return Failure::local("read", file, &error);
    }
    Failure::usage(format!("{}: {error}", file.display()))
}
