//! A model check of the commit protocol: explores every order of its steps in a small cluster, with stateright.
//!
//! Shards, coordinators and resolvers run the product's own functions. The model supplies the network, the clock, and
//! the moments of splits, merges and evictions. docs/testing/model-check.md lists the bounds and the omissions.
//!
//! Not here: the configurations that are checked (`tests/commit.rs`); random orders on whole nodes (kv-sim).

mod search;
mod properties;
mod cluster;
mod tasks;
mod shards;
mod config;
mod table;

pub use config::{Batch, Catalog, Change, Config};
pub use properties::{Guarantee, Milestone};
pub use search::{Report, Violation, check};
