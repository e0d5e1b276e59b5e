//! Reads RDB dumps from Redis (format versions 1 to 15, up to Redis 8.10) and Valkey.
//!
//! Strings are returned unchanged. Collections are encoded as JSON:
//!
//! | Redis | JSON |
//! |---|---|
//! | list, set | `["a", "b"]` |
//! | sorted set | `[["a", 1], ["b", 2.5]]`; infinite scores are `"inf"` and `"-inf"` |
//! | hash | `{"name": "value"}`; `[["name", "value"]]` if any name is not UTF-8 |
//!
//! An element that is not valid UTF-8 becomes `{"base64": "..."}`.
//!
//! The reader skips and counts streams, arrays, functions, module data, keys outside the selected database, and expired
//! keys and fields. Hash fields lose their individual expiry times.
//!
//! [`Reader::next_key`] instead returns typed values from all databases, including streams. [`Payload`] reads and
//! writes the single value that `DUMP` returns and `RESTORE` takes.

mod records;
mod payload;
mod output;
mod invariants;
mod summary;
mod json;
mod typed;
mod value;
mod stream;
mod skipped;
mod hash;
mod packed;
mod input;
mod lzf;
mod check;

use std::fs::File;
use std::path::Path;

pub use self::check::is_redis;
pub use self::payload::{Payload, PayloadError};
pub use self::records::Reader;
pub use self::stream::{Consumer, Group, Pending, Stream, StreamId};
pub use self::summary::Summary;
pub use self::typed::{Key, Typed};
use crate::error::DumpError;

/// Opens and validates a dump. It must be a regular file, because it is read twice.
pub fn open(path: &Path) -> Result<Reader, DumpError> {
    Reader::new(File::open(path)?)
}
