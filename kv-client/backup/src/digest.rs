//! An order-independent hash of a set of entries, for comparing the contents of backups.
//!
//! The digest is the sum of a truncated SHA-256 of each entry. Entries with a TTL or lease are left out, since they may
//! have expired by the time of a comparison.

use aws_lc_rs::digest::{Context, SHA256};
use prost::bytes::Bytes;

/// The hash of a set of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(u128);

impl Digest {
    pub(crate) fn add(&mut self, key: &Bytes, value: &Bytes) {
        let mut context = Context::new(&SHA256);
        context.update(&(key.len() as u64).to_be_bytes());
        context.update(key);
        context.update(value);
        let hash = context.finish();
        let first = hash.as_ref().first_chunk::<16>().copied().unwrap_or_default();
        self.0 = self.0.wrapping_add(u128::from_be_bytes(first));
    }

    /// Returns the digest of the union of two disjoint sets.
    pub(crate) fn with(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }

    pub(crate) fn to_hex(self) -> String {
        format!("{:032x}", self.0)
    }

    pub(crate) fn from_hex(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_ignores_order_and_depends_on_every_byte() {
        let digest = |entries: &[(&'static str, &'static str)]| {
            let mut digest = Digest::default();
            entries.iter().for_each(|(key, value)| digest.add(&Bytes::from(*key), &Bytes::from(*value)));
            digest
        };
        assert_eq!(digest(&[("a", "1"), ("b", "2")]), digest(&[("b", "2"), ("a", "1")]));
        assert_eq!(digest(&[("a", "1")]).with(digest(&[("b", "2")])), digest(&[("a", "1"), ("b", "2")]));
        for other in [("a", "2"), ("b", "1"), ("a1", ""), ("", "a1")] {
            assert_ne!(digest(&[("a", "1")]), digest(&[other]), "{other:?}");
        }
        assert_eq!(Digest::from_hex(&digest(&[("a", "1")]).to_hex()), Some(digest(&[("a", "1")])));
    }
}
