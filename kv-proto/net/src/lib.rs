//! TCP connections, listeners and TLS for nodes and clients. Under `cfg(kv_sim)`, the sockets are simulated.
//!
//! Not here: application protocols; connection limits (kv-node, connections); reconnecting (kv-client, kv-raft).

pub mod names;
pub mod dial;
pub mod listen;
pub mod tls;
