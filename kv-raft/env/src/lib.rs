//! The environment (`Env`) in which RocksDB keeps its files: on disk, with transparent encryption, or in memory.
//!
//! This crate holds all of the product's own C++ and unsafe Rust, and therefore also [`BoundedIterator`] and [`tables`].
//!
//! Not here: the contents of the files, and when they are rewritten (kv-raft, `data_engine`).

mod allocator;
mod environment;
mod iterator;
pub mod rewrite;
pub mod tables;
mod bridge;
pub mod samples;
mod blob_sizes;
mod boundaries;
mod manifest;
mod cipher;
pub mod keys;

pub use self::allocator::{keep_free_memory, release_free_memory};
pub use self::boundaries::FileBoundaries;
pub use self::cipher::DAMAGED_HEADER;
pub use self::environment::{Environment, FileReader, FileWriter};
pub use self::iterator::{BoundedIterator, IteratorOptions};
pub use self::manifest::DAMAGED_RECORD;
