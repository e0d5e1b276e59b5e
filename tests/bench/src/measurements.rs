//! The benchmarks, one in each module, and the reports that three of them print.

pub(crate) mod overload_report;
pub(crate) mod overload;
pub(crate) mod large;
pub(crate) mod large_report;
pub(crate) mod large_data_report;
pub(crate) mod large_data;
pub(crate) mod etcd_api;
pub(crate) mod capacity;
pub(crate) mod compression;
pub(crate) mod against;
pub(crate) mod security;
pub(crate) mod redis;
pub(crate) mod scaling;
pub(crate) mod on_disk;
pub(crate) mod versus;
pub(crate) mod limits;
pub(crate) mod connections;
pub(crate) mod failover;
pub(crate) mod transactions;
pub(crate) mod expiring;
pub(crate) mod splitting;
pub(crate) mod backups;
pub(crate) mod watched;
pub(crate) mod memory_node;
pub(crate) mod footprint;
