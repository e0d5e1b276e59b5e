//! The revisions of an etcd keyspace, and reads by revision (docs/adr/0092).
//!
//! Versions and the journal are ordered by commit timestamps, as in any shard. Each also records its revision, so a
//! binary search of the journal converts a revision to a timestamp.
//!
//! Not here: assigning revisions and evaluating transactions (`state_machine::etcd`).

pub(super) mod events;
mod leases;
mod snapshot;
mod pages;
mod index_reads;
pub(super) mod large_deletion;
pub(super) mod key_index;
mod index_rows;
mod segments;
pub(super) mod sizes;
mod timestamps;
pub(super) mod shard;
pub(super) mod revisions;
pub(super) mod usage;
