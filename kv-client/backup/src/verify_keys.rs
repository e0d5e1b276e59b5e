//! Shows that key files would restore a backup and its archive, by decrypting them without a cluster.
//!
//! Without key files, only the checksums of the archive are verified.
//!
//! Not here: checking a backup without keys (`verify`); reading the key files (`encryption`).

use std::collections::BTreeMap;
use std::sync::Arc;

pub use crate::encryption::key_files::{ExportError, KeyFiles};
use crate::encryption::{Decryptor, KeyspaceFiles};
use crate::error::{BackupError, Result};
use crate::inventory;
use crate::listing::{baselines, chain};
use crate::manifest::{KeyspaceBackup, Manifest};
use crate::omissions;
use crate::part::Part;
use crate::progress::Progress;
use crate::selection::{Request, Selected, Selection};
use crate::target::Target;
use crate::verify::{verify, verify_decrypting};

/// Verifies all files of a backup and its bases, and decrypts the keyspaces in `only`, or all of its keyspaces if that
/// is empty. The bases may hold other keyspaces, such as those of an erased tenant, which a restore does not read.
///
/// # Errors
/// If a file is damaged, or a key is missing.
pub async fn verify_backup(
    target: &Target,
    backup: &Manifest,
    only: &[String],
    keys: &Arc<KeyFiles>,
    progress: &Progress,
) -> Result<()> {
    let mut wanted = backup.clone();
    wanted.keyspaces.retain(|name, _| only.is_empty() || only.contains(name));
    keys.check_complete(&wanted)?;
    let decryptors: BTreeMap<u32, _> =
        wanted.keyspaces.values().map(|keyspace| (keyspace.keyspace_id, decryptor(keys, keyspace))).collect();
    let chain = chain(target, backup.clone()).await?;
    verify_decrypting(target, &chain, |_| true, |_, keyspace| decryptors.get(&keyspace.keyspace_id), progress)
        .await
        .map(drop)
}

/// Decrypts what a restore of the latest state reads besides `backup`: archived changes, and the baselines of newer
/// keyspaces. They may use later keys than the backup. Returns whether there are any.
///
/// # Errors
/// If a file is damaged, or a key is missing.
pub async fn verify_archive(target: &Target, backup: &Manifest, only: &[String], keys: &Arc<KeyFiles>) -> Result<bool> {
    Ok(check_archive(target, backup, only, Some(keys)).await?.is_archived)
}

/// The result of [`check_archive`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CheckedArchive {
    /// Whether there are archived changes or baselines after the backup.
    pub is_archived: bool,
    /// The warnings of a restore of the latest state, such as gaps. A missing file also shows as a gap.
    pub warnings: Vec<String>,
}

/// Like [`verify_archive`], but decrypts only if there are `keys`, and also returns what the archive lacks.
///
/// # Errors
/// If a file is damaged, or a key is missing.
pub async fn check_archive(
    target: &Target,
    backup: &Manifest,
    only: &[String],
    keys: Option<&Arc<KeyFiles>>,
) -> Result<CheckedArchive> {
    let request = Request { start: backup, only, renamed: &BTreeMap::new(), until: None };
    let inventory = inventory::read(target, &request).await?;
    let Selection { keyspaces, mut warnings } = inventory.select(&request)?;
    let mut is_archived = false;
    for (name, Selected { backup: source, segments, .. }) in &keyspaces {
        let Some(keyspace) = source.manifest.keyspaces.get(name) else { continue };
        // A restore can do without a damaged file if another archiver has stored the same changes.
        let timeline = inventory.timelines.get(&keyspace.keyspace_id);
        let damages = timeline.map(|timeline| timeline.damages_after(source.manifest.timestamp())).unwrap_or_default();
        if !damages.is_empty() {
            return Err(BackupError::Damaged { damages });
        }
        if source.is_baseline {
            let (target, progress) = (baselines(target), Progress::new(None));
            match keys {
                Some(keys) => verify_backup(&target, &source.manifest, &[], keys, &progress).await?,
                None => verify(&target, std::slice::from_ref(&source.manifest), |_| true, &progress).await?,
            }
        }
        let decryptor = keys.map(|keys| decryptor(keys, keyspace));
        for file in segments.iter().flatten() {
            if decryptor.is_some() {
                KeyspaceFiles { target, decryptor: decryptor.as_ref() }.read(file).await?;
            } else {
                let damaged = |why: &str| BackupError::damaged(format!("{file} {why}"));
                let bytes = target.read_if_there(file).await?.ok_or_else(|| damaged("is missing"))?;
                Part::read(&bytes).map_err(damaged)?;
            }
        }
        is_archived |= source.is_baseline || !segments.is_empty();
    }
    if is_archived {
        warnings.extend(omissions::warnings(target, &request, &keyspaces, Some(&inventory)).await);
    }
    Ok(CheckedArchive { is_archived, warnings })
}

fn decryptor(keys: &Arc<KeyFiles>, keyspace: &KeyspaceBackup) -> Decryptor {
    Decryptor::of_files(Arc::clone(keys), keyspace.sealed_for.as_deref())
}
