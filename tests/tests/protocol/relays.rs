//! Requests, watches and Redis commands through a node without a replica, the relay (docs/adr/0133).
//!
//! A slow client of the relay delays no other client, and the source sends only the data that the relay can hold.
//!
//! Invariants: the tests send only messages and fields that release 0.1.1 knows, so that they also run on older nodes.
//!
//! Not here: a relay and a source of different builds (`cluster::upgrade::mixed_builds::relays`).

mod cancellations;
pub(crate) mod large_responses;
pub(crate) mod redis_commands;
pub(crate) mod watches;

pub(crate) mod fixture;
