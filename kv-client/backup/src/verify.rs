//! Reads all files of a backup, and says which are missing or not what was written.
//!
//! Not here: whether what was written is what the cluster held, which only a restore shows.

use futures::{StreamExt as _, stream};

use crate::encryption::{Opener, opened};
use crate::error::{BackupError, Result};
use crate::listing::file;
use crate::manifest::{KeyspaceBackup, Manifest, PartListing};
use crate::part::Part;
use crate::progress::Progress;
use crate::target::Target;

/// Files that are read at once.
const AT_ONCE: usize = 4;

/// Checks all files of these backups' keyspaces that are asked for.
///
/// # Errors
/// With all files that are not whole, by name.
pub async fn verify(
    target: &Target,
    chain: &[Manifest],
    wants: impl Fn(&str) -> bool,
    progress: &Progress,
) -> Result<()> {
    verify_opened(target, chain, wants, |_, _| None, progress).await
}

/// The same, and opens sealed files of keyspaces that there is somebody to open them for.
pub(crate) async fn verify_opened<'o>(
    target: &Target,
    chain: &[Manifest],
    wants: impl Fn(&str) -> bool,
    opener: impl Fn(&str, &KeyspaceBackup) -> Option<&'o Opener>,
    progress: &Progress,
) -> Result<()> {
    let mut parts = Vec::new();
    for manifest in chain {
        for (name, keyspace) in manifest.keyspaces.iter().filter(|(name, _)| wants(name)) {
            let is_sealed = keyspace.sealed_for.is_some();
            let opener = opener(name, keyspace);
            let wanted = |listed| Wanted {
                name: file(&manifest.id, &PartListing::clone(listed).file),
                listed,
                is_sealed,
                opener,
            };
            parts.extend(keyspace.parts.iter().map(wanted));
        }
    }
    progress.begin(chain.iter().map(Manifest::bytes).sum());
    let checks = parts.iter().map(|wanted| check(target, wanted, progress));
    let mut checks = stream::iter(checks).buffered(AT_ONCE);
    let mut damages = Vec::new();
    while let Some(checked) = checks.next().await {
        damages.extend(checked?);
    }
    if damages.is_empty() { Ok(()) } else { Err(BackupError::Damaged { damages }) }
}

/// A file to check.
struct Wanted<'a> {
    name: String,
    listed: &'a PartListing,
    is_sealed: bool,
    opener: Option<&'a Opener>,
}

/// What is wrong with a file.
async fn check(target: &Target, wanted: &Wanted<'_>, progress: &Progress) -> Result<Option<String>> {
    let Wanted { name, listed, is_sealed, opener } = wanted;
    let Some(bytes) = target.read_if_there(name).await? else { return Ok(Some(format!("{name} is missing"))) };
    progress.paced(bytes.len() as u64).await;
    let part = match Part::read(&bytes) {
        Ok(part) if is_listed(&part, listed) && part.lock().is_some() == *is_sealed => part,
        Ok(_) => return Ok(Some(format!("{name} {OTHER}"))),
        Err(why) => return Ok(Some(format!("{name} {why}"))),
    };
    progress.add(part.end.entries, part.end.bytes);
    match opener {
        Some(_) => match opened(*opener, name, part).await {
            Err(BackupError::Damaged { damages }) => Ok(Some(damages.join("\n"))),
            opened => opened.map(|_| None),
        },
        None => Ok(None),
    }
}

/// What is wrong with a file that is whole, and another one.
pub(crate) const OTHER: &str = "is not the file that was written";

/// Whether a file is the one that was listed.
pub(crate) fn is_listed(part: &Part, listed: &PartListing) -> bool {
    (part.end.checksum, part.end.entries) == (listed.checksum, listed.entries)
}
