//! The test clients that storms, the soak and the simulation share: workloads, and the recorder of their histories.
//!
//! Storms and the simulation implement [`environment::Environment`] and run the workloads of the [`registry`].
//! docs/testing/workloads.md shows how to add one.
//!
//! Invariants: this code is deterministic in the simulation. It starts no thread, never blocks, iterates over no hash
//! map, and draws random numbers only from the run's seed. The simulation controls tokio's timers, the order of
//! `select!` and the clock behind [`recorder::Clock`].
//!
//! Not here: the checkers (kv-checkers); faults, and clients that need real processes or threads (kv-tests).

pub mod registry;
pub mod client;
pub mod context;
pub mod environment;

pub mod transactions;
pub mod watcher;
pub mod etcd;
pub mod redis_jobs;
pub mod resp;
pub mod node_client;
pub mod calls;
pub mod recorder;
