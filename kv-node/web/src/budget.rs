//! Bounds the memory of large bodies that have not come whole, or have not been read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::Problem;

/// Smaller bodies are part of what a connection costs, so that large ones never keep them out.
pub(crate) const SMALL_BYTES: usize = 32 << 10;
/// One largest answer fits, with every byte of it escaped.
const BYTES_MIN: usize = 32 << 20;

pub(crate) struct Budget(Arc<Semaphore>);

struct Held {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        Self(Arc::new(Semaphore::new(
            usize::try_from(bytes).unwrap_or(usize::MAX).clamp(BYTES_MIN, Semaphore::MAX_PERMITS),
        )))
    }

    /// Counts so many bytes while the result lives.
    pub(crate) fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.0).try_acquire_many_owned(bytes.min(BYTES_MIN) as u32).map_err(|_| {
            ServiceError::Overloaded {
                queue: "the node's budget of HTTP bodies".to_owned(),
                retry_after: Duration::from_secs(1),
            }
            .into()
        })
    }

    /// Counts an answer until it was sent.
    pub(crate) fn hold(&self, bytes: Bytes) -> Result<Bytes, Problem> {
        if bytes.len() <= SMALL_BYTES {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(Held { _permit: self.take(bytes.len())?, bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_answers_keep_large_ones_out_until_they_are_gone() {
        let (budget, large) = (Budget::new(0), Bytes::from(vec![0; BYTES_MIN]));
        let unread = budget.hold(large.clone()).unwrap();
        assert!(budget.hold(large.clone()).is_err() && budget.hold("small".into()).is_ok());
        drop(unread);
        assert!(budget.hold(large).is_ok());
    }
}
