//! Applies a retention period to a target: deletes the backups and archived changes that are no longer needed.
//!
//! Invariants: each cluster's latest backup is kept, and so is every base of a kept incremental backup. A backup that
//! has lost a base never replaces one that can be restored. An archive keeps exactly the segments that a restore reads
//! from its keyspace's last backup before the cutoff, or from any later one.
//!
//! Not here: which segments those are (`timeline`).

use std::collections::{BTreeMap, BTreeSet};

use futures::future::LocalBoxFuture;
use kv_client::Timestamp;
use kv_proto::timestamp::now_ms;

use crate::error::{BackupError, Result};
use crate::inventory::{Timelines, archived};
use crate::listing::{
    Backup, BackupSelector, Listed, baselines, combine, delete, find, finished, list, plan, restorable,
};
use crate::manifest::Manifest;
use crate::plan::id as name_at;
use crate::record::Record;
use crate::segment::{Listing, Note, SegmentName};
use crate::segment_ends::Window;
use crate::target::{File, Target};
use crate::timeline::Obsolete;

/// How long an unfinished backup is spared. Its writer may have a different clock, or be waiting out a cluster outage.
const GRACE_MS: u64 = 24 * 3600 * 1000;

/// Only the name of a note counts. Earlier releases read the end of every file, which some stores refuse for an empty one.
const NOTE_CONTENT: &str = "The name of this file says from when on a segment needs no earlier one.\n";

/// The result of [`prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The IDs of the deleted backups.
    pub backups: Vec<String>,
    /// The number of deleted archive files.
    pub files: usize,
}

/// Returns the backups of one cluster that no restore at or after `from` needs, oldest first. The `bases` of backups in
/// progress are kept.
fn surplus(done: &[&Manifest], bases: &[String], from: Timestamp) -> Vec<String> {
    let restorable = restorable(done.iter().copied());
    let intact: Vec<&Manifest> = done.iter().copied().filter(|one| restorable.contains(one.id.as_str())).collect();
    // Backups that have lost a base stay for their usual time, because the base may be put back.
    let mut kept = needed(done, bases, from);
    kept.extend(needed(&intact, bases, from));
    // Without an intact backup, a keyspace may still have a baseline. A restore finds that only after some backup.
    let saved: BTreeSet<&String> = intact.iter().flat_map(|manifest| manifest.keyspaces.keys()).collect();
    let lacks_intact = |manifest: &Manifest| manifest.keyspaces.keys().any(|name| !saved.contains(name));
    if done.iter().any(|manifest| kept.contains(manifest.id.as_str()) && lacks_intact(manifest)) {
        kept.extend(done.first().map(|oldest| oldest.id.as_str()));
    }
    done.iter().map(|manifest| &manifest.id).filter(|id| !kept.contains(id.as_str())).cloned().collect()
}

/// Returns the backups that restores at or after `from` would read, if all of `done` could be restored.
fn needed<'m>(done: &[&'m Manifest], bases: &'m [String], from: Timestamp) -> BTreeSet<&'m str> {
    let (early, late): (Vec<&Manifest>, Vec<&Manifest>) =
        done.iter().copied().partition(|manifest| manifest.timestamp() <= from);
    let mut needed: BTreeSet<&str> = late.iter().chain(done.last()).map(|manifest| manifest.id.as_str()).collect();
    needed.extend(bases.iter().map(String::as_str));
    // Each keyspace is restored at `from` from its last earlier backup. A backup of all keyspaces that lacks it shows
    // that it was deleted.
    for name in early.iter().flat_map(|manifest| manifest.keyspaces.keys()).collect::<BTreeSet<_>>() {
        let decides = |manifest: &&&Manifest| manifest.has_all || manifest.keyspaces.contains_key(name);
        needed.extend(early.iter().rev().find(decides).map(|manifest| manifest.id.as_str()));
    }
    for manifest in done.iter().rev() {
        if needed.contains(manifest.id.as_str())
            && let Some(base) = &manifest.base
        {
            needed.insert(base);
        }
    }
    needed
}

