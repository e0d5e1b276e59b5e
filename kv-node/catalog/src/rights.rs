//! A user's effective permissions: the allowed key ranges for each verb (read, write, …) and keyspace. No I/O.
//!
//! Invariants:
//! - grants are additive, so a range is allowed even if only several grants together cover it;
//! - grants refer to keyspace ids, so a keyspace that is recreated under the same name inherits none.
//!
//! Not here: which user has which grants (`access`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::prefix_end;
use kv_proto::pb::access::v1::{Grant, Verb};

/// Stands for all keyspaces.
const EVERYWHERE: u32 = 0;

/// Every verb.
pub const VERBS: [Verb; 5] = [Verb::Read, Verb::Write, Verb::Observe, Verb::Operate, Verb::Manage];

/// The union of a user's grants.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Permissions {
    /// Sorted, non-adjacent ranges by verb and keyspace. Each keyspace's entry includes the grants for all keyspaces.
    ranges: BTreeMap<(i32, u32), Vec<KeyRange>>,
}

impl Permissions {
    /// Returns the union of the grants.
    #[must_use]
    pub fn of<'a>(grants: impl IntoIterator<Item = &'a Grant>) -> Self {
        let mut ranges: BTreeMap<(i32, u32), Vec<KeyRange>> = BTreeMap::new();
        for grant in grants {
            let Some(range) = KeyRange::new(grant.prefix.clone(), prefix_end(&grant.prefix).unwrap_or_default()) else {
                continue;
            };
            for verb in &grant.verbs {
                ranges.entry((*verb, grant.keyspace_id)).or_default().push(range.clone());
            }
        }
        let everywhere: Vec<_> = VERBS.map(|verb| ranges.get(&(verb.into(), EVERYWHERE)).cloned()).into();
        for ((verb, keyspace), own) in &mut ranges {
            let at = VERBS.iter().position(|known| i32::from(*known) == *verb);
            let all = at.and_then(|at| everywhere.get(at)?.as_ref()).filter(|_| *keyspace != EVERYWHERE);
            own.extend(all.into_iter().flatten().cloned());
            merge(own);
        }
        Self { ranges }
    }

    /// Returns the key ranges of a keyspace in which the verb is allowed.
    #[must_use]
    pub fn ranges(&self, verb: Verb, keyspace: u32) -> &[KeyRange] {
        let of = |keyspace| self.ranges.get(&(i32::from(verb), keyspace));
        of(keyspace).or_else(|| of(EVERYWHERE)).map_or(&[], Vec::as_slice)
    }

    /// Returns the keyspace id of each grant, which is 0 for a cluster-wide one.
    pub fn keyspaces(&self) -> impl Iterator<Item = u32> {
        self.ranges.keys().map(|(_, keyspace)| *keyspace)
    }

    /// Whether the verb is allowed on a key.
    #[must_use]
    #[inline]
    pub fn allow_key(&self, verb: Verb, keyspace: u32, key: &[u8]) -> bool {
        last_from(self.ranges(verb, keyspace), key).is_some_and(|range| range.contains(key))
    }

    /// Whether the verb is allowed on every key of a range.
    #[must_use]
    pub fn allow_range(&self, verb: Verb, keyspace: u32, range: &KeyRange) -> bool {
        last_from(self.ranges(verb, keyspace), range.start()).is_some_and(|own| own.covers(range))
    }

    /// Whether the verb is allowed on any key of a keyspace.
    #[must_use]
    pub fn allow_some(&self, verb: Verb, keyspace: u32) -> bool {
        !self.ranges(verb, keyspace).is_empty()
    }

    /// Whether the verb is allowed cluster-wide.
    #[must_use]
    pub fn allow_all(&self, verb: Verb) -> bool {
        self.allow_range(verb, EVERYWHERE, &KeyRange::all())
    }
}

/// The last range that begins at or before a key.
fn last_from<'r>(ranges: &'r [KeyRange], key: &[u8]) -> Option<&'r KeyRange> {
    let after = ranges.partition_point(|range| range.start() <= key);
    ranges.get(after.checked_sub(1)?)
}

