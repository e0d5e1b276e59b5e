//! Who holds a lock, and who waits, by the keys that say so. Pure.
//!
//! Each claim is a key that says who claims the lock and how. Its version is its place in the queue, which renewing it leaves as it is.
//!
//! Invariants: whoever came first is served first; nobody holds a lock beside an exclusive holder.

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use crate::data::Entry;

/// Beside whom a lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Nobody.
    Exclusive,
    /// Others that share it.
    Shared,
    /// So many at once, this one included.
    Among(u32),
}

/// Somebody who holds a lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockClaim {
    /// As it calls itself.
    pub owner: String,
    /// Beside whom.
    pub mode: LockMode,
    /// When it came, and what proves that it holds the lock: later holders have higher ones.
    pub token: Timestamp,
    /// Whether it holds the lock. Otherwise it waits.
    pub holds: bool,
    pub(crate) key: Bytes,
}

impl LockMode {
    /// As the value of a claim's key.
    pub(crate) fn describe(self, owner: &str) -> String {
        match self {
            Self::Exclusive => format!("exclusive {owner}"),
            Self::Shared => format!("shared {owner}"),
            Self::Among(most) => format!("among:{most} {owner}"),
        }
    }

    /// The mode and the owner; what another build wrote and this one does not know is taken for exclusive.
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

/// The claims, the first first.
pub(crate) fn read(entries: &[Entry]) -> Vec<LockClaim> {
    let claim = |entry: &Entry| {
        let (mode, owner) = LockMode::read(&entry.value);
        LockClaim { owner, mode, token: entry.version, holds: false, key: entry.key.clone() }
    };
    let mut claims: Vec<LockClaim> = entries.iter().map(claim).collect();
    claims.sort_by_key(|claim| claim.token);
    let (mut before, mut is_taken) = (0, false);
    for claim in &mut claims {
        claim.holds = !is_taken
            && match claim.mode {
                LockMode::Exclusive => before == 0,
                LockMode::Shared => true,
                LockMode::Among(most) => before < most,
            };
        // Whoever comes after one that waits for all others to end waits as well, or it would wait for ever.
        is_taken |= claim.mode == LockMode::Exclusive;
        before += 1;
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
    fn the_first_is_served_first() {
        assert_eq!(holders(&[("exclusive b", 2), ("exclusive a", 1)]), [1]);
        assert_eq!(holders(&[("shared a", 1), ("shared b", 2), ("exclusive c", 3), ("shared d", 4)]), [1, 2]);
        assert_eq!(holders(&[("exclusive a", 1), ("shared b", 2)]), [1]);
        assert_eq!(holders(&[("among:2 a", 1), ("among:2 b", 2), ("among:2 c", 3)]), [1, 2]);
        assert_eq!(holders(&[("among:2 a", 1), ("exclusive b", 2), ("among:2 c", 3)]), [1]);
        assert_eq!(holders(&[("something new", 1), ("shared b", 2)]), [1]);
    }
}
