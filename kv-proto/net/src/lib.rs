//! Sockets: the one place that dials, and the one that listens; and TLS over them. In the simulation (`cfg(kv_sim)`) they are simulated.
//!
//! Not here: what is said over a connection; how many there may be (kv-node, connections); when to try again (kv-client, kv-raft).

pub mod names;
pub mod dial;
pub mod listen;
pub mod tls;
