//! Backups of a cluster, in a folder or an S3-compatible store.
//!
//! A backup holds whole keyspaces as they were at one moment. It is read from a cluster that serves, by requests like any others, and
//! restored by ordinary writes: so it fits every cluster, whatever its nodes, shards and build.
//!
//! ```text
//! TARGET/backups/2026-03-01T02-00-00Z/plan.json               what is being backed up; gone once it is done
//!                                     parts/2/00000-000000    entries of the keyspace with the id 2
//!                                     manifest.json           written last: what there should be
//! ```
//!
//! Invariants:
//! - without its manifest a backup does not exist, except for whoever goes on with it;
//! - nothing is restored of a backup before all of it was read and found whole.
//!
//! Not here: how a moment of a keyspace stays readable (kv-raft, data engine, cuts).

pub mod restore;
mod inventory;
mod selection;
pub mod baseline;
pub mod create;
pub mod users;
mod forward;
pub mod prune;
pub mod archiving;
mod archive;
mod newest;
mod rounds;
mod record;
pub mod verify;
pub mod write;
pub mod redis_values;
mod changes;
mod copy;
mod encryption;
mod snapshot;
pub mod key_counts;
pub mod listing;
pub mod plan;
pub mod manifest;
pub mod target;
pub mod local;
mod s3;
mod s3_settings;
pub mod part;
mod cipher;
mod digest;
pub mod bookmark;
pub mod keyspaces;
pub mod progress;
pub mod error;
