//! In-memory queues that order conflicting transactions, and the decisions of their waiters. They are advisory:
//! correctness does not depend on them.

pub mod redis_rounds;
pub mod retry_queue;
pub mod reservations;
pub mod coordinator_queue;
pub mod lock_wait;
pub mod lock_queue;
