//! The node's side of cross-shard transactions: coordinating two-phase commit, resolving prepared transactions, and
//! making conflicting writes wait.
//!
//! Not here: the participant's state machine (`kv_raft::transaction`); the queues in which writes wait (`contention`).

mod staged;
mod heartbeats;
pub(super) mod coordinator;
pub(super) mod resolve;
pub(super) mod wait;
pub mod protocol;
mod recovery;
mod bounds;
mod reference;
