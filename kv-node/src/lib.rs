//! The server: one node of a cluster, which hosts shard replicas and serves gRPC, REST, Redis and etcd clients.
//!
//! Modules are declared in the order in which a request passes through them. Each imports only modules declared after
//! it.
//!
//! Not here: consensus and storage of one replica (kv-raft), client-side routing and retries (kv-client).

#[cfg(not(feature = "sim"))]
pub mod run;
pub mod listen;
mod etcd;
pub mod redis;
pub mod services;
pub mod serve;
pub mod watch;
pub mod requests;
#[cfg(not(feature = "sim"))]
pub mod backups;
#[cfg(not(feature = "sim"))]
mod webhook;
pub mod node;
pub mod cluster;
mod unary;
pub mod connections;
pub mod admission;
pub mod contention;
pub mod disk_reads;
pub mod errors;
pub mod router;
pub mod observe;
pub mod security;
pub mod catalog;
mod refusals;
pub mod identity;
pub mod data_path;
pub mod telemetry;
pub mod config;
pub mod atomic_file;
pub mod open_files;
mod panics;
pub mod time;
pub mod version;

// The paths of these modules in earlier releases.
#[doc(hidden)]
pub use cluster::{controller, editor, host, membership, peers};
#[doc(hidden)]
pub use contention::{lock_queue, reservations, retry_queue as turns};
#[doc(hidden)]
pub use observe::{activity, metrics, readiness};
#[doc(hidden)]
pub use security::{access, audit, keyring, tenants};