/// A backup or baseline in progress.
struct Unfinished {
    cluster_id: String,
    at: Timestamp,
    base: Option<String>,
    keyspace_ids: Vec<u32>,
}

/// A backup or baseline from which a keyspace is restored at the cutoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Base {
    at: Timestamp,
    /// A later backup of all keyspaces, before the cutoff, lacks the keyspace.
    omitted_at: Option<Timestamp>,
}

/// Returns, by keyspace ID, the backups that restore each name at `from`. One that has lost its base counts besides the
/// last intact one, because the base may be put back, unless it was just `pruned`.
fn bases(backups: &[Backup], pruned: &[String], from: Timestamp) -> BTreeMap<u32, Vec<Base>> {
    let mut bases = BTreeMap::<u32, Vec<Base>>::new();
    let mut settled = BTreeSet::new();
    let mut omitted_at = None;
    let counts = |one: &&Backup| one.is_intact || one.is_baseline || !pruned.contains(&one.manifest.id);
    let earlier = backups.iter().rev().filter(|one| one.manifest.timestamp() <= from);
    for Backup { manifest, is_intact, .. } in earlier.filter(counts) {
        for (name, keyspace) in &manifest.keyspaces {
            if !settled.contains(name) {
                bases.entry(keyspace.keyspace_id).or_default().push(Base { at: manifest.timestamp(), omitted_at });
            }
            settled.extend(is_intact.then_some(name));
        }
        if manifest.has_all && *is_intact {
            omitted_at = Some(manifest.timestamp());
        }
    }
    bases
}

/// Deletes the archived changes and the baselines of a cluster that no restore at or after `from` needs, and returns
/// the number of their files. `backups` include the `pruned` ones, which were just deleted.
async fn prune_cluster(
    target: &Target,
    cluster_id: &str,
    backups: &[Backup],
    pruned: &[String],
    unfinished: &[Unfinished],
    from: Timestamp,
) -> Result<usize> {
    let records = Record::read_all(target, cluster_id).await?;
    let mut bases = bases(backups, pruned, from);
    for Unfinished { at, keyspace_ids, .. } in unfinished.iter().filter(|one| one.cluster_id == cluster_id) {
        for id in keyspace_ids {
            bases.entry(*id).or_default().push(Base { at: *at, omitted_at: None });
        }
    }
    let timelines = Timelines::new(cluster_id, backups, &records);
    let mut oldest = BTreeMap::new();
    for Backup { manifest, .. } in
        backups.iter().rev().filter(|one| one.is_baseline || !pruned.contains(&one.manifest.id))
    {
        oldest.extend(manifest.keyspaces.values().map(|keyspace| (keyspace.keyspace_id, manifest.timestamp())));
    }
    let mut ends = BTreeMap::new();
    let mut deleted = 0;
    for keyspace_id in archived(target, cluster_id).await? {
        let bases = bases.get(&keyspace_id).map(Vec::as_slice).unwrap_or_default();
        let directory = timelines.directory(keyspace_id);
        let files = target.files(&directory).await?;
        let listing = Listing::of(files.iter().map(|file| file.name.as_str()));
        let since = bases.iter().map(|base| base.at).fold(from, Timestamp::min);
        let oldest = oldest.get(&keyspace_id).map_or(since, |oldest| since.min(*oldest));
        let is_deleted = records.get(&keyspace_id).is_some_and(|record| record.deleted_by.is_some());
        let timeline =
            timelines.read(target, keyspace_id, listing, Window { until: from, ..Window::since(since) }).await?;
        ends.insert(keyspace_id, timeline.end());
        let kept: Vec<_> = bases.iter().filter(|base| base.is_needed(timeline.end())).map(|base| base.at).collect();
        let obsolete = timeline.prune(&kept, from, oldest, is_deleted);
        deleted += delete_obsolete(target, &directory, files, obsolete).await?;
    }
    for baseline in backups.iter().filter(|backup| backup.is_baseline).map(|backup| &backup.manifest) {
        if is_superseded(baseline, &bases, &ends, from) {
            delete(&baselines(target), &baseline.id).await?;
            deleted += 1 + baseline.keyspaces.values().map(|keyspace| keyspace.parts.len()).sum::<usize>();
        }
    }
    Ok(deleted)
}

