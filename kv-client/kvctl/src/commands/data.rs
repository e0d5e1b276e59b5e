//! Commands that read, write and watch keys, and the leases, locks and consumer groups built on them.

pub(crate) mod batch;
mod atomic_batch;
pub(crate) mod txn;
pub(crate) mod cas;
pub(crate) mod incr;
pub(crate) mod expiry;
pub(crate) mod scan;
pub(crate) mod pin;
pub(crate) mod consumer;
pub(crate) mod watch;
pub(crate) mod lock;
pub(crate) mod lease;
pub(crate) mod put_get_del;
mod delete_range;
pub(crate) mod redis;
pub(crate) mod job;
