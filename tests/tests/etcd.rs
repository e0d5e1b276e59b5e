//! etcd keyspaces together with the other features, through the etcd port.
//!
//! Not here: the comparison with etcd (`tests/etcd`); the guarantees under faults (`storms`).

mod history;
mod recovery;
mod security;
mod settings;
mod standby;
mod tools;
mod support;
