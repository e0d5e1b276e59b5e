//! The time range to which a target can restore each keyspace.
//!
//! An archive has thousands of files per day, so a range is derived from file names and two footers. It trusts that the
//! files in between are intact, which `backup verify` and a restore check.
//!
//! Not here: choosing the files of one restore (`selection`).

use std::collections::{BTreeMap, BTreeSet};

use futures::future::LocalBoxFuture;
use kv_client::Timestamp;

use crate::archive::{begins_after, directory, number};
use crate::error::Result;
use crate::forward::SegmentIndex;
use crate::listing::{Backup, done, restorable, with_baselines};
use crate::manifest::Manifest;
use crate::plan::last_complete_millisecond;
use crate::record::{ArchiveId, Record};
use crate::target::{File, Target};

/// The latest period in which a keyspace can be restored to any time. `--at` accepts both ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeRange {
    /// The time of the first backup or baseline after the archive's last gap.
    pub from_ms: u64,
    /// The end of the archive, or the time of the last backup if that is later.
    pub until_ms: u64,
}

/// What a target holds of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceCoverage {
    /// The keyspace's name.
    pub name: String,
    /// The ID of the last keyspace with this name.
    pub keyspace_id: u32,
    /// `None` if no backup contains the keyspace.
    pub range: Option<TimeRange>,
    /// Whether the archive leads from a backup to its own end, so that further segments extend the range.
    pub is_archived: bool,
    /// Whether the keyspace is known to have been deleted.
    pub is_deleted: bool,
    /// The end of the last archive segment that has changes; 0 if there is none.
    pub changed_ms: u64,
    /// The earliest time at which the target shows the keyspace to exist.
    pub known_since_ms: u64,
}

/// Returns the coverage of each keyspace of a cluster that a backup contains or an archiver has seen, ordered by name.
/// If `only` is not empty, it selects the keyspaces.
///
/// # Errors
/// If the target cannot be read.
pub fn read<'a>(
    target: &'a Target,
    cluster_id: &'a str,
    only: &'a [String],
) -> LocalBoxFuture<'a, Result<Vec<KeyspaceCoverage>>> {
    // Boxing compiles the future once, in this crate, instead of in every caller.
    Box::pin(async move { of_backups(target, cluster_id, done(target).await?, only).await })
}

/// Like [`read`], for a caller that has read the target's finished backups.
///
/// # Errors
/// If the target cannot be read.
pub fn of_backups<'a>(
    target: &'a Target,
    cluster_id: &'a str,
    listed: Vec<Manifest>,
    only: &'a [String],
) -> LocalBoxFuture<'a, Result<Vec<KeyspaceCoverage>>> {
    Box::pin(async move {
        let backups = with_baselines(target, cluster_id, listed).await?;
        let records = Record::read_all(target, cluster_id).await?;
        let intact = restorable(backups.iter().map(|backup| &backup.manifest));
        let mut all = Vec::new();
        for (name, keyspace_id) in latest_ids(&backups, &records) {
            if !only.is_empty() && !only.contains(name) {
                continue;
            }
            let own = backups.iter().filter(|backup| backup.keyspace_id(name) == Some(keyspace_id));
            let usable = own.filter(|backup| intact.contains(backup.manifest.id.as_str()));
            let times: BTreeSet<Timestamp> = usable.map(|backup| backup.manifest.timestamp()).collect();
            let record = records.get(&keyspace_id);
            let coverage = of_archive(target, ArchiveId { cluster_id, keyspace_id }, record, &times).await?;
            let shows_deletion = |later: &Backup| {
                let is_later = coverage.range.is_some_and(|range| range.until_ms < later.manifest.timestamp().millis());
                later.manifest.has_all && is_later && later.keyspace_id(name).is_none()
            };
            let is_deleted =
                record.is_some_and(|record| record.deleted_by.is_some()) || backups.iter().any(shows_deletion);
            let seen = record.map(|record| Timestamp(record.catalog_version));
            let known_since_ms = times.first().copied().into_iter().chain(seen).min().unwrap_or_default().millis();
            all.push(KeyspaceCoverage { name: name.clone(), keyspace_id, is_deleted, known_since_ms, ..coverage });
        }
        Ok(all)
    })
}

