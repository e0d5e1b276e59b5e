//! The interface between the load generator and the store under test.
//!
//! Not here: choosing operations (workload), the implementation for kv (cluster).

use std::fmt;

use bytes::Bytes;

/// One operation with its keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Read this key.
    Get(Bytes),
    /// Write this key.
    Put(Bytes, Bytes),
    /// Read this key, then write it if it is unchanged.
    CompareAndSet(Bytes, Bytes),
    /// Read this key, then write it.
    ReadModifyWrite(Bytes, Bytes),
    /// Read up to this many keys, starting at this key.
    Scan(Bytes, usize),
    /// Write these entries with the store's most efficient bulk operation.
    Batch(Vec<(Bytes, Bytes)>),
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The number of keys read or written.
    Keys(u64),
    /// A compare-and-set lost a race.
    Refused,
}

/// A store under load. Clones share the client library's resources, such as connections.
pub trait Target: Clone + Send + Sync + 'static {
    /// Why an operation failed.
    type Error: fmt::Display + Send + 'static;

    /// Executes one operation and returns its result.
    fn operate(&self, operation: Operation) -> impl Future<Output = Result<Answer, Self::Error>> + Send;
}