/// Writes the notes, deletes the obsolete files among the listed `files`, and returns their number. A segment that has
/// gained a file since the listing stays, because its writer may have finished it.
async fn delete_obsolete(target: &Target, directory: &str, mut files: Vec<File>, obsolete: Obsolete) -> Result<usize> {
    let Obsolete { mut segments, kept_notes } = obsolete;
    let is_new = |path: &str| files.binary_search_by(|file| file.name.as_str().cmp(path)).is_err();
    for path in kept_notes.iter().map(|note| note.path(directory)) {
        if is_new(&path) {
            target.write(&path, NOTE_CONTENT.into()).await?;
        }
    }
    if !segments.is_empty() {
        for file in target.files(directory).await? {
            if is_new(&file.name)
                && let Some((name, _)) = SegmentName::parse(&file.name)
            {
                segments.remove(&name);
            }
        }
    }
    files.retain(|file| {
        SegmentName::parse(&file.name).is_some_and(|(name, _)| segments.contains(&name))
            || Note::parse(&file.name).is_some_and(|note| !kept_notes.contains(&note))
    });
    let deleted = files.len();
    target.delete_all(files).await?;
    Ok(deleted)
}

impl Base {
    /// A backup of all keyspaces that lacks a keyspace shows its deletion, unless the archive goes on: the keyspace was
    /// then created while that backup began.
    fn is_needed(&self, archive_end: Timestamp) -> bool {
        self.omitted_at.is_none_or(|omitted_at| archive_end > omitted_at)
    }
}

/// Whether a later backup or baseline replaces a baseline for all times from `from` on. `ends` are those of the archives.
fn is_superseded(
    baseline: &Manifest,
    bases: &BTreeMap<u32, Vec<Base>>,
    ends: &BTreeMap<u32, Timestamp>,
    from: Timestamp,
) -> bool {
    let is_base = |id: u32| {
        let end = ends.get(&id).copied().unwrap_or_default();
        bases.get(&id).into_iter().flatten().any(|base| base.at == baseline.timestamp() && base.is_needed(end))
    };
    baseline.timestamp() <= from && !baseline.keyspaces.values().any(|keyspace| is_base(keyspace.keyspace_id))
}

