//! Storms: a schedule injects faults into a cluster under load. All faults then end, and the cluster must serve again.
//!
//! Invariants: a schedule is a text file, and its random choices are drawn from its seed before the storm begins.
//!
//! Not here: the load (load); the proxies, disks and clocks that implement faults (`crate::faults`).

pub mod variant;
mod secure;
mod permissions;
mod standby;
mod small_caches;
pub mod data_calls;
pub mod etcd;
pub mod storm;
mod faults;
mod recovery;
mod progress;
mod large;
mod expiry;
mod action;
pub mod schedule;
