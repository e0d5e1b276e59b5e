//! The files in which a node stores encryption keys: those of tenants, of backups, and of its own files.
//!
//! Not here: the cluster secrets and TLS keys (`keyring`); using the keys (`tenants::cipher`, `backup_keys`,
//! `storage_encryption`).

pub mod store;
mod wrapping;
