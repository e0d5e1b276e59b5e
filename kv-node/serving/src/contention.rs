//! In-memory queues that order conflicting transactions, and the decisions of their waiters. They are advisory:
//! correctness does not depend on them.

pub mod redis_rounds;
pub mod contended_slots;
pub mod other_writers;
pub mod group_commit;
pub mod retry_queue;
pub mod reservations;
pub mod coordinator_queue;
pub mod lock_wait;
pub mod lock_queue;

use self::lock_queue::LockQueue;
use self::reservations::Reservations;
use self::retry_queue::RetryQueue;

/// The queues at the shards that a node leads.
#[derive(Default)]
pub struct Contention {
    /// The transactions that retry after a conflict.
    pub retry_queue: RetryQueue,
    /// The keys that are reserved for retrying transactions.
    pub reservations: Reservations,
    /// The transactions that wait for locks.
    pub lock_queue: LockQueue,
}
