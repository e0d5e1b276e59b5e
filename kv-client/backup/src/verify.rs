//! Verifies a backup: reads all its files and reports those that are missing or corrupt.
//!
//! Not here: whether the files match the cluster's data, which only a restore shows.

use futures::{StreamExt as _, stream};

use crate::encryption::{Decryptor, decrypted};
use crate::error::{BackupError, Result};
use crate::listing::file;
use crate::manifest::{KeyspaceBackup, Manifest, PartListing};
use crate::part::Part;
use crate::progress::Progress;
use crate::target::Target;

/// The number of files that are read concurrently.
const CONCURRENT_READS: usize = 4;

/// Verifies the files of every keyspace in `chain` that `wants` accepts.
///
/// # Errors
/// [`BackupError::Damaged`], naming every missing or corrupt file.
pub async fn verify(
    target: &Target,
    chain: &[Manifest],
    wants: impl Fn(&str) -> bool,
    progress: &Progress,
) -> Result<()> {
    verify_decrypting(target, chain, wants, |_, _| None, progress).await
}

/// Like [`verify`], and also decrypts the files of each keyspace that has a decryptor.
pub(crate) async fn verify_decrypting<'o>(
    target: &Target,
    chain: &[Manifest],
    wants: impl Fn(&str) -> bool,
    decryptor: impl Fn(&str, &KeyspaceBackup) -> Option<&'o Decryptor>,
    progress: &Progress,
) -> Result<()> {
    let mut parts = Vec::new();
    for manifest in chain {
        for (name, keyspace) in manifest.keyspaces.iter().filter(|(name, _)| wants(name)) {
            let is_encrypted = keyspace.is_encrypted();
            let decryptor = decryptor(name, keyspace);
            let expected = |listed| ExpectedFile {
                name: file(&manifest.id, &PartListing::clone(listed).file),
                listed,
                is_encrypted,
                decryptor,
            };
            parts.extend(keyspace.parts.iter().map(expected));
        }
    }
    progress.begin(chain.iter().map(Manifest::bytes).fold(0, u64::saturating_add));
    let checks = parts.iter().map(|expected| check(target, expected, progress));
    let mut checks = stream::iter(checks).buffered(CONCURRENT_READS);
    let mut damages = Vec::new();
    while let Some(checked) = checks.next().await {
        damages.extend(checked?);
    }
    if damages.is_empty() { Ok(()) } else { Err(BackupError::Damaged { damages }) }
}

/// A file to check.
struct ExpectedFile<'a> {
    name: String,
    listed: &'a PartListing,
    is_encrypted: bool,
    decryptor: Option<&'a Decryptor>,
}

/// Returns a description of the file's damage, if any.
async fn check(target: &Target, expected: &ExpectedFile<'_>, progress: &Progress) -> Result<Option<String>> {
    let ExpectedFile { name, listed, is_encrypted, decryptor } = expected;
    let Some(bytes) = target.read_if_there(name).await? else { return Ok(Some(format!("{name} is missing"))) };
    progress.paced(bytes.len() as u64).await;
    let part = match Part::read(&bytes) {
        Ok(part) if is_listed(&part, listed) && part.key_header().is_some() == *is_encrypted => part,
        Ok(_) => return Ok(Some(format!("{name} {MANIFEST_MISMATCH}"))),
        Err(why) => return Ok(Some(format!("{name} {why}"))),
    };
    progress.add(part.end.entries, part.end.bytes);
    match decryptor {
        Some(_) => match decrypted(*decryptor, name, part).await {
            Err(BackupError::Damaged { damages }) => Ok(Some(damages.join("\n"))),
            decrypted => decrypted.map(|_| None),
        },
        None => Ok(None),
    }
}

/// The error for an intact file that differs from its manifest entry.
pub(crate) const MANIFEST_MISMATCH: &str = "is not the file that was written";

/// Returns whether a file matches its manifest entry.
pub(crate) fn is_listed(part: &Part, listed: &PartListing) -> bool {
    (part.end.checksum, part.end.entries) == (listed.checksum, listed.entries)
}
