//! One noteworthy fact about a request, and the fingerprint that groups it with similar requests.
//!
//! Like the query normalization of `pg_stat_statements`, a fingerprint ignores constants: scans of `user:17:` and of
//! `user:52:` form one group.
//!
//! Not here: finding these facts in requests (`requests::observations`, `redis::submit`); totals (`queries`).

use kv_proto::pb::admin::v1::QueryKind;

use super::series::HEAT_ONE_IN;

/// The size from which a value is recorded as large.
pub const LARGE_VALUE_BYTES: usize = 256 << 10;
/// A batch of this many writes without conditions is taken for a bulk write.
const BULK_KEYS_MIN: usize = 16;
/// A segment of this length that contains a digit is an id, such as a UUID. A shorter one may be a name such as `v2`.
const MIXED_ID_BYTES_MIN: usize = 8;

/// A request's contribution to a `QueryGroup`, whose fields these are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation<'r> {
    pub(super) kind: QueryKind,
    /// The user's key or prefix.
    pub key: &'r [u8],
    pub(super) pattern: &'r [u8],
    pub(super) requests: u64,
    pub(super) writes: u64,
    pub(super) cost: u64,
    pub(super) returned: u64,
}

impl<'r> Observation<'r> {
    fn new(kind: QueryKind, key: &'r [u8], cost: u64) -> Self {
        Self { kind, key, requests: 1, cost, ..Self::default() }
    }

    /// Describes one page of a scan.
    #[must_use]
    pub fn scan(key: &'r [u8], pattern: &'r [u8], examined: u64, returned: u64) -> Self {
        // An older node does not report how many keys it examined.
        Self { pattern, returned, ..Self::new(QueryKind::Scan, key, examined.max(returned)) }
    }

    /// Describes the largest of a request's values, given as keys and sizes, if it is large.
    pub fn large_value(sizes: impl Iterator<Item = (&'r [u8], usize)>) -> Option<Self> {
        let (key, bytes) = sizes.max_by_key(|(_, bytes)| *bytes)?;
        (bytes >= LARGE_VALUE_BYTES).then(|| Self::new(QueryKind::LargeValue, key, bytes as u64))
    }

    /// Describes a write that failed because `key` had changed.
    #[must_use]
    pub fn conflict(key: &'r [u8]) -> Self {
        Self::new(QueryKind::Conflict, key, 0)
    }

    /// Describes a cross-shard batch, if it could avoid two-phase commit. A transfer between two accounts cannot.
    #[must_use]
    pub fn cross_shard(keys: &[&'r [u8]], is_conditional: bool) -> Option<Self> {
        let shared = keys.iter().copied().reduce(common_prefix)?;
        let cost = keys.len() as u64;
        if !is_conditional && keys.len() >= BULK_KEYS_MIN {
            return Some(Self::new(QueryKind::BulkBatch, shared, cost));
        }
        // The id must be complete in every key: `user:1` is not the entity of `user:12`.
        let is_entity = |prefix: &&[u8]| {
            keys.iter().all(|key| key.get(prefix.len()).is_none_or(is_separator))
                && prefix.rsplit(is_separator).next().is_some_and(is_id)
        };
        let entity = (1..=shared.len()).rev().filter_map(|end| shared.get(..end)).find(is_entity)?;
        Some(Self::new(QueryKind::RelatedBatch, entity, cost))
    }

    /// Describes a sampled request, which stands for all the requests between two samples.
    #[must_use]
    pub fn sample(key: &'r [u8], is_write: bool) -> Self {
        let requests = u64::from(HEAT_ONE_IN);
        Self { requests, writes: if is_write { requests } else { 0 }, ..Self::new(QueryKind::Key, key, 0) }
    }

    /// Returns the id of the observation's group, which is the same on every node.
    pub(super) fn fingerprint(&self) -> u64 {
        match self.kind {
            QueryKind::Scan => fnv1a(without_ids(self.key).chain(b"\0").chain(without_ids(self.pattern))),
            QueryKind::LargeValue | QueryKind::BulkBatch | QueryKind::RelatedBatch => {
                let first_segment = self.key.iter().position(is_separator).and_then(|end| self.key.get(..end));
                fnv1a(without_ids(first_segment.unwrap_or_default()))
            }
            QueryKind::Conflict | QueryKind::Key | QueryKind::Unspecified => fnv1a(self.key.iter()),
        }
    }
}

/// Returns the longest prefix of both byte strings.
#[must_use]
pub fn common_prefix<'k>(left: &'k [u8], right: &'k [u8]) -> &'k [u8] {
    left.split_at(left.iter().zip(right).take_while(|(left, right)| left == right).count()).0
}

fn is_separator(byte: &u8) -> bool {
    b":/.|#_{}*".contains(byte)
}

fn is_id(segment: &[u8]) -> bool {
    segment.iter().any(u8::is_ascii_digit)
        && (segment.len() >= MIXED_ID_BYTES_MIN || segment.iter().all(u8::is_ascii_digit))
}

/// Iterates over a key, but keeps only the separator of each segment that contains a digit or is not ASCII.
fn without_ids(key: &[u8]) -> impl Iterator<Item = &u8> {
    key.split_inclusive(is_separator).flat_map(|segment| {
        let is_name = segment.iter().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_digit());
        segment.iter().filter(move |byte| is_name || is_separator(byte))
    })
}

fn fnv1a<'k>(bytes: impl Iterator<Item = &'k u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_that_differ_only_in_ids_form_one_group() {
        let id = |prefix: &str, glob: &str| Observation::scan(prefix.as_bytes(), glob.as_bytes(), 0, 0).fingerprint();
        assert_eq!(id("user:17:", "*:a1"), id("user:9f3c:", "*:b2"));
        for (prefix, glob) in [("{user:17}:", ""), ("user:", ""), ("order:17:", ""), ("", "user:17:")] {
            assert_ne!(id("user:17:", ""), id(prefix, glob), "{prefix} {glob}");
        }
    }

    #[test]
    fn only_bulk_writes_and_the_keys_of_one_entity_cross_shards_needlessly() {
        let bulk = (0..BULK_KEYS_MIN).map(|number| format!("event:{number} ")).collect::<String>();
        for (line, is_conditional, expected) in [
            (bulk.as_str(), false, Some((QueryKind::BulkBatch, "event:"))),
            (bulk.as_str(), true, None),
            ("user:7:name user:7:number", true, Some((QueryKind::RelatedBatch, "user:7"))),
            ("org/1/user/7 org/1/user/7/mail", false, Some((QueryKind::RelatedBatch, "org/1/user/7"))),
            ("account:1 account:12", false, None),
            ("v2:account:1 v2:account:2", true, None),
            ("user:7 mail:ann", false, None),
            ("", false, None),
        ] {
            let keys: Vec<_> = line.split_whitespace().map(str::as_bytes).collect();
            let found = Observation::cross_shard(&keys, is_conditional).map(|found| (found.kind, found.key));
            assert_eq!(found, expected.map(|(kind, key)| (kind, key.as_bytes())), "{line}");
        }
    }
}
