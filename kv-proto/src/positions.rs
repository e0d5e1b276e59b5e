//! The resume position of a watch. Shards advance independently, so instead of a single revision, a watch has one
//! timestamp for each part of its key range.
//!
//! Invariants: the parts are disjoint and sorted by key.
//!
//! Not here: how changes are assigned their positions (kv-raft, data engine).

use crate::key_range::KeyRange;
use crate::pb::v1::WatchPosition;
use crate::timestamp::Timestamp;

/// Maps disjoint key ranges to the position up to which their changes have been delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Positions(Vec<(KeyRange, Timestamp)>);

impl Positions {
    /// Returns the ranges and their positions in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&KeyRange, Timestamp)> {
        self.0.iter().map(|(range, timestamp)| (range, *timestamp))
    }

    /// Returns whether no range has a position.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether every key of `range` has a position.
    #[must_use]
    pub fn covers(&self, range: &KeyRange) -> bool {
        let mut next = range.start();
        for (own, _) in &self.0 {
            if own.contains(next) {
                if own.end().is_empty() || !range.contains(own.end()) {
                    return true;
                }
                next = own.end();
            }
        }
        false
    }

    /// Sets the position of `range`, replacing any earlier positions of its keys.
    pub fn reach(&mut self, range: &KeyRange, timestamp: Timestamp) {
        // Both shortcuts keep a position of thousands of shards from taking quadratic time.
        if self.0.last().is_none_or(|(last, _)| !last.end().is_empty() && last.end() <= range.start()) {
            self.0.push((range.clone(), timestamp));
            return;
        }
        let index = self.0.partition_point(|(own, _)| own.start() < range.start());
        if let Some((_, own)) = self.0.get_mut(index).filter(|(own, _)| own == range) {
            *own = timestamp;
            return;
        }
        let mut parts = Vec::with_capacity(self.0.len() + 2);
        for (own, before) in self.0.drain(..) {
            let first = KeyRange::new(own.start().clone(), range.start().clone());
            let first = first.filter(|_| !range.start().is_empty() && own.start() < range.start());
            let last =
                (!range.end().is_empty()).then(|| KeyRange::new(range.end().clone(), own.end().clone())).flatten();
            let rest = first.into_iter().chain(last).filter_map(|rest| rest.intersection(&own));
            parts.extend(rest.map(|rest| (rest, before)));
        }
        parts.push((range.clone(), timestamp));
        parts.sort_by(|(one, _), (other, _)| one.start().cmp(other.start()));
        self.0 = parts;
    }

    /// Converts to the protobuf form.
    #[must_use]
    pub fn to_pb(&self) -> Vec<WatchPosition> {
        self.iter().map(|(range, timestamp)| position(range, timestamp)).collect()
    }

    /// Converts from the protobuf form. Returns `None` if a range is invalid.
    #[must_use]
    pub fn from_pb(parts: &[WatchPosition]) -> Option<Self> {
        let mut positions = Self::default();
        for own in parts {
            positions.reach(&KeyRange::new(own.start.clone(), own.end.clone())?, Timestamp(own.place));
        }
        Some(positions)
    }
}

/// Returns the protobuf form of one range and its position.
#[must_use]
pub fn position(range: &KeyRange, timestamp: Timestamp) -> WatchPosition {
    WatchPosition { start: range.start().clone(), end: range.end().clone(), place: timestamp.0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The place of each of ten keys.
    fn places(positions: &Positions) -> Vec<u64> {
        let place =
            |key: u8| positions.iter().find(|(range, _)| range.contains(&[key])).map_or(0, |(_, place)| place.0);
        (1..=10).map(place).collect()
    }

    proptest! {
        #[test]
        fn each_key_has_its_last_position(updates in prop::collection::vec((0u8..11, 0u8..12, 1u64..100), 0..12)) {
            let (mut positions, mut expected) = (Positions::default(), vec![0; 10]);
            for (start, end, position) in updates {
                // 0 and 11 stand for no bound.
                let bound = |key: u8| if key.is_multiple_of(11) { Vec::new() } else { vec![key] };
                let Some(range) = KeyRange::new(bound(start), bound(end)) else { continue };
                positions.reach(&range, Timestamp(position));
                for (key, own) in (1u8..=10).zip(&mut expected) {
                    if range.contains(&[key]) {
                        *own = position;
                    }
                }
                prop_assert_eq!(&places(&positions), &expected);
                prop_assert!(positions.0.is_sorted_by(|(one, _), (next, _)| one.end() <= next.start() && !one.end().is_empty()));
            }
            for (first, last) in (1u8..=10).flat_map(|first| (first..=10).map(move |last| (first, last))) {
                let has_places = expected[usize::from(first) - 1..usize::from(last)].iter().all(|place| *place > 0);
                prop_assert_eq!(positions.covers(&KeyRange::new(vec![first], vec![last + 1]).unwrap()), has_places);
            }
            prop_assert_eq!(Positions::from_pb(&positions.to_pb()), Some(positions));
        }
    }
}
