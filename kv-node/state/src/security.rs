//! Authentication, authorization, the audit log, encryption at rest, and the quotas and keys of tenants.

pub mod storage_encryption;
pub mod backup_keys;
pub mod keys;
pub mod tenants;
pub mod keyring;
pub mod audit;
pub mod access;
