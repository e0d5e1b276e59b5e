//! Runs password hashes on blocking threads with bounded concurrency, and remembers verified passwords, so that
//! thousands of reconnecting clients of one user do not each cost a hash.
//!
//! Invariants: every wrong password costs a whole hash. The cache is read only while holding a hashing permit, which a
//! cancelled request does not return early, so the cache does not speed up guessing.
//!
//! Not here: the hash function (`security::access::credentials`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::hmac;
use kv_node_state::errors::overloaded;
use kv_node_state::security::access::credentials::{PASSWORD_BYTES_MAX, is_password};
use kv_proto::errors::{Outcome, ServiceError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent hashes. Each occupies a CPU for tens of milliseconds, so more would delay requests.
const CONCURRENT_HASHES: usize = 2;

/// Maximum number of waiting logins. Further requests are rejected.
const QUEUE_CAPACITY: u32 = 16_384;

/// The number of logins that a request counts as if it may be as large as a whole message.
const LARGE_REQUEST_WEIGHT: u32 = QUEUE_CAPACITY / 64;

/// A request that has waited for this many hashes is rejected, so a flood of wrong passwords leaves no long backlog.
/// Remembered passwords need no hash, and do not count.
const HASHES_AHEAD_MAX: u64 = 64;

/// Maximum number of remembered passwords.
const VERIFIED_MAX: usize = 16_384;

/// The queue for a node's password hashes.
pub(super) struct PasswordQueue {
    hashing: Arc<Semaphore>,
    waiting: Semaphore,
    hashes_started: AtomicU64,
    /// HMACs of verified passwords. The key is the stored hash, so no entry matches after a password change.
    verified: Arc<Mutex<BTreeSet<Vec<u8>>>>,
}

impl PasswordQueue {
    pub(super) fn new() -> Self {
        Self {
            hashing: Arc::new(Semaphore::new(CONCURRENT_HASHES)),
            waiting: Semaphore::new(QUEUE_CAPACITY as usize),
            hashes_started: AtomicU64::new(0),
            verified: Arc::default(),
        }
    }

    /// Runs work that hashes a password.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.hash(self.acquire(LARGE_REQUEST_WEIGHT).await?, work).await
    }

    /// Returns whether a password matches its stored hash.
    pub(super) async fn verify(&self, password: String, stored: String) -> Result<bool, ServiceError> {
        // A decoded string keeps the buffer of an earlier, longer occurrence of its field.
        if password.capacity() > PASSWORD_BYTES_MAX {
            return self.run(move || is_password(&password, &stored)).await;
        }
        let permit = self.acquire(1).await?;
        let tag =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, stored.as_bytes()), password.as_bytes()).as_ref().to_vec();
        if self.verified.lock().contains(&tag) {
            return Ok(true);
        }
        let verified = Arc::clone(&self.verified);
        self.hash(permit, move || {
            let is_correct = is_password(&password, &stored);
            if is_correct {
                let mut verified = verified.lock();
                if verified.len() >= VERIFIED_MAX {
                    verified.clear();
                }
                verified.insert(tag);
            }
            is_correct
        })
        .await
    }

    async fn acquire(&self, weight: u32) -> Result<OwnedSemaphorePermit, ServiceError> {
        let full = || overloaded("the queue for passwords");
        let _waiting = self.waiting.try_acquire_many(weight).map_err(|_| full())?;
        let started_before = self.hashes_started.load(Ordering::Relaxed);
        let permit = Arc::clone(&self.hashing).acquire_owned().await.map_err(|_| full())?;
        let waited_for = self.hashes_started.load(Ordering::Relaxed).saturating_sub(started_before);
        if waited_for < HASHES_AHEAD_MAX { Ok(permit) } else { Err(full()) }
    }

    async fn hash<T: Send + 'static>(
        &self,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.hashes_started.fetch_add(1, Ordering::Relaxed);
        let done = kv_raft::blocking::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|error| ServiceError::Internal { why: error.to_string(), outcome: Outcome::NotApplied })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kv_node_state::security::access::credentials::hash_password;

    use super::*;

    #[tokio::test]
    async fn only_the_current_password_is_remembered_and_it_never_skips_the_queue() {
        let queue = PasswordQueue::new();
        let stored = hash_password("correct horse").unwrap();
        let verify = |password: &str| queue.verify(password.to_owned(), stored.clone());
        assert_eq!(verify("correct horse").await, Ok(true));
        assert_eq!(verify("correct horse").now_or_never(), Some(Ok(true)), "no second hash");
        for _ in 0..2 {
            assert_eq!(verify("correct mule").await, Ok(false));
        }
        for changed in [hash_password("another horse").unwrap(), String::new()] {
            assert_eq!(queue.verify("correct horse".to_owned(), changed).await, Ok(false));
        }
        let _busy = queue.hashing.acquire_many(CONCURRENT_HASHES as u32).await.unwrap();
        assert_eq!(verify("correct horse").now_or_never(), None);
    }

    #[tokio::test]
    async fn a_short_password_in_a_large_buffer_waits_as_a_large_request() {
        let queue = PasswordQueue::new();
        let _busy = queue.hashing.acquire_many(CONCURRENT_HASHES as u32).await.unwrap();
        let mut login = Box::pin(queue.verify(String::with_capacity(1 << 20), String::new()));
        assert_eq!(login.as_mut().now_or_never(), None);
        assert_eq!(queue.waiting.available_permits(), (QUEUE_CAPACITY - LARGE_REQUEST_WEIGHT) as usize);
    }
}
