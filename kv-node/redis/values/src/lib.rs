//! The Redis data types and commands, implemented on plain key-value rows. Evaluating jobs (commands or MULTI/EXEC
//! transactions) yields their replies and one conditional write batch.
//!
//! Each Redis key has one row, its head. A string of up to 1 MiB is stored directly in the head. Any other value is
//! one or two B+ trees, whose roots are in the head and whose other pages are separate rows. Every change rewrites the
//! head, so the head's version is the version of the whole value.
//!
//! Invariants:
//! - This crate never writes or waits. It reads a clock only for the time limits of rounds and scripts.
//! - The results of an evaluation are valid only after its conditions have been verified.
//! - No row and no argument causes a panic.
//!
//! Not here: connections (kv-redis); routing jobs and committing the batch (kv-node, `redis`).

pub mod deadlines;
pub mod memory;
pub mod round;
pub mod sweep;
pub mod commands;
pub mod spec;
pub mod db;
pub mod args;
pub mod value;
pub mod rows;
pub mod errors;
pub mod limits;
pub mod version;
