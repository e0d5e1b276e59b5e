//! The times to which a target can restore each keyspace, for `backup list`, `backup delete` and a schedule's status.
//!
//! An archive has thousands of files per day, so the times are derived from file names where possible. That trusts the
//! content of the files, which `backup verify` and a restore check.
//!
//! Not here: the calculation (`timeline`); choosing the files of one restore (`selection`).

use std::collections::{BTreeMap, BTreeSet};

use futures::future::LocalBoxFuture;
use kv_client::Timestamp;

use crate::error::Result;
use crate::inventory::Timelines;
use crate::listing::{Backup, baselines, combine, done, with_baselines};
use crate::manifest::Manifest;
use crate::plan::last_complete_millisecond;
use crate::record::Record;
use crate::segment::{Listing, Segment};
use crate::segment_ends::{self, Window};
use crate::target::Target;
use crate::timeline::{Period, Timeline};

/// The most segments of releases up to 0.1.1 that [`read`] examines before a keyspace's last backup. Each takes a request.
const UNLINKED_SEGMENTS_MAX: usize = 2000;

/// A period in which a keyspace can be restored to any time. `--at` accepts both ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeRange {
    /// The time of the period's first backup or baseline.
    pub from_ms: u64,
    /// The end of the archive, or the time of the last backup if that is later.
    pub until_ms: u64,
}

/// A period without a gap, and what a restore within it needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestorablePeriod {
    /// The times that can be restored.
    pub range: TimeRange,
    /// The backup keys that suffice for all of these times.
    pub backup_key_ids: BTreeSet<u32>,
    /// Whether the archive has later changes, which do not connect to this period.
    pub ends_in_gap: bool,
}

/// What a target holds of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceCoverage {
    /// The keyspace's name.
    pub name: String,
    /// The ID of the last keyspace with this name.
    pub keyspace_id: u32,
    /// The latest period; `None` if no backup contains the keyspace.
    pub range: Option<TimeRange>,
    /// The periods, the oldest first.
    pub periods: Vec<RestorablePeriod>,
    /// The encrypted tenant whose keys a restore needs.
    pub tenant: Option<String>,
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
/// This is for callers that need the latest times. It omits the earliest ones if many segments of releases up to 0.1.1
/// would have to be read for them.
///
/// # Errors
/// If the target cannot be read.
pub fn read<'a>(
    target: &'a Target,
    cluster_id: &'a str,
    only: &'a [String],
) -> LocalBoxFuture<'a, Result<Vec<KeyspaceCoverage>>> {
    // Boxing compiles the future once, in this crate, instead of in every caller.
    Box::pin(async move { read_since(target, cluster_id, done(target).await?, only, affordable_since).await })
}

/// Like [`read`], but with all times, for a caller that has read the target's finished backups.
///
/// # Errors
/// If the target cannot be read.
pub fn of_backups<'a>(
    target: &'a Target,
    cluster_id: &'a str,
    listed: Vec<Manifest>,
    only: &'a [String],
) -> LocalBoxFuture<'a, Result<Vec<KeyspaceCoverage>>> {
    Box::pin(read_since(target, cluster_id, listed, only, |_, backups| backups.first().copied()))
}

/// Like [`read`], but only from each keyspace's last backup on.
pub(crate) async fn latest(target: &Target, cluster_id: &str, only: &[String]) -> Result<Vec<KeyspaceCoverage>> {
    read_since(target, cluster_id, done(target).await?, only, |_, backups| backups.last().copied()).await
}

/// `since` chooses a keyspace's first backup to consider, from its segments and its intact backups.
async fn read_since(
    target: &Target,
    cluster_id: &str,
    listed: Vec<Manifest>,
    only: &[String],
    since: fn(&[Segment], &[Timestamp]) -> Option<Timestamp>,
) -> Result<Vec<KeyspaceCoverage>> {
    let backups = with_baselines(target, cluster_id, listed).await?;
    let records = Record::read_all(target, cluster_id).await?;
    let timelines = Timelines::new(cluster_id, &backups, &records);
    let mut all = Vec::new();
    for (name, keyspace_id) in latest_ids(&backups, &records) {
        if !only.is_empty() && !only.contains(name) {
            continue;
        }
        let record = records.get(&keyspace_id);
        let intact = timelines.intact(keyspace_id);
        let directory = timelines.directory(keyspace_id);
        let listing =
            if intact.is_empty() { Listing::default() } else { segment_ends::list(target, &directory).await? };
        let since = since(&listing.segments, &intact).unwrap_or_default();
        let timeline = timelines.read(target, keyspace_id, listing, Window::since(since)).await?;
        let own = backups.iter().filter_map(|backup| backup.manifest.keyspaces.get(name));
        let tenant = own.filter(|own| own.keyspace_id == keyspace_id).find_map(|own| own.sealed_for.clone());
        let mut periods = periods(&timeline, &backups, since);
        if tenant.is_some() {
            periods.iter_mut().for_each(|period| period.backup_key_ids.clear());
        }
        let range = periods.last().map(|period| period.range);
        let shows_deletion = |later: &Backup| {
            let is_later = range.is_some_and(|range| range.until_ms < later.manifest.timestamp().millis());
            later.manifest.has_all && is_later && later.keyspace_id(name).is_none()
        };
        let seen = record.map(|record| Timestamp(record.catalog_version));
        let reached = intact.last().map(|last| timeline.reach(*last).reached).unwrap_or_default();
        all.push(KeyspaceCoverage {
            name: name.clone(),
            keyspace_id,
            range,
            is_archived: !timeline.is_empty() && periods.last().is_some_and(|period| !period.ends_in_gap),
            periods,
            tenant,
            is_deleted: record.is_some_and(|record| record.deleted_by.is_some()) || backups.iter().any(shows_deletion),
            changed_ms: timeline.last_change().min(reached).millis(),
            known_since_ms: intact.first().copied().into_iter().chain(seen).min().unwrap_or_default().millis(),
        });
    }
    Ok(all)
}

