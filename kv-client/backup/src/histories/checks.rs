//! Compares what `list`, a restore, `delete` and `prune` do to a target with the model.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_client::Timestamp;
use rand::RngExt as _;

use super::model::{CLUSTER, NAMES, World, decode, key_files};
use crate::coverage::{self, KeyspaceCoverage, RestorablePeriod, lost_without};
use crate::encryption::{Decryptor, KeyspaceFiles};
use crate::error::{BackupError, Result};
use crate::forward::ArchivedChanges;
use crate::inventory::Timelines;
use crate::listing::{self, BackupSelector, chain, done, find};
use crate::part::Entry;
use crate::record::Record;
use crate::segment::SegmentName;
use crate::segment_ends::{self, Window};
use crate::selection::{Request, Selected, Selection};
use crate::verify::read_listed;
use crate::{inventory, prune as pruning};

/// Shows that the histories reach the cases that they are meant for.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) restores_from_archive: usize,
    pub(super) refusals: usize,
    pub(super) gaps: usize,
    pub(super) pruned_files: usize,
    pub(super) lost_periods: usize,
    pub(super) restores_of_former_keyspaces: usize,
}

async fn list(world: &World<'_>) -> Vec<KeyspaceCoverage> {
    let target = &world.fixture.target;
    coverage::of_backups(target, CLUSTER, done(target).await.unwrap(), &[]).await.unwrap()
}

/// Returns every listed millisecond of every keyspace.
fn times(listed: &[KeyspaceCoverage]) -> BTreeSet<(&str, u64)> {
    let mut times = BTreeSet::new();
    for KeyspaceCoverage { name, periods, .. } in listed {
        times.extend(
            periods.iter().flat_map(|one| one.range.from_ms..=one.range.until_ms).map(|ms| (name.as_str(), ms)),
        );
    }
    times
}

/// Like [`list`], but also with the keyspaces whose name has been used again, which a restore to their time finds.
async fn list_all_ids(world: &World<'_>) -> Vec<KeyspaceCoverage> {
    let target = &world.fixture.target;
    let backups = world.backups().await;
    let records = Record::read_all(target, CLUSTER).await.unwrap();
    let timelines = Timelines::new(CLUSTER, &backups, &records);
    let mut all = list(world).await;
    for keyspace_id in world.keyspaces.keys().copied() {
        let is_listed = all.iter().any(|one| one.keyspace_id == keyspace_id);
        let Some(since) = timelines.intact(keyspace_id).first().copied().filter(|_| !is_listed) else { continue };
        let files = segment_ends::list(target, &timelines.directory(keyspace_id)).await.unwrap();
        let timeline = timelines.read(target, keyspace_id, files, Window::since(since)).await.unwrap();
        let periods = coverage::periods(&timeline, &backups, since);
        all.push(KeyspaceCoverage { name: NAMES[1].to_owned(), keyspace_id, periods, ..KeyspaceCoverage::default() });
    }
    all
}

/// Restores keyspaces at a millisecond, or their latest state, and compares them with the model. The restore has only
/// the secrets that `named` allows and that have been current since its backup. Returns the millisecond of each.
async fn restore(
    world: &World<'_>,
    only: &[String],
    at_ms: Option<u64>,
    named: Option<&BTreeSet<u32>>,
    counts: &mut Counts,
) -> Result<Vec<u64>> {
    let target = &world.fixture.target;
    let until = at_ms.map(|ms| Timestamp(Timestamp::from_millis(ms + 1).0 - 1));
    let start = find(target, BackupSelector { keyspaces: only, before: until, ..BackupSelector::default() }).await?;
    let renamed = BTreeMap::new();
    let request = Request { start: &start, only, renamed: &renamed, until };
    let inventory = inventory::read(target, &request).await?;
    let mut restored = Vec::new();
    let Selection { keyspaces, warnings } = inventory.select(&request)?;
    for (name, Selected { backup, at, restorable, segments }) in keyspaces {
        let since = backup.manifest.timestamp();
        let keys =
            key_files(|secret, id| secret >= world.secret_at(since) && named.is_none_or(|ids| ids.contains(&id)));
        let decryptor = Decryptor::of_files(keys, None);
        let location = world.location(backup.is_baseline);
        chain(&location, backup.manifest.clone()).await?;
        let own = &backup.manifest.keyspaces[&name];
        let files = KeyspaceFiles { target: &location, decryptor: Some(&decryptor) };
        let entries = read_listed(files, &backup.manifest, &own.parts[0]).await.unwrap().entries().map(Result::unwrap);
        let mut state: BTreeMap<Bytes, Entry> = entries.map(|entry| (entry.key.clone(), entry)).collect();
        let files = KeyspaceFiles { target, ..files };
        counts.restores_from_archive += usize::from(!segments.is_empty());
        let archived = ArchivedChanges::check(files, segments, since, at).await.unwrap();
        for segment in &archived.segments {
            state.extend(archived.last(files, segment).await.unwrap());
        }
        state.retain(|_, entry| !entry.deleted);
        let expected = world.keyspaces[&own.keyspace_id].state(until.unwrap_or(at));
        let is_doubtful = warnings.iter().any(|warning| warning.starts_with(&format!("keyspace {name} may lack")));
        assert!(!is_doubtful || world.has_old_writers, "{warnings:?}");
        assert!(
            state == expected || is_doubtful && world.has_old_pruning,
            "keyspace {name} differs at {at:?}, from {since:?} and {:#?}",
            archived.segments
        );
        restored.push(restorable.millis());
    }
    Ok(restored)
}

