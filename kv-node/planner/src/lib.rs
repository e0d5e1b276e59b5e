//! Decides how a cluster changes: the controller's plans, the catalog edits of administrative requests, and the
//! placement of replicas. No I/O, so scripts can test every branch.
//!
//! May use: kv-node-catalog and kv-node-base. No read or write passes through this crate.
//!
//! Not here: executing plans and committing edits (kv-node-state, `cluster`).

pub mod controller;
pub mod edits;
pub mod placement;
pub mod zones;
