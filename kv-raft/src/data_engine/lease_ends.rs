//! Hints that leases have ended, collected from all replicas of a node as they apply their logs.
//!
//! With a hint, the node deletes a lease's keys without first polling all leases. Hints may be wrong or missing: the
//! receiver confirms each with the lease's shard, and its periodic poll finds the rest.
//!
//! Not here: which keys are attached to a lease (leased).

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::command::Lifetime;

/// Hints beyond this number (8 MiB) are dropped.
const HINTS_MAX: usize = 1 << 20;

/// The queue of hints, which has one receiver.
#[derive(Debug, Default)]
pub struct LeaseEnds {
    hints: Mutex<Vec<LeaseId>>,
    added: Notify,
}

impl LeaseEnds {
    /// Records the leases among applied changes whose key was deleted or replaced.
    pub(crate) fn record(&self, changes: &[(Bytes, Lifetime)]) {
        let removed = changes.iter().filter(|(_, ends)| *ends == Lifetime::Never);
        let mut leases = removed.filter_map(|(key, _)| LeaseId::of_key_suffix(key)).peekable();
        if leases.peek().is_none() {
            return;
        }
        let mut hints = self.hints.lock();
        let capacity = HINTS_MAX.saturating_sub(hints.len());
        hints.extend(leases.take(capacity));
        self.added.notify_one();
    }

    /// Waits until there may be hints to take.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// Removes and returns all hints.
    pub fn take(&self) -> Vec<LeaseId> {
        std::mem::take(&mut *self.hints.lock())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_the_removal_of_a_lease_key_is_a_hint() {
        let encoded = |lease| Bytes::from([&b"space"[..], &LeaseId(lease).key()[..]].concat());
        let ends = LeaseEnds::default();
        ends.record(&[(encoded(1), Lifetime::With(LeaseId(2))), (Bytes::from("session/1"), Lifetime::Never)]);
        assert!(ends.added().now_or_never().is_none());
        ends.record(&[(encoded(3), Lifetime::Never)]);
        assert!(ends.added().now_or_never().is_some());
        assert_eq!(ends.take(), [LeaseId(3)]);
        assert!(ends.take().is_empty());
    }
}