/// Restores the ends and some other times of every period. Any time that is not listed is refused.
pub(super) async fn restore_listed_times(world: &mut World<'_>, counts: &mut Counts) {
    let listed = list(world).await;
    let backups = world.backups().await;
    for keyspace in &listed {
        let only = std::slice::from_ref(&keyspace.name);
        let is_own = |backup: &&listing::Backup| backup.keyspace_id(&keyspace.name) == Some(keyspace.keyspace_id);
        for period in &keyspace.periods {
            let range = period.range.from_ms..=period.range.until_ms;
            let after_backups = backups.iter().filter(is_own).map(|backup| backup.manifest.timestamp().millis());
            let mut chosen: Vec<u64> = after_backups.map(|ms| ms + world.rng.random_range(0..40)).collect();
            chosen.extend([*range.start(), *range.end(), world.rng.random_range(range.clone())]);
            for ms in chosen.into_iter().filter(|ms| range.contains(ms)).collect::<BTreeSet<_>>() {
                let restored = restore(world, only, Some(ms), Some(&period.backup_key_ids), counts).await;
                assert_eq!(restored.unwrap(), [ms], "{keyspace:?}");
            }
            let next = range.end() + 1;
            if keyspace.periods.iter().all(|other| other.range.from_ms != next) {
                let restored = restore(world, only, Some(next), None, counts).await;
                assert!(restored.is_err(), "{next} is not listed: {keyspace:?}");
                counts.refusals += 1;
            }
            counts.gaps += usize::from(period.ends_in_gap);
        }
        let Some(newest) = backups.iter().rfind(is_own).filter(|newest| newest.is_intact) else { continue };
        let Some(range) = keyspace.range else { continue };
        assert_eq!(restore(world, only, None, None, counts).await.unwrap(), [range.until_ms], "{keyspace:?}");
        // Nothing that an archiver has stored since the last backup is lost.
        let model = &world.keyspaces[&keyspace.keyspace_id];
        let at = newest.manifest.timestamp();
        if let Some((end, _)) = model.origins.iter().rfind(|(_, origin)| **origin <= at && at >= model.complete_since) {
            assert!(range.until_ms + 1 >= end.millis(), "the archive reaches {end:?}: {keyspace:?}");
        }
    }
    for at_ms in [None, Some(world.now_ms - world.rng.random_range(0..200))] {
        let restored = restore(world, &[], at_ms, None, counts).await;
        assert!(matches!(restored, Ok(_) | Err(BackupError::Refused { .. } | BackupError::Damaged { .. })));
    }
}

/// A deletion names exactly the archived times that are no longer restorable.
pub(super) async fn delete_a_backup(world: &mut World<'_>, counts: &mut Counts) {
    let target = &world.fixture.target;
    let backups = done(target).await.unwrap();
    if backups.is_empty() {
        return;
    }
    let id = backups[world.rng.random_range(0..backups.len())].id.clone();
    let before = list_all_ids(world).await;
    let named = lost_without(target, backups, &id).await.unwrap();
    listing::delete(target, &id).await.unwrap();
    let after = list_all_ids(world).await;
    let lost = &times(&before) - &times(&after);
    // A single millisecond is the time of a backup.
    let is_archived = |(name, ms): &&(&str, u64)| lost.contains(&(name, ms - 1)) || lost.contains(&(name, ms + 1));
    let named_times =
        named.iter().flat_map(|one| (one.range.from_ms..=one.range.until_ms).map(|ms| (one.name.as_str(), ms)));
    assert!(named_times.eq(lost.iter().filter(is_archived).copied()), "{named:?}\n{before:?}\n{after:?}");
    counts.lost_periods += named.len();
    // The backup may have shown that a segment of release 0.1.1 needs no predecessor.
    let now = world.tick();
    for keyspace in world.keyspaces.values_mut().filter(|_| world.has_old_writers) {
        keyspace.complete_since = keyspace.complete_since.max(now);
        keyspace.disturbances += 1;
    }
}

/// Prunes at a recent cutoff.
pub(super) async fn prune(world: &mut World<'_>, counts: &mut Counts) {
    let from = Timestamp::from_millis(world.now_ms - world.rng.random_range(0..20_u64).pow(2));
    prune_at(world, from, counts).await;
}

