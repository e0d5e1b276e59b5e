//! The extensions of HTTP requests and responses that REST and the console share with a node's listeners and request
//! path, and the check of a request's origin. They are here so that those layers do not depend on kv-web.
//!
//! Not here: HTTP servers (kv-node-listeners); routes and pages (kv-web).

pub mod origin;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An extension of a `GetCaller` request that authenticates the caller of an action. The node audits its refusal even
/// if it has no credentials.
#[derive(Clone, Copy, Debug)]
pub struct ActionAttempt;

/// An extension of a read that runs again because its response found no memory. It counts toward no rate limit.
#[derive(Clone, Copy, Debug)]
pub struct RepeatedRead;

/// An extension of a response that refuses a request for its host name or origin. No gRPC call has audited the reason.
#[derive(Clone, Debug)]
pub struct OriginRefusal(pub String);

/// An extension of a request that counts the charged bytes which its connection has not sent yet. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct UnsentBytes(Arc<AtomicUsize>);

impl UnsentBytes {
    /// Returns the count.
    #[must_use]
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts bytes that were handed to the connection.
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Stops counting bytes that were sent or dropped.
    pub fn remove(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Ordering::Relaxed);
    }
}
