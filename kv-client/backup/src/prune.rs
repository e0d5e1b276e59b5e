//! Applies a retention period to a target: deletes the backups and archived changes that are no longer needed.
//!
//! Invariants: each cluster's latest backup is kept, and so is every base of a kept incremental backup. A backup that
//! has lost a base never replaces one that can be restored.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::LocalBoxFuture;
use kv_client::Timestamp;
use kv_proto::timestamp::now_ms;

use crate::archive::{begins_after, needed_from};
use crate::error::Result;
use crate::listing::{Listed, baselines, delete, finished, list, plan, restorable};
use crate::manifest::Manifest;
use crate::plan::id as name_at;
use crate::record::{ARCHIVE, Record};
use crate::target::{File, Target};

/// How long an unfinished backup is spared. Its writer may have a different clock, or be waiting out a cluster outage.
const GRACE_MS: u64 = 24 * 3600 * 1000;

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

/// Returns the timestamp from which the archives of keyspaces that exist at `from` are needed. `kept` are the backups
/// that stay.
///
/// A backup of named keyspaces stays forever if it is the last that contains a deleted one. It must not hold the other
/// archives.
fn archive_start(kept: &[&Manifest], bases: &[String], records: &BTreeMap<u32, Record>, from: Timestamp) -> Timestamp {
    let names = |is_deleted: bool| -> BTreeSet<&String> {
        let records = records.values().filter(|record| record.is_deleted_by(from) == is_deleted);
        records.map(|record| &record.name).collect()
    };
    let deleted = names(true);
    let existing = names(false);
    let mut reduced: Vec<Manifest> = kept.iter().copied().cloned().collect();
    for manifest in &mut reduced {
        manifest.keyspaces.retain(|name, _| !deleted.contains(name) || existing.contains(name));
    }
    let unneeded = surplus(&reduced.iter().collect::<Vec<_>>(), bases, from);
    let oldest = reduced.iter().find(|manifest| manifest.has_all || !unneeded.contains(&manifest.id));
    oldest.map(Manifest::timestamp).unwrap_or_default()
}

/// Deletes the archived changes of a cluster that none of its `kept` backups needs, and returns the number of their
/// files.
async fn prune_archive(target: &Target, kept: &[&Manifest], bases: &[String], from: Timestamp) -> Result<usize> {
    let Some(oldest) = kept.first() else { return Ok(0) };
    let records = Record::read_all(target, &oldest.cluster_id).await?;
    let start = archive_start(kept, bases, &records, from);
    let files = target.files(&format!("{ARCHIVE}/{}", oldest.cluster_id)).await?;
    let keyspace_id = |file: &File| file.name.split('/').nth(2)?.parse::<u32>().ok();
    let mut deleted = 0;
    for keyspace in files.chunk_by(|one, other| keyspace_id(one) == keyspace_id(other)) {
        let record = keyspace.first().and_then(keyspace_id).and_then(|id| records.get(&id));
        let start = if record.is_some_and(|record| record.is_deleted_by(from)) { oldest.timestamp() } else { start };
        let start = needed_from(keyspace.iter().map(|file| file.name.as_str()), start);
        let is_obsolete = |file: &&File| begins_after(&file.name).is_some_and(|begin| begin < start);
        let obsolete: Vec<File> = keyspace.iter().filter(is_obsolete).cloned().collect();
        deleted += obsolete.len();
        target.delete_all(obsolete).await?;
    }
    Ok(deleted)
}

/// Whether a later backup or baseline replaces a baseline for all times from `from` on.
fn is_superseded<'m>(baseline: &Manifest, mut others: impl Iterator<Item = &'m Manifest>, from: Timestamp) -> bool {
    others.any(|other| {
        let covers = other.has_all || baseline.keyspaces.keys().all(|name| other.keyspaces.contains_key(name));
        other.cluster_id == baseline.cluster_id && other.at > baseline.at && other.timestamp() <= from && covers
    })
}