/// Pruning keeps every restorable time from its cutoff on, and the latest state.
pub(super) async fn prune_at(world: &mut World<'_>, from: Timestamp, counts: &mut Counts) {
    let before = list_all_ids(world).await;
    let has_backups = !done(&world.fixture.target).await.unwrap().is_empty();
    counts.pruned_files += pruning::prune(&world.fixture.target, from, None).await.unwrap().files;
    let after = list_all_ids(world).await;
    let kept = |listed| times(listed).into_iter().filter(|(_, ms)| *ms >= from.millis()).collect::<Vec<_>>();
    assert!(kept(&before) == kept(&after), "pruning at {from:?} has changed\n{before:?}\nto\n{after:?}");
    for (old, new) in before.iter().zip(&after).filter(|(old, _)| world.ids.contains(&old.keyspace_id)) {
        let until_ms = |one: &KeyspaceCoverage| one.range.map(|range| range.until_ms);
        if let (Some(latest), None) = (until_ms(old), until_ms(new)) {
            // No time before the oldest backup is listed, but `--at latest` still finds a baseline.
            let restored = restore(world, std::slice::from_ref(&old.name), None, None, counts).await;
            assert_eq!(restored.unwrap(), [latest], "{old:?}");
        } else {
            assert_eq!(until_ms(old), until_ms(new), "{old:?}");
        }
    }
    for former in before.iter().filter(|one| !world.ids.contains(&one.keyspace_id)) {
        restore_kept_times(world, former, from, counts).await;
    }
    let backups = world.backups().await;
    for id in world.keyspaces.keys().copied().filter(|_| has_backups).collect::<Vec<_>>() {
        let own = backups.iter().filter(|backup| backup.manifest.keyspaces.values().any(|own| own.keyspace_id == id));
        let earlier: Vec<_> = own.filter(|backup| backup.manifest.timestamp() <= from).collect();
        let base = earlier.iter().rfind(|backup| backup.is_intact).or(earlier.first());
        let running = world.running.iter().filter(|one| one.plan.keyspaces.iter().any(|own| own.keyspace_id == id));
        let starts = base.map(|base| base.manifest.timestamp()).into_iter().chain(running.map(|one| one.plan.at()));
        check_no_older_values(world, id, starts.fold(from, Timestamp::min), from).await;
        let keyspace = world.keyspaces.get_mut(&id).unwrap();
        let last = earlier.last().filter(|_| world.ids.contains(&id)).map_or(from, |last| last.manifest.timestamp());
        keyspace.complete_since = keyspace.complete_since.max(last);
        keyspace.disturbances += 1;
    }
    restore_listed_times(world, counts).await;
}

/// Restores the first and the last time from the cutoff on of each period that a former keyspace had before pruning.
async fn restore_kept_times(world: &World<'_>, former: &KeyspaceCoverage, from: Timestamp, counts: &mut Counts) {
    for RestorablePeriod { range, .. } in former.periods.iter().filter(|one| one.range.until_ms >= from.millis()) {
        for ms in [range.from_ms.max(from.millis()), range.until_ms] {
            let restored = restore(world, std::slice::from_ref(&former.name), Some(ms), None, counts).await;
            assert_eq!(restored.unwrap(), [ms], "after pruning at {from:?}: {former:?}");
            counts.restores_of_former_keyspaces += 1;
        }
    }
}

/// Every remaining segment has a change or an end after `base`. While archivers run, the last unfinished segments of an
/// existing keyspace may stay too, because a target does not show whether their writers are dead. Segments that
/// begin after the cutoff `from` do not replace them.
async fn check_no_older_values(world: &World<'_>, id: u32, base: Timestamp, from: Timestamp) {
    let target = &world.fixture.target;
    let decryptor = Decryptor::of_files(key_files(|_, _| true), None);
    let mut latest = BTreeMap::<SegmentName, Timestamp>::new();
    let mut finished = BTreeSet::new();
    let mut end = Timestamp(0);
    for file in target.files(&world.fixture.directories[id as usize]).await.unwrap() {
        let Some((name, number)) = SegmentName::parse(&file.name) else { continue };
        let part = KeyspaceFiles { target, decryptor: Some(&decryptor) }.read(&file.name).await.unwrap();
        let footer = part.end.clone();
        let mut newest = part.entries().map(|entry| Timestamp(entry.unwrap().version)).fold(name.after, Timestamp::max);
        if footer.reached > 0 && number > 0 {
            finished.insert(name);
            // Release 0.1.1 records only the position, and encrypts it together with the values.
            if name.link.is_none() {
                newest = if footer.proof.is_empty() {
                    decode(&footer.next).into_iter().max().unwrap()
                } else {
                    Timestamp::MAX
                };
            }
        }
        if name.after <= from {
            end = end.max(Timestamp(footer.reached));
        }
        let own = latest.entry(name).or_default();
        *own = newest.max(Timestamp(footer.reached)).max(*own);
    }
    let is_archived = world.has_archivers && world.ids.contains(&id);
    for (name, latest) in latest {
        let may_be_finished = is_archived && !finished.contains(&name) && latest >= end;
        assert!(latest > base || may_be_finished, "no restore from {base:?} on needs {name:?} of keyspace {id}");
    }
}
