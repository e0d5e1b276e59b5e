//! Commands that move data into or out of the cluster: import, export, migration from Redis, mirroring and replication.

pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod redis;
pub(crate) mod mirror;
pub(crate) mod replicate;
pub(crate) mod source_cluster;
