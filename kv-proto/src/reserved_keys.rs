//! The keys that features store in a keyspace beside the user's data.
//!
//! Not here: the internal rows of Redis values (`redis_rows`).

use crate::bookmark;
use crate::ids::{CONSUMER_PREFIX, LEASE_PREFIX, LOCK_PREFIX, LeaseId};
use crate::key_range::KeyRange;
use crate::keys::prefix_end;

const PREFIXES: [(&str, ReservedKey); 3] =
    [(LEASE_PREFIX, ReservedKey::Lease), (LOCK_PREFIX, ReservedKey::Lock), (CONSUMER_PREFIX, ReservedKey::Consumer)];

/// The feature that reserves a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservedKey {
    /// The key that represents a lease.
    Lease,
    /// A lock's base key, or one of its claims.
    Lock,
    /// The state of a consumer group.
    Consumer,
    /// A standby's bookmark, or a row of its undo log.
    Replication,
}

impl ReservedKey {
    /// Classifies a key by its name. Returns `None` for an ordinary key.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        if bookmark::is_reserved(key) {
            return Some(Self::Replication);
        }
        let (_, feature) = PREFIXES.into_iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()))?;
        (feature != Self::Lease || LeaseId::of_key(key).is_some()).then_some(feature)
    }
}

/// Returns ranges of user keys that together contain every reserved key. Only the range of leases has ordinary keys too.
pub fn reserved_ranges() -> impl Iterator<Item = KeyRange> {
    let prefixes = PREFIXES.into_iter().map(|(prefix, _)| prefix.as_bytes()).chain([bookmark::UNDO_PREFIX]);
    let ranges = prefixes.filter_map(|prefix| KeyRange::new(prefix, prefix_end(prefix)?));
    ranges.chain(KeyRange::new(bookmark::KEY, [bookmark::KEY, &[0]].concat()))
}

/// Returns whether a prefix, such as `lock:`, selects the reserved keys of a feature in particular.
#[must_use]
pub fn is_reserved_prefix(prefix: &[u8]) -> bool {
    let names = |own: &str| prefix.starts_with(own.as_bytes()) || prefix == own.trim_end_matches('{').as_bytes();
    PREFIXES.into_iter().any(|(own, _)| names(own)) || bookmark::is_reserved(prefix)
}