/// Deletes abandoned backups, and returns the other unfinished ones.
async fn sweep(target: &Target, listed: &[Listed]) -> Result<Vec<Unfinished>> {
    let mut unfinished = Vec::new();
    let now_ms = now_ms();
    for listed in listed {
        let Listed::Unfinished { id } = listed else { continue };
        if let Some(plan) = plan(target, id).await? {
            let is_abandoned = plan.until_ms.saturating_add(GRACE_MS) < now_ms;
            if is_abandoned {
                delete(target, id).await?;
            }
            let keyspace_ids = plan.keyspaces.iter().filter(|_| !is_abandoned).map(|one| one.keyspace_id).collect();
            unfinished.push(Unfinished { at: plan.at(), cluster_id: plan.cluster_id, base: plan.base, keyspace_ids });
            continue;
        }
        match find(target, BackupSelector { id: Some(id), ..BackupSelector::default() }).await {
            // The backup has finished since it was listed.
            Ok(manifest) => {
                let keyspace_ids = manifest.keyspaces.values().map(|one| one.keyspace_id).collect();
                let at = manifest.timestamp();
                unfinished.push(Unfinished { at, cluster_id: manifest.cluster_id, base: manifest.base, keyspace_ids });
            }
            // Without a plan and a manifest, this is the remainder of an interrupted deletion.
            Err(BackupError::Refused { .. }) if *id < name_at(now_ms.saturating_sub(GRACE_MS)) => {
                delete(target, id).await?
            }
            Err(BackupError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(unfinished)
}

/// Deletes abandoned backups, and the backups and archived changes that no restore at or after `from` needs. `of`
/// limits the latter to one cluster.
///
/// # Errors
/// If the target fails. Pruning again deletes the rest.
pub fn prune<'a>(target: &'a Target, from: Timestamp, of: Option<&'a str>) -> LocalBoxFuture<'a, Result<Pruned>> {
    // Boxing compiles the future once, in this crate, instead of in every caller.
    Box::pin(run(target, from, of))
}

/// Returns the IDs of the finished backups that [`prune`] would delete, and deletes nothing.
///
/// # Errors
/// If the target cannot be read.
pub async fn preview(target: &Target, from: Timestamp) -> Result<Vec<String>> {
    let listed = list(target).await?;
    let mut bases = Vec::new();
    for listed in &listed {
        if let Listed::Unfinished { id } = listed {
            bases.extend(plan(target, id).await?.and_then(|plan| plan.base));
        }
    }
    Ok(surplus_of_all_clusters(&finished(listed), &bases, from))
}

fn clusters(done: &[Manifest]) -> BTreeSet<&str> {
    done.iter().map(|manifest| manifest.cluster_id.as_str()).collect()
}

fn surplus_of_all_clusters(done: &[Manifest], bases: &[String], from: Timestamp) -> Vec<String> {
    let of_cluster = |cluster: &str| {
        let own: Vec<_> = done.iter().filter(|manifest| manifest.cluster_id == cluster).collect();
        surplus(&own, bases, from)
    };
    clusters(done).into_iter().flat_map(of_cluster).collect()
}

async fn run(target: &Target, from: Timestamp, of: Option<&str>) -> Result<Pruned> {
    let listed = list(target).await?;
    let mut unfinished = sweep(target, &listed).await?;
    let bases: Vec<String> = unfinished.iter().filter_map(|one| one.base.clone()).collect();
    let mut done = finished(listed);
    done.retain(|manifest| of.is_none_or(|cluster| manifest.cluster_id == cluster));
    let mut pruned = Pruned { backups: surplus_of_all_clusters(&done, &bases, from), files: 0 };
    // Newest first, so that no remaining backup depends on a deleted one.
    for id in pruned.backups.iter().rev() {
        delete(target, id).await?;
    }
    let listed = list(&baselines(target)).await?;
    unfinished.extend(sweep(&baselines(target), &listed).await?);
    let baselines = finished(listed);
    for cluster_id in clusters(&done) {
        let backups = combine(cluster_id, done.clone(), baselines.clone());
        pruned.files += prune_cluster(target, cluster_id, &backups, &pruned.backups, &unfinished, from).await?;
    }
    Ok(pruned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::{MANIFEST, PLAN, file};
    use crate::manifest::{KeyspaceBackup, to_file};
    use crate::plan::Plan;

    fn backup(id: &str, at: u64, base: Option<&str>, keyspaces: &[&str]) -> Manifest {
        let keyspaces = keyspaces.iter().map(|name| ((*name).to_owned(), KeyspaceBackup::default())).collect();
        Manifest {
            format: 1,
            id: id.to_owned(),
            cluster_id: "c".to_owned(),
            at,
            ended_ms: at,
            base: base.map(str::to_owned),
            has_all: true,
            keyspaces,
            users: None,
        }
    }

    #[test]
    fn pruning_keeps_the_bases_of_later_backups_and_the_last_backup_before_the_cutoff() {
        let all = [
            backup("a", 10, None, &["k"]),
            backup("b", 20, None, &["k"]),
            backup("c", 30, Some("b"), &["k"]),
            backup("d", 40, Some("c"), &["k"]),
            backup("e", 50, None, &["k"]),
        ];
        let all: Vec<_> = all.iter().collect();
        let pruned = |from| surplus(&all, &[], Timestamp(from)).join("");
        assert_eq!([5, 15, 25, 45, 55].map(pruned), ["", "", "a", "a", "abcd"]);
        assert_eq!(surplus(&all, &["d".to_owned()], Timestamp(55)), ["a"], "another one is being made on top of it");
        assert_eq!(surplus(&[], &[], Timestamp(9)), Vec::<String>::new());
    }

    #[test]
    fn a_backup_that_has_lost_its_base_replaces_no_restorable_one() {
        let all = [
            backup("a", 10, None, &["k"]),
            backup("c", 30, Some("lost"), &["k"]),
            backup("d", 40, Some("c"), &["k"]),
            backup("e", 50, None, &["k"]),
        ];
        let all: Vec<_> = all.iter().collect();
        let pruned = |from| surplus(&all, &[], Timestamp(from)).join("");
        assert_eq!([35, 45, 55].map(pruned), ["", "", "acd"]);
        let broken = [backup("b", 20, Some("lost"), &["k"]), all[1].clone(), backup("f", 60, Some("lost"), &["k"])];
        assert_eq!(surplus(&broken.each_ref(), &[], Timestamp(65)), ["c"], "a baseline may follow the oldest");
        assert!(restorable([&backup("a", 10, Some("a"), &["k"])]).is_empty());
    }

    /// Returns the times of the backups from which the archive of each keyspace is kept at 40 ms.
    fn kept(backups: &[Backup]) -> Vec<(u32, u64)> {
        let bases = bases(backups, &[], Timestamp::from_millis(40)).into_iter();
        let bases = bases.flat_map(|(id, bases)| bases.into_iter().map(move |base| (id, base)));
        bases.filter(|(_, base)| base.is_needed(Timestamp(0))).map(|(id, base)| (id, base.at.millis())).collect()
    }

    #[test]
    fn the_last_backup_of_a_deleted_keyspace_does_not_hold_the_other_archives() {
        let mut backups = vec![Backup::partial(10, &[("k", 2), ("gone", 3)]), Backup::partial(30, &[("k", 2)])];
        assert_eq!(kept(&backups), [(2, 30), (3, 10)]);
        backups.push(Backup::baseline(41, ("gone", 4)));
        assert_eq!(kept(&backups), [(2, 30), (3, 10)], "the name was used again within the time to keep");
        backups[2] = Backup::baseline(35, ("gone", 4));
        assert_eq!(kept(&backups), [(2, 30), (4, 35)]);
        backups[1].is_intact = false;
        assert_eq!(kept(&backups), [(2, 30), (2, 10), (4, 35)]);
    }

    #[test]
    fn a_pruned_backup_without_its_base_does_not_hold_the_archive() {
        let backups = [10, 30].map(|at| Backup { is_intact: false, ..Backup::partial(at, &[("k", 2)]) });
        let bases = bases(&backups, &[backups[0].manifest.id.clone()], Timestamp::from_millis(40));
        assert_eq!(bases[&2], [Base { at: Timestamp::from_millis(30), omitted_at: None }]);
    }

    #[test]
    fn a_baseline_stays_until_a_later_backup_of_its_keyspace_is_old_enough() {
        let baseline = Backup::baseline(20, ("k", 2));
        let superseded_with = |other: Backup, from, archive_end| {
            let from = Timestamp::from_millis(from);
            let mut backups = [baseline.clone(), other];
            backups.sort_by_key(|backup| backup.manifest.at);
            let ends = BTreeMap::from([(2, Timestamp::from_millis(archive_end))]);
            is_superseded(&baseline.manifest, &bases(&backups, &[], from), &ends, from)
        };
        let superseded = |other, from| superseded_with(other, from, 25);
        let only = |at, keyspace| Backup::partial(at, &[keyspace]);
        assert!(superseded(only(30, ("k", 2)), 30) && superseded(Backup::full(30, &[]), 30));
        assert!(!superseded(only(30, ("k", 2)), 29) && !superseded(only(30, ("other", 3)), 99));
        assert!(!superseded(only(20, ("k", 2)), 99) && !superseded(Backup::full(10, &[("k", 2)]), 99));
        assert!(!superseded_with(Backup::full(30, &[]), 99, 31), "the keyspace still exists");
    }

    #[test]
    fn each_keyspace_keeps_its_last_backup_until_a_backup_of_all_keyspaces_lacks_it() {
        let only = |id, at, name| Manifest { has_all: false, ..backup(id, at, None, &[name]) };
        let all = [
            backup("a", 10, None, &["orders", "users"]),
            only("b", 20, "orders"),
            only("c", 30, "orders"),
            backup("d", 40, None, &["orders"]),
        ];
        let all: Vec<_> = all.iter().collect();
        let pruned = |from| surplus(&all, &[], Timestamp(from)).join("");
        assert_eq!([25, 35, 45].map(pruned), ["", "b", "abc"], "users were deleted before the last one");
    }

    #[tokio::test]
    async fn a_segment_that_is_finished_during_pruning_keeps_its_files() {
        let target = Target::in_memory();
        let [abandoned, continued] = [1, 2].map(|writer| SegmentName { writer, ..SegmentName::default() });
        for name in [abandoned, continued] {
            target.write(&name.path("archive", 1), "changes".into()).await.unwrap();
        }
        let listed = target.files("archive").await.unwrap();
        target.write(&continued.path("archive", 2), "end".into()).await.unwrap();
        let obsolete = Obsolete { segments: BTreeSet::from([abandoned, continued]), ..Obsolete::default() };
        assert_eq!(delete_obsolete(&target, "archive", listed, obsolete).await.unwrap(), 1);
        let left: Vec<String> = target.files("archive").await.unwrap().into_iter().map(|file| file.name).collect();
        assert_eq!(left, [1, 2].map(|number| continued.path("archive", number)));
    }

    #[tokio::test]
    async fn pruning_deletes_abandoned_backups_and_keeps_unfinished_ones_with_their_bases() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path().to_str().unwrap(), true).unwrap();
        let now = now_ms();
        let hours_ago = |hours: u64| now - hours * 3_600_000;
        let [unneeded, base, latest, abandoned, running, paused, remnant, starting] =
            [99, 98, 97, 96, 95, 94, 25, 23].map(|hours| name_at(hours_ago(hours)));
        for (id, at) in [(&unneeded, 10), (&base, 20), (&latest, 30)] {
            target.write(&file(id, MANIFEST), to_file(&backup(id, at, None, &["k"]))).await.unwrap();
        }
        let incremental = Plan { base: Some(base.clone()), ..Plan::empty(&running, now + 60_000) };
        for plan in [Plan::empty(&abandoned, hours_ago(25)), incremental, Plan::empty(&paused, hours_ago(23))] {
            target.write(&file(&plan.id, PLAN), to_file(&plan)).await.unwrap();
        }
        for id in [&abandoned, &running, &paused, &remnant, &starting] {
            target.write(&file(id, "parts/2/00000-000000"), "entries".into()).await.unwrap();
        }

        let previewed = preview(&target, Timestamp(40)).await.unwrap();
        assert_eq!(previewed, [unneeded]);
        assert_eq!(prune(&target, Timestamp(40), None).await.unwrap().backups, previewed);
        assert_eq!(target.directories("backups").await.unwrap(), [base, latest, running, paused, starting]);
    }
}
