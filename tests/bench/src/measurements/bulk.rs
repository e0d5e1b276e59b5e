//! The benchmarks of large data: one set of phases, such as loading, backing up and replacing a node.
//!
//! Each benchmark chooses its data and lists its steps. A step is a phase, its background load and its measures:
//!
//! ```text
//! Step::new(Phase::Replace, &[Time, Rate]).under(Background::MixedLoad)
//! ```
//!
//! Invariants:
//! - only one system runs at a time;
//! - a failed phase has no rate or cost, and the phases that depend on it do not run;
//! - the figures of a phase are printed as soon as it ends, so an interrupted run leaves them behind.
//!
//! Not here: a large store behind the etcd API (`etcd_api`).

pub(crate) mod hundred_million;
pub(crate) mod large;
pub(crate) mod large_data;
pub(crate) mod on_disk;

mod runner;
mod requests;
mod nodes;
mod mixed;
mod meter;
mod steps;
mod model;
mod memory;
