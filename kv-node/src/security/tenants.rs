//! Tenants: groups of keyspaces with limits and, if they are sealed, keys of their own.
//!
//! Not here: the records (catalog); applying all this to a request (serve, policy).

pub mod exported;
pub mod quotas;
pub mod reclaim;
pub mod ring;
pub mod sealer;
