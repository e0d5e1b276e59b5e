//! Shows that key files would restore a backup and its archive, by decrypting them without a cluster.
//!
//! Not here: checking files without keys (`verify`); reading the key files (`encryption`).

use std::collections::BTreeMap;
use std::sync::Arc;

pub use crate::encryption::key_files::{ExportError, KeyFiles};
use crate::encryption::{Decryptor, KeyspaceFiles};
use crate::error::Result;
use crate::inventory;
use crate::listing::{baselines, chain};
use crate::manifest::{KeyspaceBackup, Manifest};
use crate::progress::Progress;
use crate::selection::{Request, Selected};
use crate::target::Target;
use crate::verify::verify_decrypting;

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
    let request = Request { start: backup, only, renamed: &BTreeMap::new(), until: None };
    let inventory = inventory::read(target, &request).await?;
    let mut is_archived = false;
    for (name, Selected { backup: source, segments, .. }) in inventory.select(&request)?.keyspaces {
        let Some(keyspace) = source.manifest.keyspaces.get(&name) else { continue };
        if source.is_baseline {
            verify_backup(&baselines(target), &source.manifest, &[name], keys, &Progress::new(None)).await?;
        }
        let files = KeyspaceFiles { target, decryptor: Some(&decryptor(keys, keyspace)) };
        for file in segments.iter().flatten() {
            files.read(file).await?;
        }
        is_archived |= source.is_baseline || !segments.is_empty();
    }
    Ok(is_archived)
}

fn decryptor(keys: &Arc<KeyFiles>, keyspace: &KeyspaceBackup) -> Decryptor {
    Decryptor::of_files(Arc::clone(keys), keyspace.sealed_for.as_deref())
}