/// Returns the first backup after which few enough segments lack a link, or else the last backup.
fn affordable_since(segments: &[Segment], backups: &[Timestamp]) -> Option<Timestamp> {
    let last = *backups.last()?;
    let mut unlinked =
        segments.iter().rev().map(|one| one.name).filter(|name| name.link.is_none() && name.after < last);
    let limit = unlinked.nth(UNLINKED_SEGMENTS_MAX).map(|name| name.after).unwrap_or_default();
    backups.iter().copied().find(|at| *at >= limit)
}

/// Returns a timeline's periods in the whole milliseconds that `--at` accepts.
pub(crate) fn periods(timeline: &Timeline, backups: &[Backup], since: Timestamp) -> Vec<RestorablePeriod> {
    // A restore begins by finding a backup, and does not look for baselines.
    let Some(first) = backups.iter().find(|backup| !backup.is_baseline) else { return Vec::new() };
    let convert = |Period { first_backup, last_backup, reached, ends_in_gap, key_ids }| {
        let range = TimeRange {
            from_ms: first.manifest.timestamp().max(first_backup).millis(),
            until_ms: last_complete_millisecond(reached).max(last_backup).millis(),
        };
        (range.from_ms <= range.until_ms).then_some(RestorablePeriod { range, backup_key_ids: key_ids, ends_in_gap })
    };
    timeline.periods(since).into_iter().filter_map(convert).collect()
}

/// Archived times of a keyspace that can no longer be restored once a backup is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostTimes {
    /// The keyspace's name.
    pub name: String,
    /// The first and the last lost millisecond.
    pub range: TimeRange,
}

/// Returns the archived times that only the backup `id` makes restorable. `listed` are the target's finished backups.
///
/// # Errors
/// If the target cannot be read.
pub fn lost_without<'a>(
    target: &'a Target,
    listed: Vec<Manifest>,
    id: &'a str,
) -> LocalBoxFuture<'a, Result<Vec<LostTimes>>> {
    Box::pin(async move {
        let Some(deleted) = listed.iter().find(|manifest| manifest.id == id).cloned() else { return Ok(Vec::new()) };
        let cluster_id = deleted.cluster_id.as_str();
        let baselines = done(&baselines(target)).await?;
        let remaining = listed.iter().filter(|manifest| manifest.id != id).cloned().collect();
        let after = combine(cluster_id, remaining, baselines.clone());
        let before = combine(cluster_id, listed, baselines);
        let records = Record::read_all(target, cluster_id).await?;
        let with = Timelines::new(cluster_id, &before, &records);
        let without = Timelines::new(cluster_id, &after, &records);
        let mut lost = Vec::new();
        // A restore to an earlier time finds the keyspace that had the name then.
        let keyspaces = before.iter().flat_map(|backup| &backup.manifest.keyspaces);
        let keyspaces: BTreeSet<(&String, u32)> = keyspaces.map(|(name, own)| (name, own.keyspace_id)).collect();
        for (name, keyspace_id) in keyspaces {
            let earlier = without.intact(keyspace_id).into_iter().rfind(|at| *at <= deleted.timestamp());
            let since = earlier.unwrap_or(deleted.timestamp());
            let mut listing = segment_ends::list(target, &with.directory(keyspace_id)).await?;
            segment_ends::read(target, &with.directory(keyspace_id), &mut listing, Window::since(since)).await?;
            let ranges = |timelines: &Timelines<'_>, backups| -> Vec<TimeRange> {
                let periods = periods(&timelines.of(keyspace_id, listing.clone()), backups, since);
                periods.iter().map(|period| period.range).collect()
            };
            let ranges = subtract(ranges(&with, &before), &ranges(&without, &after));
            // The deletion itself says that the time of a backup is lost.
            let ranges = ranges.into_iter().filter(|range| range.from_ms < range.until_ms);
            lost.extend(ranges.map(|range| LostTimes { name: name.clone(), range }));
        }
        Ok(lost)
    })
}

/// Returns the times of `ranges` that are not in `kept`. Both are sorted.
fn subtract(ranges: Vec<TimeRange>, kept: &[TimeRange]) -> Vec<TimeRange> {
    let mut rest = Vec::new();
    for TimeRange { mut from_ms, until_ms } in ranges {
        let overlapping = kept.iter().skip(kept.partition_point(|one| one.until_ms < from_ms));
        for one in overlapping.take_while(|one| one.from_ms <= until_ms) {
            if one.from_ms > from_ms {
                rest.push(TimeRange { from_ms, until_ms: one.from_ms - 1 });
            }
            from_ms = one.until_ms + 1;
        }
        if from_ms <= until_ms {
            rest.push(TimeRange { from_ms, until_ms });
        }
    }
    rest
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
