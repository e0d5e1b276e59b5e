//! Counts the TCP payload that passes the proxies.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::rules::Party;

/// The bytes by sender and receiver; clones share them.
#[derive(Clone, Debug, Default)]
pub struct Traffic(Arc<Mutex<BTreeMap<(Party, Party), u64>>>);

impl Traffic {
    pub(super) fn add(&self, from: Party, to: Party, bytes: usize) {
        *self.0.lock().entry((from, to)).or_default() += bytes as u64;
    }

    /// Sets all counts to zero.
    pub fn reset(&self) {
        self.0.lock().clear();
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
        let counts = self.0.lock();
        let chosen = counts.iter().filter(|((from, to), _)| [*from, *to].contains(&Party::Clients) == of_clients);
        chosen.map(|(_, bytes)| bytes).sum()
    }
}
