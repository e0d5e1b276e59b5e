//! Chooses a split key that divides a replica's data into halves of about equal size.
//!
//! Not here: choosing a split key by load (`replica::load`).

use bytes::Bytes;
use kv_proto::key_range::KeyRange;

use super::error::DataError;
use super::keys;
use super::options::Table;
use super::read::ReadView;
use super::scan::{ScanAction, ScanSpec, ScanWork};

/// The maximum number of bisection steps.
const BISECTIONS_MAX: usize = 256;

/// The maximum number of keys to count when the data is too small or too recent for RocksDB's size estimates.
const COUNTED_MAX: usize = 100_000;

/// Counting also ends once the keys have this size, or once this many bytes of rows were read.
const COUNTED_KEY_BYTES_MAX: usize = 16 << 20;
const COUNTED_ROW_BYTES_MAX: usize = 256 << 20;

/// The halves may differ in size by 1/N of the total.
const TOLERANCE_DIVISOR: u64 = 16;

/// An upper bound on the keys of an unbounded range.
const LAST: [u8; 8] = [u8::MAX; 8];

impl ReadView {
    /// Returns a key with about half of the data before it, or `None` if there are fewer than two keys. Blocking.
    pub(crate) fn middle(&self) -> Result<Option<Bytes>, DataError> {
        let found = match self.by_tables()? {
            Some(found) => Some(found),
            None => {
                let mut found = self.keys_from(self.range().start().clone(), COUNTED_MAX)?;
                let middle = found.len() / 2;
                (middle > 0).then(|| found.swap_remove(middle))
            }
        };
        Ok(found.filter(|key| key != self.range().start()))
    }

    /// Bisects the key range, treating keys as numbers, until RocksDB estimates similar sizes for both halves.
    fn by_tables(&self) -> Result<Option<Bytes>, DataError> {
        let whole = self.size(self.range());
        let mut low = self.range().start().to_vec();
        let mut high = self.range().end().to_vec();
        if high.is_empty() {
            high.extend(LAST);
        }
        for _ in 0..BISECTIONS_MAX {
            let between = halfway(&low, &high);
            let Some(before) = KeyRange::new(self.range().start().clone(), between.clone()).filter(|_| whole > 0)
            else {
                break;
            };
            let size = self.size(&before);
            if size.abs_diff(whole.saturating_sub(size)) <= whole / TOLERANCE_DIVISOR {
                return Ok(self.keys_from(between.into(), 1)?.pop());
            }
            if between <= low {
                break;
            }
            if size * 2 < whole { low = between } else { high = between }
        }
        Ok(None)
    }

    fn size(&self, range: &KeyRange) -> u64 {
        let stretches = self.areas().within(range).map(|(extent, keys)| keys::latest_range(extent, &keys));
        stretches.map(|(start, end)| self.store().bytes_between(Table::Latest, &start, &end)).sum()
    }

    /// Returns up to `limit_entries` keys from `start` on.
    fn keys_from(&self, start: Bytes, limit_entries: usize) -> Result<Vec<Bytes>, DataError> {
        let Some(range) = KeyRange::new(start, self.range().end().clone()) else { return Ok(Vec::new()) };
        let limit_bytes = COUNTED_KEY_BYTES_MAX;
        let keys_only = true;
        let at = None;
        let reverse = false;
        let mut turn = |_: &Bytes, work: ScanWork| {
            if work.bytes > COUNTED_ROW_BYTES_MAX { ScanAction::End } else { ScanAction::Take }
        };
        let page =
            self.scan_some(&ScanSpec { range, limit_entries, limit_bytes, keys_only, at, reverse }, &mut turn)?;
        Ok(page.entries.into_iter().map(|entry| entry.key).collect())
    }
}

/// Returns the midpoint of two keys, treated as numbers of equal length.
fn halfway(low: &[u8], high: &[u8]) -> Vec<u8> {
    let length = low.len().max(high.len()) + 1;
    let digit = |key: &[u8], at: usize| u16::from(key.get(at).copied().unwrap_or(0));
    let mut sum = vec![0_u16; length];
    let mut carry = 0;
    for (at, slot) in sum.iter_mut().enumerate().rev() {
        let digits = digit(low, at) + digit(high, at) + carry;
        (*slot, carry) = (digits & 0xff, digits >> 8);
    }
    let mut half = Vec::with_capacity(length);
    for digits in sum {
        let digits = digits + (carry << 8);
        half.push(u8::try_from(digits >> 1).unwrap_or(u8::MAX));
        carry = digits & 1;
    }
    half
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_midpoint_lies_between_its_bounds(one: Vec<u8>, other: Vec<u8>) {
            let (low, high) = (one.clone().min(other.clone()), one.max(other));
            let half = halfway(&low, &high);
            let padded = |key: &[u8]| {
                let mut key = key.to_vec();
                key.resize(half.len(), 0);
                key
            };
            prop_assert!(padded(&low) <= half && half <= padded(&high));
        }
    }
}
