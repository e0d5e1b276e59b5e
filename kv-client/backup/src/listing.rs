//! Lists, finds and deletes the backups in a directory or bucket, and resolves chains of incremental backups.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_client::Timestamp;

use crate::error::{BackupError, Result};
use crate::manifest::{self, KeyspaceBackup, Manifest};
use crate::plan::{Plan, format_time, is_id};
use crate::target::Target;
use crate::unlinked::Start;

/// The most subdirectories that [`elsewhere`] searches.
const SEARCHED_DIRECTORIES_MAX: usize = 20;

/// The directory of a target that holds all backups.
const BACKUPS: &str = "backups";

/// Returns the path of a backup's file, relative to the target.
pub(crate) fn file(id: &str, name: &str) -> String {
    format!("{BACKUPS}/{id}/{name}")
}

pub(crate) const MANIFEST: &str = "manifest.json";
pub(crate) const PLAN: &str = "plan.json";

/// A backup and its state.
#[derive(Debug)]
pub enum Listed {
    /// The backup is finished and can be restored.
    Done(Box<Manifest>),
    /// The backup is in progress or was abandoned.
    Unfinished {
        /// The backup's ID.
        id: String,
    },
    /// The backup's manifest cannot be read.
    Damaged {
        /// The backup's ID.
        id: String,
        /// The error from reading the manifest.
        why: String,
    },
}

/// Lists the backups of a target, oldest first.
///
/// # Errors
/// If the target cannot be read.
pub async fn list(target: &Target) -> Result<Vec<Listed>> {
    Ok(list_with(target, |_, _| ()).await?.into_iter().map(|(listed, ())| listed).collect())
}

/// Like [`list`], and pairs each backup with what `parse` makes of the name and content of its manifest file, or with
/// the default.
pub(crate) async fn list_with<T: Default>(
    target: &Target,
    parse: impl Fn(&str, &Bytes) -> T,
) -> Result<Vec<(Listed, T)>> {
    let mut listed = Vec::new();
    // Directories with other names are not backups.
    for id in target.directories(BACKUPS).await?.into_iter().filter(|name| is_id(name)) {
        let name = file(&id, MANIFEST);
        listed.push(match target.read_if_there(&name).await? {
            None if target.is_deleted_prefix(&file(&id, "")).await? => continue,
            None => (Listed::Unfinished { id }, T::default()),
            Some(bytes) => match read(&name, &bytes) {
                Ok(manifest) => (Listed::Done(Box::new(manifest)), parse(&name, &bytes)),
                Err(error) => (Listed::Damaged { id, why: error.to_string() }, T::default()),
            },
        });
    }
    Ok(listed)
}

/// Returns the manifests of the finished backups, oldest first.
pub(crate) async fn done(target: &Target) -> Result<Vec<Manifest>> {
    Ok(finished(list(target).await?))
}

/// Returns the target that holds the baselines of a target's archive.
pub(crate) fn baselines(target: &Target) -> Target {
    target.below("baselines")
}

/// A finished backup or baseline.
#[derive(Clone, Debug)]
pub(crate) struct Backup {
    pub(crate) manifest: Manifest,
    /// Its files are in [`baselines`].
    pub(crate) is_baseline: bool,
    /// False if a base backup is missing.
    pub(crate) is_intact: bool,
}

impl Backup {
    /// Identifies it within its target.
    pub(crate) fn key(&self) -> (bool, &str) {
        (self.is_baseline, &self.manifest.id)
    }

    pub(crate) fn keyspace_id(&self, name: &str) -> Option<u32> {
        self.manifest.keyspaces.get(name).map(|keyspace| keyspace.keyspace_id)
    }

    /// Describes one of its keyspaces for that keyspace's timeline.
    pub(crate) fn start(&self, keyspace: &KeyspaceBackup) -> Start {
        let backup_key_id = keyspace.backup_key_id.filter(|_| keyspace.sealed_for.is_none());
        Start { at: self.manifest.timestamp(), backup_key_id, is_intact: self.is_intact }
    }
}

/// Lists the finished backups and baselines of a cluster, the oldest first.
pub(crate) async fn of_cluster(target: &Target, cluster_id: &str) -> Result<Vec<Backup>> {
    with_baselines(target, cluster_id, done(target).await?).await
}

/// Like [`of_cluster`], for a caller that has read the target's finished backups.
pub(crate) async fn with_baselines(target: &Target, cluster_id: &str, listed: Vec<Manifest>) -> Result<Vec<Backup>> {
    Ok(combine(cluster_id, listed, done(&baselines(target)).await?))
}

