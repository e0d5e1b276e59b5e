//! Verifies a backup: reads all its files and reports those that are missing or corrupt.
//!
//! Not here: whether the files match the cluster's data, which only a restore shows.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};

use crate::encryption::{Decryptor, KeyspaceFiles, decrypted};
use crate::error::{BackupError, Result};
use crate::listing::file;
use crate::manifest::{KeyspaceBackup, Manifest, PartListing};
use crate::part::{KeySpan, Part};
use crate::progress::Progress;
use crate::target::Target;

/// The number of files that are read concurrently.
const CONCURRENT_READS: usize = 4;

/// The first and last keys of files, by file name.
pub(crate) type KeySpans = BTreeMap<String, KeySpan>;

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
    verify_decrypting(target, chain, wants, |_, _| None, progress).await.map(drop)
}

/// Like [`verify`], and also decrypts the files of each keyspace that has a decryptor. Returns the key spans
/// that it could read.
pub(crate) async fn verify_decrypting<'o>(
    target: &Target,
    chain: &[Manifest],
    wants: impl Fn(&str) -> bool,
    decryptor: impl Fn(&str, &KeyspaceBackup) -> Option<&'o Decryptor>,
    progress: &Progress,
) -> Result<KeySpans> {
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
    let mut spans = KeySpans::new();
    while let Some(checked) = checks.next().await {
        match checked {
            Ok(span) => spans.extend(span),
            Err(BackupError::Damaged { damages: found }) => damages.push(found.join("\n")),
            Err(error) => return Err(error),
        }
    }
    if damages.is_empty() { Ok(spans) } else { Err(BackupError::Damaged { damages }) }
}

/// A file to check.
struct ExpectedFile<'a> {
    name: String,
    listed: &'a PartListing,
    is_encrypted: bool,
    decryptor: Option<&'a Decryptor>,
}

/// Checks a file, and returns its name with its key span.
async fn check(target: &Target, expected: &ExpectedFile<'_>, progress: &Progress) -> Result<Option<(String, KeySpan)>> {
    let ExpectedFile { name, listed, is_encrypted, decryptor } = expected;
    let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
    let bytes = target.read_if_there(name).await?.ok_or_else(|| damaged("is missing"))?;
    progress.paced(bytes.len() as u64).await;
    let part = Part::read(&bytes).map_err(damaged)?;
    if !is_listed(&part, listed) || part.key_header().is_some() != *is_encrypted {
        return Err(damaged(MANIFEST_MISMATCH));
    }
    progress.add(part.end.entries, part.end.bytes);
    let part = if decryptor.is_some() { decrypted(*decryptor, name, part).await? } else { part };
    Ok(part.key_span().map(|span| (name.clone(), span)))
}

/// Reads and decrypts a file of a backup, and checks that it is still the one that the manifest lists.
pub(crate) async fn read_listed(files: KeyspaceFiles<'_>, manifest: &Manifest, listed: &PartListing) -> Result<Part> {
    let name = file(&manifest.id, &listed.file);
    let part = files.read(&name).await?;
    if !is_listed(&part, listed) {
        return Err(BackupError::damaged(format!("{name} {MANIFEST_MISMATCH}")));
    }
    Ok(part)
}

/// The error for an intact file that differs from its manifest entry.
const MANIFEST_MISMATCH: &str = "is not the file that was written";

/// Returns whether a file matches its manifest entry.
fn is_listed(part: &Part, listed: &PartListing) -> bool {
    (part.end.checksum, part.end.entries) == (listed.checksum, listed.entries)
}
