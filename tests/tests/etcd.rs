//! etcd keyspaces together with the other features, through the etcd port.
//!
//! Not here: the comparison with etcd (`tests/etcd`); the guarantees under faults (`storms`).

mod audit;
mod history;
mod locks;
mod login;
mod ports;
mod import;
mod recovery;
mod renewals;
mod security;
mod settings;
mod standby;
mod stores;
mod tools;
mod users;
mod support;