/// Deletes superseded baselines, and returns the number of their files. `backups` are those of the clusters to prune.
async fn prune_baselines(target: &Target, backups: &[Manifest], from: Timestamp) -> Result<usize> {
    let target = baselines(target);
    let listed = list(&target).await?;
    sweep(&target, &listed).await?;
    let mut done = finished(listed);
    done.retain(|baseline| backups.iter().any(|backup| backup.cluster_id == baseline.cluster_id));
    let restorable = restorable(backups);
    let others = backups.iter().filter(|backup| restorable.contains(backup.id.as_str())).chain(&done);
    let mut files = 0;
    for baseline in done.iter().filter(|baseline| is_superseded(baseline, others.clone(), from)) {
        delete(&target, &baseline.id).await?;
        files += 1 + baseline.keyspaces.values().map(|keyspace| keyspace.parts.len()).sum::<usize>();
    }
    Ok(files)
}

/// Deletes abandoned backups, and returns the bases of unfinished ones.
async fn sweep(target: &Target, listed: &[Listed]) -> Result<Vec<String>> {
    let mut bases = Vec::new();
    let now_ms = now_ms();
    for listed in listed {
        let Listed::Unfinished { id } = listed else { continue };
        let is_left = match plan(target, id).await? {
            Some(plan) => {
                bases.extend(plan.base);
                plan.until_ms.saturating_add(GRACE_MS) < now_ms
            }
            // Without a plan, this is the remainder of an interrupted deletion.
            None => *id < name_at(now_ms.saturating_sub(GRACE_MS)),
        };
        if is_left {
            delete(target, id).await?;
        }
    }
    Ok(bases)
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
    let bases = sweep(target, &listed).await?;
    let mut done = finished(listed);
    done.retain(|manifest| of.is_none_or(|cluster| manifest.cluster_id == cluster));
    let mut pruned = Pruned { backups: surplus_of_all_clusters(&done, &bases, from), files: 0 };
    // Newest first, so that no remaining backup depends on a deleted one.
    for id in pruned.backups.iter().rev() {
        delete(target, id).await?;
    }
    pruned.files += prune_baselines(target, &done, from).await?;
    for cluster in clusters(&done) {
        let is_kept = |manifest: &&Manifest| manifest.cluster_id == cluster && !pruned.backups.contains(&manifest.id);
        let kept: Vec<&Manifest> = done.iter().filter(is_kept).collect();
        pruned.files += prune_archive(target, &kept, &bases, from).await?;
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
        assert!(restorable([&backup("a", 10, Some("a"), &["k"])]).is_empty());
    }

    #[test]
    fn the_last_backup_of_a_deleted_keyspace_does_not_hold_the_other_archives() {
        let only = |id, at, names: &[&str]| Manifest { has_all: false, ..backup(id, at, None, names) };
        let first = only("a", 10, &["k", "gone"]);
        let later = only("b", 30, &["k"]);
        let mut records = BTreeMap::from([(2, Record::new("k", 1)), (3, Record::new("gone", 1))]);
        let start =
            |first, records: &BTreeMap<u32, Record>| archive_start(&[first, &later], &[], records, Timestamp(40)).0;
        assert_eq!(start(&first, &records), 10);
        records.insert(3, Record { deleted_by: Some(41), ..Record::new("gone", 1) });
        assert_eq!(start(&first, &records), 10, "it was deleted within the time to keep");
        records.insert(3, Record { deleted_by: Some(20), ..Record::new("gone", 1) });
        assert_eq!(start(&first, &records), 30);
        let full = backup("a", 10, None, &["k", "gone"]);
        assert_eq!(start(&full, &records), 10, "a restore of all keyspaces starts from it");
        records.insert(4, Record::new("gone", 25));
        assert_eq!(start(&first, &records), 10, "the new keyspace of that name may have an older baseline");
    }

    #[test]
    fn a_baseline_stays_until_a_later_backup_of_its_keyspace_is_old_enough() {
        let only = |at, name| Manifest { has_all: false, ..backup("", at, None, &[name]) };
        let superseded = |other: Manifest, from| is_superseded(&only(20, "k"), [&other].into_iter(), Timestamp(from));
        assert!(superseded(only(30, "k"), 30) && superseded(backup("", 30, None, &[]), 30));
        assert!(!superseded(only(30, "k"), 29) && !superseded(only(30, "other"), 99));
        assert!(!superseded(only(20, "k"), 99) && !superseded(backup("", 10, None, &["k"]), 99));
        assert!(!superseded(Manifest { cluster_id: "other".into(), ..only(30, "k") }, 99));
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
