//! The door for clients of Redis: RESP on one side, jobs for one node on the other.
//!
//! Not here: sockets and TLS (kv-node, listen); what commands do to keys (kv-values); who evaluates and commits them (kv-node, redis).

mod door;
mod connection;
mod transaction;
mod commands;
mod blocking;
mod session;
mod order;
mod waits;
mod sizes;
mod relay;
mod channels;
mod counts;
mod client;
mod request;
mod failure;
pub mod node;

pub use client::Port;
pub use connection::Stream;
pub use door::Door;

#[cfg(test)]
mod tests;
