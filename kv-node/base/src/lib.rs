//! The lowest layer of a node: its settings, identity and local files, logging, panic handling and time.
//!
//! May use: no other layer of the node. The local build does not fully optimise this crate, so a function that every
//! request calls needs `#[inline]`.
//!
//! Not here: replicated metadata (kv-node-catalog); metrics and alerts (kv-node-state).

pub mod refusals;
pub mod restarts;
pub mod identity;
pub mod data_path;
pub mod telemetry;
pub mod config;
pub mod atomic_file;
pub mod open_files;
pub mod panics;
pub mod stalls;
pub mod log;
pub mod time;
pub mod version;