/// Sorts the ranges and merges those that overlap or touch.
fn merge(ranges: &mut Vec<KeyRange>) {
    ranges.sort_by(|one, other| one.start().cmp(other.start()));
    let mut merged: Vec<KeyRange> = Vec::with_capacity(ranges.len());
    for range in ranges.drain(..) {
        let joined = merged.last().and_then(|last| join(last, &range));
        match (merged.last_mut(), joined) {
            (Some(last), Some(joined)) => *last = joined,
            _ => merged.push(range),
        }
    }
    *ranges = merged;
}

/// Returns the union of two ranges that are ordered by start; `None` if there is a gap between them.
fn join(one: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
    let touches = one.end().is_empty() || other.start() <= one.end();
    let is_open = one.end().is_empty() || other.end().is_empty();
    let end = if is_open { Bytes::new() } else { one.end().max(other.end()).clone() };
    KeyRange::new(one.start().clone(), end).filter(|_| touches)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grant(verb: Verb, keyspace_id: u32, prefix: &[u8]) -> Grant {
        Grant { verbs: vec![verb.into()], keyspace_id, prefix: Bytes::copy_from_slice(prefix) }
    }

    #[test]
    fn a_permission_is_limited_to_its_verb_keyspace_and_prefix() {
        let rights = Permissions::of(&[grant(Verb::Read, 3, b"a:"), grant(Verb::Observe, EVERYWHERE, b"")]);
        assert!(rights.allow_key(Verb::Read, 3, b"a:1"));
        let refused = [(Verb::Write, 3, "a:1"), (Verb::Read, 4, "a:1"), (Verb::Read, 3, "a"), (Verb::Read, 3, "b:1")];
        assert!(refused.iter().all(|(verb, keyspace, key)| !rights.allow_key(*verb, *keyspace, key.as_bytes())));
        assert!(rights.allow_all(Verb::Observe) && !rights.allow_all(Verb::Read));
        assert!(rights.allow_some(Verb::Read, 3) && !rights.allow_some(Verb::Read, 4));
    }

    #[test]
    fn adjacent_prefixes_allow_a_range_over_both() {
        let rights = Permissions::of(&[grant(Verb::Read, 3, b"a"), grant(Verb::Read, EVERYWHERE, b"b")]);
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end).unwrap();
        assert!(rights.allow_range(Verb::Read, 3, &range("a5", "b5")));
        assert!(!rights.allow_range(Verb::Read, 3, &range("a5", "c5")));
        assert!(!rights.allow_range(Verb::Read, 4, &range("a5", "b5")));
        assert!(!rights.allow_range(Verb::Read, 3, &range("b5", "")));
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(0xfe), Just(0xff)], 0..3)
    }

    proptest! {
        /// Against looking at each grant and each key by itself.
        #[test]
        fn grants_allow_the_union_of_their_permissions(
            prefixes in proptest::collection::vec((0_u32..3, bytes()), 0..5),
            start in bytes(),
            end in bytes(),
        ) {
            let grants: Vec<_> = prefixes.iter().map(|(keyspace, prefix)| grant(Verb::Read, *keyspace, prefix)).collect();
            let rights = Permissions::of(&grants);
            let one_does = |key: &[u8]| {
                prefixes.iter().any(|(keyspace, prefix)| [0, 1].contains(keyspace) && key.starts_with(prefix))
            };
            prop_assert_eq!(rights.allow_key(Verb::Read, 1, &start), one_does(&start));
            let Some(range) = KeyRange::new(start, end) else { return Ok(()) };
            // All keys of up to four such bytes tell any prefix of up to two from the others.
            let alphabet = [0, 1, 0xfe, 0xff];
            let mut keys = vec![vec![]];
            for _ in 0..4 {
                let longer: Vec<Vec<u8>> = keys.iter().flat_map(|key| alphabet.map(|byte| [key, &[byte][..]].concat())).collect();
                keys.extend(longer);
            }
            let is_covered = keys.iter().filter(|key| range.contains(key)).all(|key| one_does(key));
            let is_allowed = rights.allow_range(Verb::Read, 1, &range);
            prop_assert!(!is_allowed || is_covered, "{range:?} is allowed, and not all of it granted");
            // An open end holds keys of other bytes too: only a grant of all of them covers those.
            if !range.end().is_empty() || one_does(&[2]) {
                prop_assert!(is_allowed || !is_covered || !one_does(&[2]), "{range:?} is granted and not allowed");
            }
        }
    }
}
