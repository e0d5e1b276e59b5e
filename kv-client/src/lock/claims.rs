//! Computes a lock's holders and waiters from its stored claims. No I/O.
//!
//! Each claim is a key whose value names the owner and the lock mode. The key's version, which renewals do not change,
//! is its position in the queue.
//!
//! Invariants: claims are granted in FIFO order; an exclusive holder is the only holder.

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use crate::data::Entry;

/// How a lock is shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// One holder.
    Exclusive,
    /// Any number of shared holders.
    Shared,
    /// A semaphore with at most this many holders.
    Among(u32),
}

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockClaim {
    /// The owner's display name.
    pub owner: String,
    /// The requested mode.
    pub mode: LockMode,
    /// The fencing token, which also orders the queue: later claims have higher tokens.
    pub token: Timestamp,
    /// Whether it holds the lock. Otherwise it waits.
    pub holds: bool,
    pub(crate) key: Bytes,
}

impl LockMode {
    /// Encodes the value of a claim's key.
    pub(crate) fn describe(self, owner: &str) -> String {
        match self {
            Self::Exclusive => format!("exclusive {owner}"),
            Self::Shared => format!("shared {owner}"),
            Self::Among(most) => format!("among:{most} {owner}"),
        }
    }

    /// Decodes the mode and the owner. An unknown mode from a newer client counts as exclusive.
    fn read(value: &[u8]) -> (Self, String) {
        let text = String::from_utf8_lossy(value);
        let (mode, owner) = text.split_once(' ').unwrap_or((&text, ""));
        let among = mode.strip_prefix("among:").and_then(|most| most.parse().ok());
        let mode = match (mode, among) {
            ("shared", _) => Self::Shared,
            (_, Some(most)) => Self::Among(most),
            (_, None) => Self::Exclusive,
        };
        (mode, owner.to_owned())
    }
}

/// Returns the claims in queue order, with the holders marked.
pub(crate) fn read(entries: &[Entry]) -> Vec<LockClaim> {
    let claim = |entry: &Entry| {
        let (mode, owner) = LockMode::read(&entry.value);
        LockClaim { owner, mode, token: entry.version, holds: false, key: entry.key.clone() }
    };
    let mut claims: Vec<LockClaim> = entries.iter().map(claim).collect();
    claims.sort_by_key(|claim| claim.token);
    let mut is_taken = false;
    for (before, claim) in (0..).zip(&mut claims) {
        claim.holds = !is_taken
            && match claim.mode {
                LockMode::Exclusive => before == 0,
                LockMode::Shared => true,
                LockMode::Among(most) => before < most,
            };
        // Claims behind an exclusive claim wait too, so that it does not starve.
        is_taken |= claim.mode == LockMode::Exclusive;
    }
    claims
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holders(claims: &[(&str, u64)]) -> Vec<u64> {
        let entry = |(value, version): &(&str, u64)| Entry {
            key: format!("lock:{{a}}:{version}").into(),
            value: value.as_bytes().to_vec().into(),
            version: Timestamp(*version),
        };
        let claims = read(&claims.iter().map(entry).collect::<Vec<_>>());
        claims.into_iter().filter(|claim| claim.holds).map(|claim| claim.token.0).collect()
    }

    #[test]
    fn claims_are_served_in_arrival_order() {
        assert_eq!(holders(&[("exclusive b", 2), ("exclusive a", 1)]), [1]);
        assert_eq!(holders(&[("shared a", 1), ("shared b", 2), ("exclusive c", 3), ("shared d", 4)]), [1, 2]);
        assert_eq!(holders(&[("exclusive a", 1), ("shared b", 2)]), [1]);
        assert_eq!(holders(&[("among:2 a", 1), ("among:2 b", 2), ("among:2 c", 3)]), [1, 2]);
        assert_eq!(holders(&[("among:2 a", 1), ("exclusive b", 2), ("among:2 c", 3)]), [1]);
        assert_eq!(holders(&[("something new", 1), ("shared b", 2)]), [1]);
    }
}
