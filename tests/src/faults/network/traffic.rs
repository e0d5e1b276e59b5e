//! Counts the TCP payload that passes the proxies, and shares the bandwidth of a slow link among its connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::rules::Party;

/// The state of each link, by sender and receiver; clones share it.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    bytes: Arc<Mutex<BTreeMap<(Party, Party), u64>>>,
    busy_until: Arc<Mutex<BTreeMap<(Party, Party), Instant>>>,
}

impl Traffic {
    pub(super) fn add(&self, from: Party, to: Party, bytes: usize) {
        *self.bytes.lock().entry((from, to)).or_default() += bytes as u64;
    }

    /// Occupies a link for `duration` after its earlier reservations, and returns when that ends.
    pub(super) fn reserve(&self, from: Party, to: Party, duration: Duration) -> Instant {
        let now = Instant::now();
        let mut links = self.busy_until.lock();
        let end = links.entry((from, to)).or_insert(now);
        *end = now.max(*end) + duration;
        *end
    }

    /// Sets all counts to zero.
    pub fn reset(&self) {
        self.bytes.lock().clear();
    }

    /// The bytes that nodes have sent to each other.
    #[must_use]
    pub fn between_nodes(&self) -> u64 {
        self.sum(false)
    }

    /// The bytes that clients have sent and received.
    #[must_use]
    pub fn of_clients(&self) -> u64 {
        self.sum(true)
    }

    fn sum(&self, of_clients: bool) -> u64 {
        let counts = self.bytes.lock();
        let chosen = counts.iter().filter(|((from, to), _)| [*from, *to].contains(&Party::Clients) == of_clients);
        chosen.map(|(_, bytes)| bytes).sum()
    }
}
