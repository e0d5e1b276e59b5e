//! Finds the value of the key range that contains a RocksDB key, such as the safepoint of the replica that owns the row.
//!
//! Not here: the key ranges of a replica (`parts`).

use std::collections::BTreeMap;

/// A start key and an exclusive end key in RocksDB.
pub(crate) type Bounds = (Vec<u8>, Vec<u8>);

/// Consecutive segments, each with its start key and its value. Where ranges overlap, the lowest value applies.
#[derive(Debug)]
pub(crate) struct RangeMap<T>(Vec<(Vec<u8>, Option<T>)>);

impl<T> Default for RangeMap<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Copy + Ord> FromIterator<(Bounds, T)> for RangeMap<T> {
    fn from_iter<I: IntoIterator<Item = (Bounds, T)>>(ranges: I) -> Self {
        let ranges: Vec<_> = ranges.into_iter().filter(|((start, end), _)| start < end).collect();
        let keys = ranges.iter().flat_map(|((start, end), _)| [start, end]);
        let mut segments: BTreeMap<Vec<u8>, Option<T>> = keys.map(|key| (key.clone(), None)).collect();
        for ((start, end), value) in ranges {
            for (_, lowest) in segments.range_mut(start..end) {
                *lowest = Some(lowest.map_or(value, |lowest| lowest.min(value)));
            }
        }
        Self(segments.into_iter().collect())
    }
}

impl<T: Copy> RangeMap<T> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<T> {
        let after = self.0.partition_point(|(start, _)| start.as_slice() <= key);
        self.0.get(after.checked_sub(1)?)?.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_have_their_lowest_value_and_gaps_have_none() {
        let ranges = [(1, 4, 'c'), (2, 3, 'a'), (3, 5, 'd'), (6, 7, 'b'), (8, 8, 'a')];
        let map: RangeMap<char> =
            ranges.into_iter().map(|(start, end, value)| ((vec![start], vec![end]), value)).collect();
        assert_eq!((0..9).map(|key| map.get(&[key]).unwrap_or('-')).collect::<String>(), "-cacd-b--");
    }
}
