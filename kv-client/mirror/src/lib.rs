//! Copies of keyspaces that follow them: what somebody else holds is what the keyspace was at one moment, and soon after at the next.
//!
//! A keyspace of another cluster is such a copy. It holds one key more, which says as of which moment it is ([`state`]), and is written in the
//! same batches as the changes.
//!
//! Invariants: no moment is shown that was not, as long as a copy keeps up: whatever a transaction did comes together.
//!
//! Not here: copies of moments that stay (kv-backup).

pub mod postgres;
pub mod switch;
pub mod standby;
pub mod pair;
pub mod follower;
mod compare;
mod chain;
mod pieces;
pub mod state;
pub mod feed;
pub mod error;
