//! Reads the files that people write: the node's configuration and the input of kvctl.
//!
//! Invariants: no I/O; every error of a parser names its line.
//!
//! Not here: the meaning of keys and values (kv-node's `config`, kvctl's `apply`).

pub mod tree;
pub mod encoding;
