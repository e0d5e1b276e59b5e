//! Reads entries for `kvctl import` from Redis or Valkey RDB dumps and from etcd snapshots.
//!
//! Invariants: entries are numbered identically on every read, so that `--from-line` can resume an import.
//!
//! Not here: parsing the formats (kv-dumps).

use std::path::Path;
use std::time::UNIX_EPOCH;

use kv_dumps::{DumpError, Entry, etcd, redis};
use kv_proto::limits::EXPIRES_MS_MAX;

use super::record::{LeftOut, Record, Sink};
use crate::io::exit::Failure;
use crate::io::lifetime;

pub(super) const NO_CHECKSUM: &str =
    "a copy of member/snap/db has no checksum and may lack the latest writes: prefer `etcdctl snapshot save`";

/// Reads one database of a dump. Returns the data that was not imported.
pub(super) fn read_redis(file: &Path, database: u64, sink: &mut Sink) -> Result<LeftOut, Failure> {
    let dump = redis::open(file).map_err(|error| unreadable(file, error))?;
    // Keys that had expired when the dump was written are skipped and get no number.
    let saved = file.metadata().and_then(|metadata| metadata.modified()).ok();
    let saved = saved.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, lifetime::millis);
    let mut dump = dump.database(database).at(saved);
    read(file, &mut dump, sink)?;
    let summary = dump.summary();
    Ok(LeftOut { descriptions: summary.left_out(), needs_typed_import: summary.has_skipped_streams_or_databases() })
}

/// Reads the latest revision of a snapshot. Returns descriptions of the data that was not imported.
pub(super) fn read_etcd(file: &Path, sink: &mut Sink) -> Result<Vec<String>, Failure> {
    let mut snapshot = etcd::open(file).map_err(|error| unreadable(file, error))?;
    if !snapshot.summary().has_checksum {
        sink.warn(NO_CHECKSUM);
    }
    read(file, &mut snapshot, sink)?;
    Ok(left_out_of_etcd(&snapshot))
}

/// Describes the data that an exhausted reader has not returned.
pub(super) fn left_out_of_etcd(snapshot: &etcd::Reader) -> Vec<String> {
    let mut left_out = snapshot.summary().left_out();
    left_out.extend((snapshot.users() > 0).then(|| format!("users of etcd, with their roles: {}", snapshot.users())));
    left_out
}

fn read(
    file: &Path,
    entries: &mut impl Iterator<Item = Result<Entry, DumpError>>,
    sink: &mut Sink,
) -> Result<(), Failure> {
    for (position, entry) in (1..).zip(entries) {
        let Entry { key, value, expires_ms } = entry.map_err(|error| unreadable(file, error))?;
        // Redis accepts expiry times far beyond the year 9999.
        let expires_ms = expires_ms.map(|at| at.min(EXPIRES_MS_MAX));
        sink.put(position, Ok(Record { position, key, value, expires_ms }))?;
    }
    Ok(())
}

pub(super) fn unreadable(file: &Path, error: DumpError) -> Failure {
    if let DumpError::Io(error) = error {
        return Failure::local("read", file, &error);
    }
    Failure::usage(format!("{}: {error}", file.display()))
}
