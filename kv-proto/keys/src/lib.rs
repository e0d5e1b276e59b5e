//! The keys that encrypt tenants' values and backups, and the files in which they leave a cluster. Does no I/O.
//!
//! Nodes use these keys, and kvctl uses them to verify a backup without a cluster.
//!
//! Not here: storing keys on a node (kv-node, `security`); the format of backup files (kv-backup).

pub mod export;
pub mod backup_key;
pub mod key;
