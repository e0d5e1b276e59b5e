//! A load generator for key-value stores. Measures throughput, latency, CPU time and memory.
//!
//! Invariants:
//! - a plan produces the same operations for every store;
//! - latency counts from an operation's scheduled time, and the report accounts for every scheduled operation.
//!
//! Not here: the command line and tables (kvctl), comparisons between systems (`tests/bench`).

mod run;
mod driver;
mod pacer;
mod cluster;
mod report;
mod stats;
mod target;
mod values;
mod workload;
mod keys;
pub mod process;

pub use crate::cluster::ClusterTarget;
pub use crate::driver::Plan;
pub use crate::keys::{Chooser, Distribution};
pub use crate::report::{Cost, Report};
pub use crate::run::{RunError, load_keys, load_keys_until, run, run_on_cluster, run_until};
pub use crate::stats::{Results, Stats};
pub use crate::target::{Answer, Operation, Target};
pub use crate::values::key;
pub use crate::workload::{Kind, Mix, Workload};
