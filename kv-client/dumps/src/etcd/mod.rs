//! Reads etcd 3 snapshots from `etcdctl snapshot save`, and copies of a member's `member/snap/db`.
//!
//! A snapshot is a bbolt database followed by a checksum. Prefer it to a copied `db`, which has no checksum, lacks
//! changes that are only in the WAL, and may contain a partial write if the member was running.
//!
//! The reader returns the latest revision of each key, most recently changed first. To skip older revisions and deleted
//! keys, it keeps up to 256 MiB of keys in memory, and a bit for each revision. It also keeps all leases, but no values.
//!
//! Leases restart: a leased key expires after the granted TTL, or the TTL remaining at the last checkpoint, counted
//! from now. A snapshot does not record the actual remaining time, and etcd does the same on restore. Users are only
//! counted; roles and alarms are not read.

mod reader;
mod live;
mod messages;
mod tree;
mod pages;
mod check;

use std::fs::File;
use std::path::Path;

pub use self::check::is_etcd;
pub use self::reader::{KeyLease, LiveKey, Reader, Summary};
use crate::error::DumpError;

/// Opens and validates a snapshot. It must be a regular file, because the reader seeks.
pub fn open(path: &Path) -> Result<Reader, DumpError> {
    Reader::new(File::open(path)?)
}
