//! In-memory queues that order conflicting transactions. They are advisory: correctness does not depend on them.

pub mod retry_queue;
pub mod reservations;
pub mod lock_queue;
