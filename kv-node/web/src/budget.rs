//! Limits the memory held by large HTTP bodies: requests that are still arriving, and responses that the client has not
//! read yet.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::Problem;

/// Bodies up to this size bypass the budget and count as connection overhead, so large bodies cannot starve them.
pub(crate) const SMALL_BYTES: usize = 32 << 10;
/// The minimum budget. It fits the largest response even if every byte is escaped.
const BYTES_MIN: usize = 32 << 20;

pub(crate) struct Budget(Arc<Semaphore>);

struct BudgetedBytes {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBytes {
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

    /// Reserves `bytes` until the returned permit is dropped.
    pub(crate) fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.0).try_acquire_many_owned(bytes.min(BYTES_MIN) as u32).map_err(|_| {
            ServiceError::Overloaded {
                queue: "the node's memory budget for HTTP bodies".to_owned(),
                retry_after: Duration::from_secs(1),
            }
            .into()
        })
    }

    /// Charges a response body to the budget until it has been sent.
    pub(crate) fn hold(&self, bytes: Bytes) -> Result<Bytes, Problem> {
        if bytes.len() <= SMALL_BYTES {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(BudgetedBytes { _permit: self.take(bytes.len())?, bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_responses_block_large_ones_until_they_are_released() {
        let (budget, large) = (Budget::new(0), Bytes::from(vec![0; BYTES_MIN]));
        let unread = budget.hold(large.clone()).unwrap();
        assert!(budget.hold(large.clone()).is_err() && budget.hold("small".into()).is_ok());
        drop(unread);
        assert!(budget.hold(large).is_ok());
    }
}
