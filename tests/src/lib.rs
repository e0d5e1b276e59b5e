//! The harness of the cluster tests: real kv-node processes, load, injected faults, and the verification of histories.
//!
//! Invariants: no test leaves a process behind; a test that fails keeps its directory and prints the path.
//!
//! Not here: the tests themselves (`tests/tests`); the recorder and the workloads that the simulation shares
//! (kv-workloads).

pub mod soak;
pub mod nemesis;
pub mod load;

pub mod cluster;

pub mod faults;
pub mod clients;
pub mod servers;

pub mod campaign;
pub mod runs;
pub mod http;
pub mod open_metrics;
pub mod command_output;
pub mod ports;
pub mod files;
pub mod source_tree;
pub mod gate;
pub mod wait;
