//! The on-disk layout of replica data in RocksDB: key and row encodings, key prefixes (extents), and format migration.

pub(crate) mod keys;
pub(crate) mod rows;
pub(super) mod parts;
pub(super) mod extents;
pub(super) mod areas;
pub(crate) mod format1;
pub(super) mod migrate;
pub(super) mod range_map;
