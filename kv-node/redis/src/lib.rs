//! The door for clients of Redis: RESP on one side, jobs for one node on the other.
//!
//! Not here: sockets and TLS (kv-node, listen); what commands do to keys (kv-values); who evaluates and commits them (kv-node, redis).

mod door;
pub mod node;

pub use door::{Door, Port, Stream};
