//! A running node without its client protocols: replicas, membership, connections, admission, routing, security and
//! metrics. The layers above reach them through [`node::NodeShared`].
//!
//! May use: kv-node-planner, kv-node-catalog and kv-node-base. Entry points such as [`node::Node::start`] return boxed
//! futures, or an unoptimised caller would compile their code (docs/adr/0008).
//!
//! Not here: serving requests (kv-node-serving, kv-node-admin); consensus and storage of one replica (kv-raft).

pub mod services;
pub mod node;
pub mod cluster;
pub mod unary;
pub mod connections;
pub mod admission;
mod read_ahead;
pub mod disk_reads;
pub mod work;
pub mod timeouts;
pub mod errors;
pub mod router;
pub mod observe;
pub mod security;
