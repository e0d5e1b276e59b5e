//! A node's one memory account for work in progress: requests, reads, responses, watches and applied entries.
//!
//! Code takes a [`Charge`] of a [`Class`] for an [`Owner`], resizes it to the memory that it needs, and drops it
//! afterwards. A charge that does not fit is refused, or waits in order (docs/adr/0101).
//!
//! Invariants:
//! - each class has a guaranteed share, and borrows from the rest, which all classes share;
//! - indexes, which last as long as their replicas, take at most half of the shared memory. Any more of them is counted,
//!   but lies outside the account's size;
//! - a tenant or a client leaves a part of the free memory to the others;
//! - one charge of each class at a time may exceed every limit. This *overdraft* serves a request that is larger than
//!   the account, and keeps charges that grow from deadlocking. So code that holds a charge may wait for that charge or
//!   for one of a later class, but not for a second charge of the same or an earlier class, unless nothing ever
//!   waits for the class that it holds.
//!
//! Not here: the caches and write buffers of the storage engines, which have fixed shares of the memory budget
//! (kv-node-base, `config::memory`).

mod stall;

mod excess;

mod counted;

mod account;

mod ledger;

mod waiters;

mod newcomers;

mod rotation;

mod limits;

mod min_tree;

mod class;

#[cfg(test)]
mod tests;

pub use account::{Account, Charge};
pub use class::{Class, Owner};
pub use counted::CountedBytes;
pub use excess::Excess;
pub use stall::{Stall, StallTimer};
