//! One node: hosts replicas of shards and answers requests.
//!
//! Modules stand in the order a request meets them; each imports only modules below it.
//!
//! Not here: consensus and storage of one replica (kv-raft), how a client routes and retries (kv-client).

#[cfg(not(kv_sim))]
pub mod run;
pub mod listen;
#[cfg(not(kv_sim))]
pub mod redis;
pub mod services;
pub mod serve;
pub mod watch;
pub mod requests;
#[cfg(not(kv_sim))]
pub mod backups;
pub mod node;
pub mod cluster;
pub mod connections;
pub mod admission;
pub mod contention;
pub mod errors;
pub mod router;
pub mod observe;
pub mod security;
pub mod catalog;
pub mod identity;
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
