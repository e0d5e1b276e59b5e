//! The Rust client of kv, a Raft-replicated, sharded key-value store.
//!
//! ```no_run
//! use futures::TryStreamExt as _;
//! use kv_client::{CasResult, Client};
//!
//! # async fn run() -> Result<(), kv_client::Error> {
//! let client = Client::connect(["127.0.0.1:7001"]).await?;
//!
//! client.put("user:1", "Ada").await?;
//! if let Some(entry) = client.get("user:1").await? {
//!     let renamed = client.compare_and_set("user:1").expect_version(entry.version).set("Ada Lovelace").await?;
//!     assert!(matches!(renamed, CasResult::Applied { .. } | CasResult::Refused { .. }));
//! }
//! let users: Vec<_> = client.scan().prefix("user:").stream().try_collect().await?;
//! println!("{} users", users.len());
//! # Ok(()) }
//! ```
//!
//! The client sends each request directly to its shard's leader, batched with other requests for that node. It retries
//! within the timeout when the leader changes, a node fails or a shard moves. A session makes each write apply at most
//! once across retries. After a timeout, [`Error::outcome`] says whether the write may have been applied.
//!
//! Invariants:
//! - a request ends by its timeout;
//! - a write that failed with [`Outcome::NotApplied`] was not applied and never will be;
//! - tasks and connections end when the last clone of the client is dropped.
//!
//! Not here: the wire schema and limits (kv-proto), the server (kv-node).

#[cfg(test)]
mod vectors;

pub mod latest;
mod changefeed;
mod etcd;
mod bulk;
mod client;
mod redis;
pub mod admin;
mod keyspace;
mod cached;
mod consumer;
mod election;
mod lock;
mod lease;
mod ordered_key;
mod requests;
mod execute;
mod choice;
mod scope;
mod hot_keys;
mod retry;
mod local_retry;
mod repeat;
mod route_cache;
mod membership;
mod root_cause;
mod core;
mod budget;
mod routes;
mod session;
mod resend;
mod trace;
mod maintenance;
mod error;
mod data;
pub mod connection;
mod service_error;

pub use bytes::Bytes;
pub use kv_net::tls;
pub use kv_proto::errors::Outcome;
pub use kv_proto::ids::{Epoch, KeyspaceId, LeaseId, NodeId, ShardId};
pub use kv_proto::timestamp::Timestamp;

pub use crate::admin::Admin;
pub use crate::cached::{CacheRequest, Cached};
pub use crate::client::{Client, ClientBuilder};
pub use crate::consumer::{
    Consumer, ConsumerBacklog, ConsumerCheckpoints, ConsumerListing, ConsumerPart, ConsumerRequest, ConsumerState,
    Delivery,
};
pub use crate::data::{Consistency, Data, Entry, TimeToLive};
pub use crate::election::{Election, Leader};
pub use crate::error::{Error, Result};
pub use crate::keyspace::Keyspace;
pub use crate::lease::{Lease, LeaseInfo, LeaseRequest, Validity};
pub use crate::lock::{Lock, LockClaim, LockMode, LockRequest};
pub use crate::ordered_key::{KeyPart, key, key_prefix, split_key};
pub use crate::redis::{Redis, RedisError, Reply};
pub use crate::requests::{
    AddError, Added, Batch, BatchGet, BatchResult, CasResult, Commit, CompareAndSet, ConditionalWrite, Cursor, Delete,
    DeleteRange, DeleteRangeError, Deleted, Either, EitherResult, Event, Expecting, Expire, Get, GetTimeToLive,
    Increment, Incremented, OutOfBounds, Page, Put, RangeDeleted, ReleaseSnapshot, RunTransaction, Scan, ScanPage,
    ScanPageRequest, ScanStream, Snapshot, SnapshotGuard, SpreadBatch, SpreadPart, TakeSnapshot, Transaction,
    TransactionScan, Watch, WatchPosition, WatchStream,
};
pub use crate::routes::{ReplicaRoute, Routes, ShardRoute};
pub use crate::service_error::ServiceError;
pub use crate::trace::Trace;

/// The version of this library.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Compiles the README's examples as documentation tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
