//! The Redis frontend: serves RESP connections and submits their data commands to the local node as jobs. A job is one
//! command or one MULTI/EXEC transaction, and is applied atomically.
//!
//! Not here: sockets and TLS (kv-node, `listen`); the semantics of data commands (kv-values); routing and committing
//! jobs (kv-node, `redis`).

mod frontend;
mod connection;
mod transaction;
mod commands;
mod blocking;
mod session;
mod pipeline;
mod retries;
mod limit_queues;
mod waits;
mod awaited;
mod arrivals;
mod tracking;
mod monitors;
mod sizes;
mod failover;
mod relay;
mod channels;
mod stats;
mod client;
mod pushes;
#[doc(hidden)] // Public for tests/fuzz.
pub mod request;
mod failure;
pub mod node;

pub use client::Port;
pub use connection::Stream;
pub use frontend::Frontend;

#[cfg(test)]
mod tests;
