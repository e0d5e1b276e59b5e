//! Histories of client operations, and checkers that verify a history against the documented guarantees.
//!
//! A test records a history while it drives a real or simulated cluster, and checks the history afterwards:
//!
//! ```
//! use kv_checkers::history::{Call, History, Operation, Outcome};
//! use kv_checkers::verdict;
//!
//! let lost = Operation {
//!     process: 1,
//!     shard: None,
//!     invoke: 10,
//!     complete: Some(20),
//!     call: Call::Write { key: "a".into(), value: "1".into() },
//!     outcome: Outcome::Written { version: 7 },
//! };
//! let read = Operation {
//!     invoke: 30,
//!     complete: Some(40),
//!     call: Call::read("a"),
//!     outcome: Outcome::Found { entry: None },
//!     ..lost.clone()
//! };
//! let history = History { operations: vec![lost, read], ..History::default() };
//! assert!(!verdict::judge(&history).violations.is_empty());
//! ```
//!
//! Invariants:
//! - checkers depend on the guarantees (docs/reference/guarantees.md), not on the implementation;
//! - each file checks one property, and its tests plant each kind of violation;
//! - a history that a checker cannot decide counts as a violation.
//!
//! Not here: recording (kv-tests, the simulation).

pub mod verdict;
pub mod linearizability;
pub mod restored_cut;
pub mod etcd;
pub mod objects;
pub mod exactly_once;
pub mod nothing_lost;
pub mod monotonic_commits;
pub mod consistent_cut;
pub mod causal_cut;
pub mod standby_cut;
pub mod complete_scans;
pub mod serializability;
pub mod feed_complete;
pub mod caches_follow;
pub mod fenced;
pub mod lease_bounds;
pub mod equal_replicas;
pub mod statistics;
pub mod known_writes;
#[cfg(test)]
mod planted;
pub mod violation;
pub mod history;
