//! Reads keys and values from Redis and Valkey RDB dumps and from etcd snapshots.
//!
//! ```no_run
//! # fn main() -> Result<(), kv_dumps::DumpError> {
//! let mut dump = kv_dumps::redis::open("dump.rdb".as_ref())?;
//! for entry in &mut dump {
//!     let entry = entry?;
//!     println!("{:?} expires at {:?}", entry.key, entry.expires_ms);
//! }
//! for left_out in dump.summary().left_out() {
//!     eprintln!("skipped: {left_out}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Invariants:
//! - a file's checksum, if it has one, is verified before the first entry is returned, so the file is read twice;
//! - a damaged file either fails or parses as a valid file, and memory use stays proportional to its size;
//! - a reader returns no more entries after an error.
//!
//! Not here: writing the entries to a cluster (kvctl).

pub mod redis;
#[cfg(feature = "etcd")]
pub mod etcd;
mod foreign;
mod error;

use bytes::Bytes;

pub use crate::error::DumpError;
#[cfg(feature = "etcd")]
pub use crate::etcd::is_etcd;
pub use crate::redis::is_redis;

/// A key and its value at the time the file was saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value. Redis collections are encoded as JSON: see [`redis`].
    pub value: Bytes,
    /// The expiry time in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

/// Returns the system time in Unix milliseconds.
fn now_ms() -> u64 {
    let since_1970 = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since_1970.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}