/// Returns the ID of the last keyspace of each name. IDs only grow.
fn latest_ids<'a>(backups: &'a [Backup], records: &'a BTreeMap<u32, Record>) -> BTreeMap<&'a String, u32> {
    let backed_up = backups.iter().flat_map(|backup| &backup.manifest.keyspaces);
    let backed_up = backed_up.map(|(name, keyspace)| (name, keyspace.keyspace_id));
    let mut ids = BTreeMap::<&String, u32>::new();
    for (name, id) in backed_up.chain(records.iter().map(|(id, record)| (&record.name, *id))) {
        let latest = ids.entry(name).or_default();
        *latest = id.max(*latest);
    }
    ids
}

/// Returns the fields that depend on the archive's files. `backups` are the timestamps of the keyspace's backups.
async fn of_archive(
    target: &Target,
    archive: ArchiveId<'_>,
    record: Option<&Record>,
    backups: &BTreeSet<Timestamp>,
) -> Result<KeyspaceCoverage> {
    let Some(&newest) = backups.last() else { return Ok(KeyspaceCoverage::default()) };
    let files = target.files(&directory(archive)).await?;
    let begins: Vec<Timestamp> = files.iter().filter_map(|file| begins_after(&file.name)).collect();
    let first = record.and_then(|record| first_connected(backups, &begins, Timestamp(record.continuous_since)));
    let (from, end) = match first {
        Some(first) => (first, last_end(target, files.iter()).await?),
        None if files.is_empty() => (newest, newest),
        // The last gap has no backup after it, or an earlier build recorded no gaps. Only the footers show the end.
        None => (newest, SegmentIndex::read(target, archive, newest).await?.reach(newest, Timestamp::MAX).reached),
    };
    let changed = last_end(target, files.iter().filter(|file| number(&file.name) != Some(0))).await?;
    let range = TimeRange {
        from_ms: if end < newest { newest } else { from }.millis(),
        until_ms: last_complete_millisecond(end).max(newest).millis(),
    };
    let changed_ms = changed.min(end).millis();
    Ok(KeyspaceCoverage { range: Some(range), is_archived: first.is_some(), changed_ms, ..KeyspaceCoverage::default() })
}

/// Returns the first backup from which the archive has no gap. `begins` are the sorted starts of the segments.
fn first_connected(
    backups: &BTreeSet<Timestamp>,
    begins: &[Timestamp],
    continuous_since: Timestamp,
) -> Option<Timestamp> {
    // An archiver that has lost its position continues from a backup if it can, and records no gap then.
    let resumed = begins.iter().rfind(|begin| backups.contains(*begin)).or(begins.first())?;
    backups.range(continuous_since.max(*resumed)..).next().copied()
}

/// Returns the end of the last complete segment among these files; 0 if there is none.
async fn last_end<'f>(target: &Target, files: impl DoubleEndedIterator<Item = &'f File>) -> Result<Timestamp> {
    let mut end = Timestamp(0);
    let mut last_begin = None;
    for file in files.rev() {
        // The segments of successive writers may begin together, and sort by the writers' random IDs.
        let begin = begins_after(&file.name);
        if end.0 > 0 && begin != last_begin {
            break;
        }
        last_begin = begin;
        end = end.max(Timestamp(target.read_footer(&file.name).await?.map_or(0, |footer| footer.reached)));
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_begins_at_the_first_backup_after_the_last_gap() {
        let backups = BTreeSet::from([10, 20, 30].map(Timestamp));
        let first = |begins: &[u64], continuous_since| {
            let begins: Vec<_> = begins.iter().copied().map(Timestamp).collect();
            first_connected(&backups, &begins, Timestamp(continuous_since)).map(|first| first.0)
        };
        assert_eq!(first(&[5, 15, 25], 5), Some(10));
        assert_eq!(first(&[15, 25], 5), Some(20), "earlier files were pruned");
        assert_eq!(first(&[5, 15, 25], 25), Some(30));
        assert_eq!(first(&[5, 20, 25], 5), Some(20), "the archiver continued from a backup");
        assert_eq!(first(&[5, 35], 35), None, "the gap has no baseline yet");
        assert_eq!(first(&[], 0), None);
    }
}
