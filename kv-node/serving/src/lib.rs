//! The request path: serves the reads, writes and watches of gRPC, Redis and etcd clients.
//!
//! Modules are declared in the order in which a request passes through them. Each imports only modules declared after
//! it.
//!
//! May use: kv-node-listeners, kv-node-state and the layers below them, but not kv-node-admin. Entry points spawn their
//! tasks in functions that are neither generic nor `async`, or an unoptimised caller would compile them (docs/adr/0008).
//!
//! Not here: consensus and storage of one replica (kv-raft), client-side routing and retries (kv-client).

pub mod listen;
mod etcd;
pub mod redis;
pub mod services;
pub mod watch;
pub mod serve;
pub mod requests;
pub mod contention;
mod peer_streams;
