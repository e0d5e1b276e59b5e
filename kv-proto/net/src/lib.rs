//! TCP connections, listeners, TLS and compression for nodes and clients. Under the feature `sim`, sockets are simulated.
//!
//! Not here: application protocols; connection limits (kv-node, connections); reconnecting (kv-client, kv-raft).

pub mod compression;
pub mod dial;
pub mod http;
pub mod names;
pub mod listen;
#[cfg(feature = "sim")]
pub mod simulated;
pub mod tls;
pub mod pacer;
pub mod watchdog;
