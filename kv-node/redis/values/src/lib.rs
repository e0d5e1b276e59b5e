//! The types and commands of Redis, as a function from rows and jobs to answers and one conditional batch.
//!
//! A key is a row, its head. A string is that row's value as it is. Every other type is one or two trees, whose roots lie in the head and
//! whose other pages are rows of their own. Every change rewrites the head, so its version is that of the whole value.
//!
//! Invariants: nothing here writes or waits, and only the limits of a round and of scripts go by a clock; what was evaluated holds only once its conditions were found to; no row and no
//! argument makes it panic.
//!
//! Not here: connections (kv-redis); committing a batch, and who does (kv-node, redis).

pub mod memory;
pub mod round;
pub mod sweep;
pub mod commands;
pub mod spec;
pub mod db;
pub mod args;
pub mod value;
pub mod rows;
pub mod fault;
