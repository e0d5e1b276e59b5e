//! The etcd v3 API: validates etcd's requests, turns them into bounded calls to the shard of an etcd keyspace, and
//! combines the replies into etcd's responses (docs/etcd/README.md).
//!
//! The crate sees the node only through the traits of [`node`]. Modules are declared in the order in which a request
//! passes through them.
//!
//! Not here: connections and authentication (kv-node, `listen::etcd`); evaluating transactions and counting revisions
//! (kv-raft, `state_machine::etcd`).

pub mod gateway;
mod frontend;
pub mod unauthenticated;
mod recipes;
mod method;
mod watch;
mod lease;
mod health;
mod snapshot;
mod maintenance;
mod txn;
mod range;
mod validate;
mod access;
mod leader;
mod shard;
pub mod node;
mod framing;
mod error;

pub use error::Error;
pub use framing::Body;
pub use frontend::{Frontend, Request, Settings};
pub use health::HealthCheck;
pub use maintenance::VERSION;
pub use method::Method;
pub use shard::Memory;
pub use unauthenticated::UNAUTHENTICATED_BYTES_MAX;

#[cfg(test)]
mod tests;
