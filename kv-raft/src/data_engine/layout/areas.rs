//! Maps a replica's keys to extents, the RocksDB key prefixes under which its rows are stored. A replica starts with
//! one extent and gains more through merges. An area is a subrange that is stored in one extent.
//!
//! Invariants: areas are sorted by key and together cover the replica's range.
//!
//! Not here: allocating and deleting extents (`extents`).

use std::sync::Arc;

use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;

use super::extents::{Extent, Extents};
use super::rows::{AreaRow, damaged};
use crate::data_engine::error::DataError;

/// A replica's subranges, each with the extent that stores it.
#[derive(Clone, Debug)]
pub(crate) struct Areas(Arc<[Area]>);

#[derive(Clone, Debug)]
struct Area {
    keys: KeyRange,
    extent: Extent,
}

impl Areas {
    /// Maps a whole range to one extent.
    pub(crate) fn one(extent: Extent, keys: &KeyRange) -> Self {
        Self(Arc::from([Area { keys: keys.clone(), extent }]))
    }

    /// Loads the areas from a replica record, which lists the start key of each.
    pub(crate) fn load(rows: &[AreaRow], range: &KeyRange, extents: &Extents) -> Result<Self, DataError> {
        let starts =
            rows.iter().map(|row| if row.first.is_empty() { range.start().to_vec() } else { row.first.clone() });
        let starts: Vec<Vec<u8>> = starts.collect();
        let ends = starts.iter().skip(1).cloned().chain([range.end().to_vec()]);
        let area = |((row, start), end): ((&AreaRow, &Vec<u8>), Vec<u8>)| {
            let keys = KeyRange::new(start.clone(), end)?;
            Some(Area { extent: extents.extent(ExtentId(row.extent), &keys), keys })
        };
        let areas: Option<Vec<Area>> = rows.iter().zip(&starts).zip(ends).map(area).collect();
        let areas = areas.filter(|areas| !areas.is_empty()).ok_or_else(|| damaged("list of areas"))?;
        Ok(Self(areas.into()))
    }

    /// Returns whether one value is an unchanged clone of the other.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the areas as stored in the replica record.
    pub(crate) fn rows(&self) -> Vec<AreaRow> {
        // The first area implicitly starts at the replica's start key.
        let first = |(at, area): (usize, &Area)| if at == 0 { Vec::new() } else { area.keys.start().to_vec() };
        let row = |(at, area): (usize, &Area)| AreaRow { first: first((at, area)), extent: area.extent.id().0 };
        self.0.iter().enumerate().map(row).collect()
    }

    /// Returns the extent that stores `key`.
    pub(crate) fn of(&self, key: &[u8]) -> ExtentId {
        let last = self.0.partition_point(|area| area.keys.start() <= key).saturating_sub(1);
        self.0.get(last).map(|area| area.extent.id()).expect("a replica has an area")
    }

    /// Divides `range` by extent, in key order.
    pub(crate) fn within(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = (ExtentId, KeyRange)> {
        self.0.iter().filter_map(|area| Some((area.extent.id(), area.keys.intersection(range)?)))
    }

    /// Returns the distinct extents.
    pub(crate) fn extents(&self) -> impl Iterator<Item = ExtentId> {
        let mut ids: Vec<ExtentId> = self.0.iter().map(|area| area.extent.id()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter()
    }

    /// Returns these areas with `keys`, stored in `extent`, appended.
    pub(crate) fn followed_by(&self, keys: &KeyRange, extent: &Extent) -> Self {
        let next = Area { keys: keys.clone(), extent: extent.part(keys) };
        Self(self.0.iter().cloned().chain([next]).collect())
    }

    /// Returns the areas restricted to `range`, with new claims on their extents.
    pub(crate) fn part(&self, range: &KeyRange) -> Self {
        let areas = self.0.iter().filter_map(|area| {
            let keys = area.keys.intersection(range)?;
            Some(Area { extent: area.extent.part(&keys), keys })
        });
        Self(areas.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_in_the_extent_that_holds_them() {
        let extents = Extents::default();
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end).unwrap();
        let rows = [(b"".to_vec(), 7), (b"f".to_vec(), 9), (b"m".to_vec(), 7)];
        let rows = rows.map(|(first, extent)| AreaRow { first, extent });
        let areas = Areas::load(&rows, &range("b", "x"), &extents).unwrap();
        assert_eq!(areas.rows(), rows);
        assert_eq!(["b", "e", "f", "lz", "m", "w"].map(|key| areas.of(key.as_bytes()).0), [7, 7, 9, 9, 7, 7]);
        assert_eq!(areas.extents().collect::<Vec<_>>(), [ExtentId(7), ExtentId(9)]);
        let within: Vec<_> = areas.within(&range("c", "n")).collect();
        assert_eq!(
            within,
            [(ExtentId(7), range("c", "f")), (ExtentId(9), range("f", "m")), (ExtentId(7), range("m", "n"))]
        );
        let part = areas.part(&range("g", "z"));
        assert_eq!((part.rows().len(), part.of(b"g"), part.of(b"n")), (2, ExtentId(9), ExtentId(7)));
        assert!(Areas::load(&[], &range("b", "x"), &extents).is_err());
    }
}
