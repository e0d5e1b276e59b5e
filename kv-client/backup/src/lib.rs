//! Backup, restore and point-in-time recovery. Backups are stored in a *target*: a directory or an S3-compatible
//! bucket.
//!
//! A backup is a consistent snapshot of whole keyspaces. It is read from a running cluster with ordinary requests and
//! restored with ordinary writes, so it fits any cluster, whatever its nodes, shards and build.
//!
//! ```text
//! TARGET/backups/2026-03-01T02-00-00Z/plan.json               the backup in progress; deleted when it is finished
//!                                     parts/2/00000-000000    entries of the keyspace with ID 2
//!                                     manifest.json           the list of all files, written last
//! ```
//!
//! Invariants:
//! - a backup without a manifest can be resumed, but not restored;
//! - a restore writes nothing until it has read and verified every file.
//!
//! Not here: keeping a pinned snapshot readable (kv-raft's data engine).

#[cfg(test)]
mod histories;
#[doc(hidden)]
pub mod fuzzing;
pub mod restore;
pub mod etcd_import;
mod missing_keys;
mod former_tenants;
mod source;
mod replacement;
mod destinations;
mod new_keyspace;
mod shards;
pub mod resume;
pub mod verify_keys;
mod omissions;
pub mod coverage;
pub mod prune;
mod inventory;
mod selection;
pub mod baseline;
pub mod create;
pub mod users;
mod fill;
mod forward;
pub mod archiving;
mod archive;
mod segment_writer;
mod newest;
mod rounds;
mod intake;
mod timeline;
mod segment_ends;
pub mod verify;
pub mod write;
mod leases;
pub mod redis_values;
mod changes;
mod copy;
mod pipeline;
mod encryption;
mod snapshot;
pub mod key_counts;
pub mod listing;
mod unlinked;
mod segment;
mod record;
pub mod plan;
pub mod manifest;
pub mod standby;
pub mod target;
pub mod local;
mod s3;
mod s3_settings;
pub mod part;
mod cipher;
mod key_names;
pub mod undecryptable;
mod digest;
mod etcd;
mod catalog_edits;
pub mod keyspaces;
pub mod progress;
pub mod error;

pub use kv_proto::bookmark;
pub use s3::post::JsonPoster;
