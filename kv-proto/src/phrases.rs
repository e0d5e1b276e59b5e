//! Parts of a node's messages that `kvctl doctor` or another node recognises, because the response has no field for the state that they
//! describe. The code that writes such a message and the code that reads it both use these constants.
//!
//! Invariant: the values never change, because the node and kvctl may be of different releases (ADR 0061).
//!
//! Not here: formatting lists and timeouts (`words`); the reasons of errors (`errors`).

/// In the `NOT_READY` error of a starting node that needs other nodes to start too. Their description follows.
pub const WAITING_FOR: &str = "waiting for";

/// Begins the `NOT_READY` error of a join that would replace a member which is alive, or which a shard needs.
pub const JOIN_REFUSED: &str = "the join is refused";

/// Follows a peer's address in `NodeListing.unreachable_reason` while the circuit breaker for that peer is open.
pub const CIRCUIT_OPEN: &str = "failed recently";

/// Follows [`CIRCUIT_OPEN`], and precedes the delay until the next attempt to connect.
pub const CIRCUIT_RETRY: &str = "; retrying it";

/// The name of the background job that reclaims space and re-encrypts files.
pub const REWRITE_JOB: &str = "file rewriting";

/// Begins the `INTERNAL` error of a read that finds a value which none of its tenant's keys decrypts.
pub const UNDECRYPTABLE: &str = "cannot decrypt a value";
