//! The state machine's additions for the shard of an etcd keyspace (docs/adr/0092).
//!
//! An etcd write is translated into an ordinary command. The edits of every command, etcd or native, then get their
//! revision:
//!
//! ```text
//! Txn { if mod(a) = 7: put a, delete [b, d) }  ->  put a, delete b, delete c  ->  revision 12
//! ```
//!
//! Invariants: these rules are a part of the log format; only the values that a reply returns may differ between
//! replicas.
//!
//! Not here: reading ranges and events (`data_engine::etcd`).

mod reads;
mod writer;
mod copies;
mod numbering;
mod lease_end;
mod deleted_values;
mod txn;
mod retries;

pub(super) use self::deleted_values::DeletedValues;
pub(super) use self::retries::stored_outcome;
pub(super) use self::writer::{DecodedCall, EtcdWriter};
