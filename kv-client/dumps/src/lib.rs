//! Keys and values out of what other stores save: dumps of Redis and Valkey, and snapshots of etcd.
//!
//! ```no_run
//! # fn main() -> Result<(), kv_dumps::DumpError> {
//! let mut dump = kv_dumps::redis::open("dump.rdb".as_ref())?;
//! for entry in &mut dump {
//!     let entry = entry?;
//!     println!("{:?} expires at {:?}", entry.key, entry.expires_ms);
//! }
//! for left_out in dump.summary().left_out() {
//!     eprintln!("not taken over: {left_out}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Invariants:
//! - a checksum, where the file has one, is compared before the first entry is given, so the file is read twice;
//! - a damaged file is an error or reads as if it were whole, and never costs more memory than its own size suggests;
//! - after an error a reader gives nothing more.
//!
//! Not here: writing the entries to a cluster (kvctl).
//!
//! The modules in the order a file meets them:

pub mod redis;
pub mod etcd;
mod foreign;
mod error;

use bytes::Bytes;

pub use crate::error::DumpError;
pub use crate::etcd::is_etcd;
pub use crate::redis::is_redis;

/// A key as a store had it when it saved the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value, or what stands for it: see [`redis`] for values that are no strings.
    pub value: Bytes,
    /// When the key is to end, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// The time of this machine's clock, in milliseconds since 1970.
fn now_ms() -> u64 {
    let since_1970 = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since_1970.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}
