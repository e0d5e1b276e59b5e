//! The benchmarks. Each returns its figures as rows (results).

pub(crate) mod overload;
pub(crate) mod growth;
pub(crate) mod emulated;
pub(crate) mod many_keys;
pub(crate) mod bulk;
pub(crate) mod etcd_api;
pub(crate) mod capacity;
pub(crate) mod compression;
pub(crate) mod against;
pub(crate) mod security;
pub(crate) mod failover;
pub(crate) mod rejoin;
pub(crate) mod redis;
pub(crate) mod scaling;
pub(crate) mod versus;
pub(crate) mod limits;
pub(crate) mod connections;
pub(crate) mod contention;
pub(crate) mod payments;
pub(crate) mod transactions;
pub(crate) mod expiring;
pub(crate) mod splitting;
pub(crate) mod backups;
pub(crate) mod watched;
pub(crate) mod memory_node;
pub(crate) mod footprint;
