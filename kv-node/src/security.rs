//! Authentication, authorization, the audit log, and the quotas and encryption keys of tenants.

pub mod tenants;
pub mod keyring;
pub mod audit;
pub mod access;
