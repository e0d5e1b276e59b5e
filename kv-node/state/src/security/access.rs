//! Authentication and role-based authorization. Every request is attributed to one [`Caller`](caller::Caller).
//!
//! Invariants:
//! - data requests are authorized on the exact keys that they name, before any routing information is revealed;
//! - methods without an access rule are denied;
//! - permissions come from the node's newest catalog, even on streams that are already open.
//!
//! Not here: the permissions of roles (`catalog`); certificates (`keyring`, kv-net); middleware (kv-node-listeners).

pub mod permission_guard;
pub mod caller;
pub mod denial;
pub mod jwt;
pub mod credentials;
pub mod methods;
pub mod anonymous_clients;
