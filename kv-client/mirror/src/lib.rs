//! Asynchronous replication of keyspaces: to a standby cluster for disaster recovery, and to PostgreSQL tables for
//! queries. A copy advances from one consistent snapshot of its source to the next.
//!
//! A standby keyspace stores its progress in one extra key ([`state`]), which is written in the same batches as the
//! changes.
//!
//! Invariants: as long as a copy keeps up, it shows only states that the source had: transactions are applied
//! atomically. A standby applies a transaction that exceeds one batch in pieces, which a failover can roll back.
//!
//! Not here: backups (kv-backup).

#[doc(hidden)]
pub mod fuzzing;
pub mod postgres;
pub mod switch;
pub mod abort;
pub mod standby;
pub mod pair;
pub mod follower;
mod writer;
mod attempts;
mod compare;
mod undo;
mod pieces;
pub mod state;
pub mod feed;
pub mod error;
