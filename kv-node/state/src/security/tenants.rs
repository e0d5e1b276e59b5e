//! Multi-tenancy. A tenant is a group of keyspaces with quotas and, optionally, its own keys for encryption at rest.
//!
//! Not here: tenant records (`catalog`); applying quotas and encryption to a request (`serve::policy`).

pub mod quotas;
pub mod caller_rates;
pub mod renewals;
mod token_bucket;
pub mod cipher;
