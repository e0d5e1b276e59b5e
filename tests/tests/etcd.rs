//! etcd keyspaces together with the other features, through the etcd port.
//!
//! Not here: the comparison with etcd (`tests/etcd`); the guarantees under faults (`storms`).

mod audit;
mod deletions;
mod full_disks;
mod failover;
mod history;
mod leases;
mod locks;
mod login;
mod ports;
mod quota;
mod import;
mod recovery;
mod renewals;
mod replacement;
mod security;
mod settings;
mod snapshot;
mod standby;
mod stores;
mod tools;
mod users;
mod support;
