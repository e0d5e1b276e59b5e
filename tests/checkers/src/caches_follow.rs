//! Property: a cache that follows keys ends with what a scan finds, and never shows an older version of a key after a newer one. What one request
//! wrote to keys of one hash tag it shows together.
//!
//! Invariants: a look at a cache is at one moment.
//!
//! Not here: what watches tell a cache (feed_complete).

use std::collections::{BTreeMap, HashMap};

use crate::history::{Cache, Call, Entry, History};
use crate::known_writes::hash_tag;
use crate::violation::Violation;

const PROPERTY: &str = "caches_follow";

/// By a key and the value that was written to it, all that was written with it.
type Together<'h> = HashMap<(&'h str, &'h str), &'h [(String, String)]>;

/// Judges all caches; how many looks at them, and what is wrong.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    if history.caches.is_empty() {
        return (0, Vec::new());
    }
    let mut together = Together::new();
    for operation in &history.operations {
        if let Call::WriteMany { entries } = &operation.call {
            together.extend(entries.iter().map(|(key, value)| ((key.as_str(), value.as_str()), entries.as_slice())));
        }
    }
    let judged = history.caches.iter().map(|cache| cache.looks.len()).sum();
    let violations = history.caches.iter().filter_map(|cache| {
        let fault = back(cache).or_else(|| parted(cache, &together)).or_else(|| unlike(cache))?;
        Some(Violation::new(PROPERTY, format!("process {}, which caches {:?}: {fault}", cache.process, cache.prefix)))
    });
    (judged, violations.collect())
}

/// An older version after a newer one, also if the key was gone in between.
fn back(cache: &Cache) -> Option<String> {
    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    cache.looks.iter().flatten().find_map(|Entry { key, version, .. }| {
        let known = newest.entry(key).or_default();
        let before = std::mem::replace(known, *version);
        (before > *version).then(|| format!("key {key} is shown at version {version} after {before}"))
    })
}

/// A key that is shown as it was before something was written to it together with what another one shows.
fn parted(cache: &Cache, together: &Together<'_>) -> Option<String> {
    cache.looks.iter().find_map(|look| {
        look.iter().find_map(|shown| {
            let tag = hash_tag(&shown.key)?;
            let others = together.get(&(shown.key.as_str(), shown.value.as_str()))?;
            let mut others = others.iter().filter(|(key, _)| hash_tag(key) == Some(tag));
            let (key, _) = others.find(|(key, _)| {
                let is_behind = |other: &Entry| other.key == *key && other.version < shown.version;
                look.iter().any(is_behind)
            })?;
            Some(format!(
                "{} is shown at version {} beside an older {key}, which was written with it",
                shown.key, shown.version
            ))
        })
    })
}

/// What the cache ended with, if that is not what is there.
fn unlike(cache: &Cache) -> Option<String> {
    let last = cache.looks.last().map(Vec::as_slice).unwrap_or_default();
    (last != cache.scanned).then(|| format!("it ended with {last:?}, a scan finds {:?}", cache.scanned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Operation, Outcome};

    fn look(entries: &[(&str, u64)]) -> Vec<Entry> {
        let entry =
            |(key, version): &(&str, u64)| Entry { key: (*key).into(), value: version.to_string(), version: *version };
        entries.iter().map(entry).collect()
    }

    fn judged(looks: &[&[(&str, u64)]], scanned: &[(&str, u64)]) -> Vec<String> {
        let entries = vec![("{t}a".to_owned(), "5".to_owned()), ("{t}b".to_owned(), "5".to_owned())];
        let together = Operation {
            process: 1,
            shard: None,
            invoke: 1,
            complete: Some(2),
            call: Call::WriteMany { entries },
            outcome: Outcome::Written { version: 5 },
        };
        let looks = looks.iter().map(|entries| look(entries)).collect();
        let caches = vec![Cache { process: 1, prefix: String::new(), looks, scanned: look(scanned) }];
        let (judged, violations) = check(&History { operations: vec![together], caches, ..History::default() });
        assert!(judged > 0);
        violations.into_iter().map(|violation| violation.what).collect()
    }

    #[test]
    fn a_cache_that_follows_passes() {
        let looks: [&[(&str, u64)]; 4] =
            [&[("{t}a", 3)], &[("{t}a", 5), ("{t}b", 5)], &[("{t}a", 5), ("{t}b", 6)], &[("{t}b", 6)]];
        assert_eq!(judged(&looks, &[("{t}b", 6)]), [""; 0]);
    }

    #[test]
    fn an_older_version_after_a_newer_one_is_caught() {
        let found = judged(&[&[("a", 3)], &[], &[("a", 2)]], &[("a", 2)]);
        assert!(found[0].contains("key a is shown at version 2 after 3"), "{found:?}");
    }

    #[test]
    fn a_batch_that_is_shown_in_parts_is_caught() {
        let found = judged(&[&[("{t}a", 5), ("{t}b", 4)], &[("{t}a", 5), ("{t}b", 5)]], &[("{t}a", 5), ("{t}b", 5)]);
        assert!(found[0].contains("beside an older {t}b"), "{found:?}");
    }

    #[test]
    fn a_cache_that_stays_behind_is_caught() {
        let found = judged(&[&[("a", 3)]], &[("a", 4)]);
        assert!(found[0].contains("a scan finds"), "{found:?}");
    }
}