/// Merges the finished backups and baselines of a cluster, the oldest first.
pub(crate) fn combine(cluster_id: &str, regular: Vec<Manifest>, baselines: Vec<Manifest>) -> Vec<Backup> {
    let mut backups = Vec::new();
    for (mut manifests, is_baseline) in [(regular, false), (baselines, true)] {
        manifests.retain(|manifest| manifest.cluster_id == cluster_id);
        let intact: BTreeSet<String> = restorable(&manifests).into_iter().map(str::to_owned).collect();
        let backup = |manifest: Manifest| Backup { is_intact: intact.contains(&manifest.id), manifest, is_baseline };
        backups.extend(manifests.into_iter().map(backup));
    }
    backups.sort_by_key(|backup| backup.manifest.at);
    backups
}

/// Extracts the manifests of the finished backups from a list.
pub(crate) fn finished(listed: Vec<Listed>) -> Vec<Manifest> {
    let done = listed.into_iter().filter_map(|listed| match listed {
        Listed::Done(manifest) => Some(*manifest),
        Listed::Unfinished { .. } | Listed::Damaged { .. } => None,
    });
    done.collect()
}

fn read(name: &str, bytes: &Bytes) -> Result<Manifest> {
    manifest::from_file(name, bytes)
}

/// The criteria by which [`find`] chooses a backup.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupSelector<'a> {
    /// Selects the backup with this ID.
    pub id: Option<&'a str>,
    /// Without an ID, prefers the latest backup that has these keyspaces. Empty means a backup of all keyspaces.
    pub keyspaces: &'a [String],
    /// Excludes backups with a later timestamp.
    pub before: Option<Timestamp>,
    /// Accepts a target that holds backups of several clusters.
    pub of_any_cluster: bool,
}

#[doc(hidden)]
pub use self::BackupSelector as Wanted;

/// Finds a backup and returns its manifest.
///
/// # Errors
/// If no backup matches, or the choice is ambiguous.
pub async fn find(target: &Target, selector: BackupSelector<'_>) -> Result<Manifest> {
    let is_early = |manifest: &Manifest| selector.before.is_none_or(|before| manifest.timestamp() <= before);
    if let Some(id) = selector.id {
        let name = file(id, MANIFEST);
        let none = || {
            let why = format!("{target} has no finished backup {id}");
            BackupError::refused(why, "kvctl backup list shows the backups")
        };
        let manifest = read(&name, &target.read_if_there(&name).await?.ok_or_else(none)?)?;
        let late = || {
            BackupError::refused(
                format!("backup {id} is newer than the requested time"),
                "choose an earlier backup, or omit --backup",
            )
        };
        return if is_early(&manifest) { Ok(manifest) } else { Err(late()) };
    }
    let all = done(target).await?;
    if let Some(first) = all.iter().min_by_key(|manifest| manifest.at).filter(|first| !is_early(first)) {
        let first = format_time(first.timestamp());
        let why = format!("{target} has no backup from before that time: the first restorable time is {first}");
        return Err(BackupError::refused(why, "kvctl backup list shows the backups"));
    }
    let mut done: Vec<_> = all.into_iter().rev().filter(is_early).collect();
    if !selector.of_any_cluster
        && done.iter().any(|manifest| done.first().is_some_and(|first| first.cluster_id != manifest.cluster_id))
    {
        let why = format!("{target} has backups of several clusters");
        return Err(BackupError::refused(why, "choose one with --backup; kvctl backup list shows them"));
    }
    let has = |manifest: &Manifest| match selector.keyspaces {
        [] => manifest.has_all,
        names => names.iter().all(|name| manifest.keyspaces.contains_key(name)),
    };
    if done.is_empty()
        && let Some(hint) = elsewhere(target).await?
    {
        return Err(BackupError::refused(format!("{target} has no backups"), hint));
    }
    let best = done.iter().position(has).or_else(|| (!done.is_empty()).then_some(0));
    let none =
        || BackupError::refused(format!("{target} has no finished backup"), "kvctl backup list shows the backups");
    best.map(|best| done.swap_remove(best)).ok_or_else(none)
}

/// Returns a warning for each backup after `chosen` whose manifest is damaged. [`find`] passes over such backups.
///
/// # Errors
/// If the target cannot be read.
pub async fn damaged_after(target: &Target, chosen: &str) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for id in target.directories(BACKUPS).await?.into_iter().filter(|id| is_id(id) && id.as_str() > chosen) {
        let name = file(&id, MANIFEST);
        if let Some(Err(error)) = target.read_if_there(&name).await?.map(|bytes| read(&name, &bytes)) {
            warnings.push(format!("the later backup {id} cannot be restored: {error}"));
        }
    }
    Ok(warnings)
}

