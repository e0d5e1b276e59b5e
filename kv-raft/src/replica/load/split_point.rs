//! Chooses the key at which to split a busy shard, from a sample of its accesses. No I/O.
//!
//! As in CockroachDB's load-based splitter, a candidate is judged by the balance of its two sides and by the requests
//! that have keys on both. Each of those would become a request to two shards, or a transaction.
//!
//! Not here: taking the sample (`load`); splitting by size (`split`).

use bytes::Bytes;

use super::SAMPLES_MIN;

/// One access to a key, with the lowest and the highest key of its request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyAccess {
    pub(super) key: Bytes,
    first: Bytes,
    last: Bytes,
}

impl KeyAccess {
    /// Copies an accessed key, and the bounds of the keys of its request.
    pub(super) fn among<'a>(key: &'a [u8], request: impl Iterator<Item = &'a [u8]>) -> Self {
        let (first, last) = request.fold((key, key), |(first, last), other| (first.min(other), last.max(other)));
        let own = Bytes::copy_from_slice(key);
        let copy = |bound: &[u8]| if bound == key { own.clone() } else { Bytes::copy_from_slice(bound) };
        Self { first: copy(first), last: copy(last), key: own }
    }
}

/// The properties of a keyspace that restrict its split keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitRules {
    /// Keys that share a prefix of this length stay in one shard, as those of a hash slot do.
    pub together_bytes: Option<usize>,
    /// Whether a request combines the commands of unrelated callers, so that a split would divide it at no cost.
    pub has_combined_requests: bool,
}

impl SplitRules {
    /// Returns the part of a key that decides on which side of a split it is.
    fn unit(self, key: &[u8]) -> &[u8] {
        self.together_bytes.and_then(|length| key.get(..length)).unwrap_or(key)
    }
}

/// Why no split would spread a shard's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoSplitPoint {
    /// The replica is not busy, or has only just become so.
    TooFewSamples,
    /// One key, or one group of keys that stay together, has half of the accesses.
    HotKey,
    /// At every key that leaves a quarter of the accesses on each side, most of them belong to requests that span it.
    SpanningRequests,
}

/// Returns the best split key of a sample that is sorted by key.
pub(super) fn choose(sample: &[KeyAccess], rules: SplitRules) -> Result<Bytes, NoSplitPoint> {
    let total = sample.len();
    if total < SAMPLES_MIN {
        return Err(NoSplitPoint::TooFewSamples);
    }
    let mut candidates = Vec::new();
    let mut before = 0_usize;
    for same in sample.chunk_by(|left, right| rules.unit(&left.key) == rules.unit(&right.key)) {
        if same.len() * 2 >= total {
            return Err(NoSplitPoint::HotKey);
        }
        candidates.extend(same.first().map(|access| (&access.key, (before * 2).abs_diff(total))));
        before += same.len();
    }
    let spanning = |key: &[u8]| {
        let cut = rules.unit(key);
        let spans = |access: &&KeyAccess| rules.unit(&access.first) < cut && cut <= rules.unit(&access.last);
        if rules.has_combined_requests { 0 } else { sample.iter().filter(spans).count() }
    };
    // Without a hot key, some candidate has a quarter on each side.
    let balanced = candidates.into_iter().filter(|(_, imbalance)| imbalance * 2 <= total);
    let judged = balanced.map(|(key, imbalance)| (key, imbalance, spanning(key)));
    let paying = judged.filter(|(_, _, spanning)| spanning * 2 <= total);
    let best = paying.min_by_key(|(_, imbalance, spanning)| imbalance + spanning);
    best.map(|(key, ..)| key.clone()).ok_or(NoSplitPoint::SpanningRequests)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among requests, each given by its keys and its frequency.
    fn chosen(rules: SplitRules, requests: &[(&str, usize)]) -> Result<Bytes, NoSplitPoint> {
        let mut sample = Vec::new();
        for (request, count) in requests {
            for key in request.split(' ') {
                sample.extend(vec![KeyAccess::among(key.as_bytes(), request.split(' ').map(str::as_bytes)); *count]);
            }
        }
        sample.sort_unstable();
        choose(&sample, rules)
    }

    #[test]
    fn the_median_key_halves_the_requests_unless_one_key_has_half_of_them() {
        let middle = |requests: &[(&str, usize)]| chosen(SplitRules::default(), requests);
        assert_eq!(middle(&[("a", 20), ("b", 20), ("c", 40), ("d", 10)]), Ok("c".into()));
        assert_eq!(middle(&[("a", 40), ("b", 20), ("c", 30)]), Ok("b".into()));
        assert_eq!(middle(&[("a", 25), ("b", 49), ("c", 26)]), Ok("c".into()));
        assert_eq!(middle(&[("a", 1), ("b", 39), ("c", 40)]), Err(NoSplitPoint::HotKey));
        assert_eq!(middle(&[("a", 64)]), Err(NoSplitPoint::HotKey));
        assert_eq!(middle(&[("a", 5), ("b", 5), ("c", 5)]), Err(NoSplitPoint::TooFewSamples));
    }

    #[test]
    fn a_split_key_avoids_the_requests_that_would_span_it() {
        let middle = |requests: &[(&str, usize)]| chosen(SplitRules::default(), requests);
        assert_eq!(middle(&[("a b c d", 10), ("e f", 10)]), Ok("e".into()), "d is the median");
        assert_eq!(middle(&[("a c", 15), ("b d", 15)]), Ok("b".into()), "half of the requests is not most");
        let batches = [("a b c d", 15), ("a", 5), ("d", 5)];
        assert_eq!(middle(&batches), Err(NoSplitPoint::SpanningRequests));
        let combined = SplitRules { has_combined_requests: true, ..SplitRules::default() };
        assert_eq!(chosen(combined, &batches), Ok("c".into()));
    }

    #[test]
    fn the_keys_of_one_slot_count_as_one_key() {
        let slots = SplitRules { together_bytes: Some(1), ..SplitRules::default() };
        assert_eq!(chosen(slots, &[("a1", 20), ("b1", 20), ("b2", 20)]), Err(NoSplitPoint::HotKey));
        assert_eq!(chosen(slots, &[("a1 a2", 10), ("b1 b2", 15), ("c1", 15)]), Ok("b1".into()));
    }
}
