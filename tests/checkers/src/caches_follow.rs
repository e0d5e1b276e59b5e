//! Checks client-side caches for convergence, monotonic reads and atomic visibility.
//!
//! The last snapshot of a cache must equal a final scan. No snapshot may show an older version of a key than an earlier
//! snapshot did. Keys with the same hash tag that one request wrote must become visible together.
//!
//! Invariants: each snapshot of a cache was taken atomically.
//!
//! Not here: the watch events that update a cache (feed_complete).

use std::collections::{BTreeMap, HashMap};

use crate::history::{Cache, Call, Entry, History};
use crate::known_writes::hash_tag;
use crate::violation::Violation;

const PROPERTY: &str = "caches_follow";

/// Maps each key and value that a batch wrote to all entries of that batch.
type Batches<'h> = HashMap<(&'h str, &'h str), &'h [(String, String)]>;

/// Checks every cache. Returns the number of snapshots checked, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    if history.caches.is_empty() {
        return (0, Vec::new());
    }
    let mut batches = Batches::new();
    for operation in &history.operations {
        if let Call::WriteMany { entries } = &operation.call {
            batches.extend(entries.iter().map(|(key, value)| ((key.as_str(), value.as_str()), entries.as_slice())));
        }
    }
    let checked = history.caches.iter().map(|cache| cache.looks.len()).sum();
    let violations = history.caches.iter().filter_map(|cache| {
        let fault =
            version_regression(cache).or_else(|| fractured_read(cache, &batches)).or_else(|| divergence(cache))?;
        Some(Violation::new(PROPERTY, format!("process {}, which caches {:?}: {fault}", cache.process, cache.prefix)))
    });
    (checked, violations.collect())
}

/// Finds a key whose version decreases between snapshots, even if the key was absent in between.
fn version_regression(cache: &Cache) -> Option<String> {
    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    cache.looks.iter().flatten().find_map(|Entry { key, version, .. }| {
        let known = newest.entry(key).or_default();
        let before = std::mem::replace(known, *version);
        (before > *version).then(|| format!("key {key} is shown at version {version} after {before}"))
    })
}

/// Finds a snapshot that shows one key of a batch, and another key of that batch at an older version.
fn fractured_read(cache: &Cache, batches: &Batches<'_>) -> Option<String> {
    cache.looks.iter().find_map(|snapshot| {
        snapshot.iter().find_map(|shown| {
            let tag = hash_tag(&shown.key)?;
            let others = batches.get(&(shown.key.as_str(), shown.value.as_str()))?;
            let mut others = others.iter().filter(|(key, _)| hash_tag(key) == Some(tag));
            let (key, _) = others.find(|(key, _)| {
                let is_behind = |other: &Entry| other.key == *key && other.version < shown.version;
                snapshot.iter().any(is_behind)
            })?;
            Some(format!(
                "{} is shown at version {} beside an older {key}, which was written with it",
                shown.key, shown.version
            ))
        })
    })
}

/// Describes how the last snapshot differs from the final scan, if it does.
fn divergence(cache: &Cache) -> Option<String> {
    let last = cache.looks.last().map(Vec::as_slice).unwrap_or_default();
    (last != cache.scanned).then(|| format!("it ended with {last:?}, a scan finds {:?}", cache.scanned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Operation, Outcome};

    fn snapshot(entries: &[(&str, u64)]) -> Vec<Entry> {
        let entry =
            |(key, version): &(&str, u64)| Entry { key: (*key).into(), value: version.to_string(), version: *version };
        entries.iter().map(entry).collect()
    }

    fn violations_of(looks: &[&[(&str, u64)]], scanned: &[(&str, u64)]) -> Vec<String> {
        let entries = vec![("{t}a".to_owned(), "5".to_owned()), ("{t}b".to_owned(), "5".to_owned())];
        let batch = Operation {
            process: 1,
            shard: None,
            invoke: 1,
            complete: Some(2),
            call: Call::WriteMany { entries },
            outcome: Outcome::Written { version: 5 },
        };
        let looks = looks.iter().map(|entries| snapshot(entries)).collect();
        let caches = vec![Cache { process: 1, prefix: String::new(), looks, scanned: snapshot(scanned) }];
        let (checked, violations) = check(&History { operations: vec![batch], caches, ..History::default() });
        assert!(checked > 0);
        violations.into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_cache_that_converges_in_order_passes() {
        let looks: [&[(&str, u64)]; 4] =
            [&[("{t}a", 3)], &[("{t}a", 5), ("{t}b", 5)], &[("{t}a", 5), ("{t}b", 6)], &[("{t}b", 6)]];
        assert_eq!(violations_of(&looks, &[("{t}b", 6)]), [""; 0]);
    }

    #[test]
    fn an_older_version_after_a_newer_one_is_caught() {
        let found = violations_of(&[&[("a", 3)], &[], &[("a", 2)]], &[("a", 2)]);
        assert!(found[0].contains("key a is shown at version 2 after 3"), "{found:?}");
    }

    #[test]
    fn a_partly_visible_batch_is_caught() {
        let found =
            violations_of(&[&[("{t}a", 5), ("{t}b", 4)], &[("{t}a", 5), ("{t}b", 5)]], &[("{t}a", 5), ("{t}b", 5)]);
        assert!(found[0].contains("beside an older {t}b"), "{found:?}");
    }

    #[test]
    fn a_cache_that_stays_behind_is_caught() {
        let found = violations_of(&[&[("a", 3)]], &[("a", 4)]);
        assert!(found[0].contains("a scan finds"), "{found:?}");
    }
}