/// Returns a hint if the user has named a directory one level above or below the real target.
///
/// # Errors
/// If the target cannot be read.
pub async fn elsewhere(target: &Target) -> Result<Option<String>> {
    let directories = target.directories("").await?;
    if directories.iter().any(|name| is_id(name)) {
        return Ok(Some("this is the \"backups\" directory of a target: use its parent".to_owned()));
    }
    for directory in directories.iter().take(SEARCHED_DIRECTORIES_MAX) {
        if target.directories(&format!("{directory}/{BACKUPS}")).await?.iter().any(|name| is_id(name)) {
            return Ok(Some(format!("{}/{directory} has backups", target.to_string().trim_end_matches('/'))));
        }
    }
    Ok(None)
}

/// Returns a backup and the base backups on which it builds, oldest first.
///
/// # Errors
/// If a base backup is missing.
pub async fn chain(target: &Target, manifest: Manifest) -> Result<Vec<Manifest>> {
    let mut chain = vec![manifest];
    while let Some(base) = chain.last().and_then(|manifest| manifest.base.clone()) {
        let name = file(&base, MANIFEST);
        let missing = || {
            let id = chain.first().map_or("", |manifest| manifest.id.as_str());
            BackupError::damaged(format!(
                "the incremental backup {id} cannot be restored, because its base backup {base} was deleted or lost: \
                 {name} is missing. Choose another backup with --backup, or another time with --at; kvctl backup list \
                 shows those that can be restored"
            ))
        };
        let bytes = target.read_if_there(&name).await?.ok_or_else(missing)?;
        chain.push(read(&name, &bytes)?);
    }
    chain.reverse();
    Ok(chain)
}

/// Returns the IDs of those finished backups whose base backups are all among them. The others cannot be restored.
pub fn restorable<'m>(done: impl IntoIterator<Item = &'m Manifest>) -> BTreeSet<&'m str> {
    let bases: BTreeMap<&str, Option<&str>> =
        done.into_iter().map(|manifest| (manifest.id.as_str(), manifest.base.as_deref())).collect();
    let reaches_full_backup = |id: &&str| {
        let chain = std::iter::successors(bases.get(*id), |base| bases.get((**base)?));
        // The limit ends a cycle, which only forged manifests can form.
        chain.take(bases.len()).any(Option::is_none)
    };
    bases.keys().copied().filter(reaches_full_backup).collect()
}

/// Reads the plan of an unfinished backup.
pub(crate) async fn plan(target: &Target, id: &str) -> Result<Option<Plan>> {
    let name = file(id, PLAN);
    let bytes = target.read_if_there(&name).await?;
    bytes.map(|bytes| manifest::from_file(&name, &bytes)).transpose()
}

/// Deletes a backup. The manifest goes first, so that a partly deleted backup is never restored.
///
/// # Errors
/// If the target cannot be written.
pub async fn delete(target: &Target, id: &str) -> Result<()> {
    target.delete(&file(id, MANIFEST)).await?;
    target.delete_all(target.files(&file(id, "")).await?).await
}

/// Constructors for tests, from a time in milliseconds and the names and IDs of keyspaces.
#[cfg(test)]
impl Backup {
    pub(crate) fn partial(at_ms: u64, keyspaces: &[(&str, u32)]) -> Self {
        let keyspace = |keyspace_id| KeyspaceBackup { keyspace_id, ..Default::default() };
        let manifest = Manifest {
            format: manifest::FORMAT,
            id: at_ms.to_string(),
            cluster_id: "c".to_owned(),
            at: Timestamp::from_millis(at_ms).0,
            ended_ms: at_ms,
            base: None,
            has_all: false,
            keyspaces: keyspaces.iter().map(|(name, id)| ((*name).to_owned(), keyspace(*id))).collect(),
            users: None,
        };
        Self { manifest, is_baseline: false, is_intact: true }
    }

    pub(crate) fn full(at_ms: u64, keyspaces: &[(&str, u32)]) -> Self {
        let partial = Self::partial(at_ms, keyspaces);
        Self { manifest: Manifest { has_all: true, ..partial.manifest }, ..partial }
    }

    pub(crate) fn baseline(at_ms: u64, keyspace: (&str, u32)) -> Self {
        Self { is_baseline: true, ..Self::partial(at_ms, &[keyspace]) }
    }
}
