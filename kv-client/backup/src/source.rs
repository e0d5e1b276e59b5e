//! The files from which one keyspace is restored, and the order in which they are written.
//!
//! Not here: preparing the keyspace (`restore`); writing the entries of a file (`write`).

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::bulk::is_worth_sorting;
use kv_client::{Client, Keyspace, Timestamp};
use kv_proto::levels::ETCD_COPIES;

use crate::encryption::KeyspaceFiles;
use crate::error::{BackupError, Result};
use crate::fill::Fill;
use crate::forward::ArchivedChanges;
use crate::keyspaces::catalog;
use crate::manifest::{KeyspaceBackup, Manifest};
use crate::verify::{KeySpans, read_listed};
use crate::write::{Writer, Written};

/// The number of files that are restored concurrently.
const CONCURRENT_PARTS: usize = 2;

/// The data from which a keyspace is restored: its last full backup, later incremental backups, and archived changes.
pub(crate) struct Source<'a> {
    pub(crate) from: &'a str,
    pub(crate) to: &'a str,
    pub(crate) levels: Vec<(&'a Manifest, &'a KeyspaceBackup)>,
    pub(crate) last: &'a KeyspaceBackup,
    pub(crate) at: Timestamp,
    /// The changes after the backup, and the files that hold them.
    pub(crate) archived: Option<(ArchivedChanges, KeyspaceFiles<'a>)>,
    /// The files of the backup.
    pub(crate) files: KeyspaceFiles<'a>,
    pub(crate) spans: &'a KeySpans,
}

impl Source<'_> {
    pub(crate) fn holds_redis_rows(&self) -> bool {
        self.last.settings.holds_redis_rows(self.from)
    }

    /// Warns if an etcd keyspace may not be restored whole.
    pub(crate) fn renumbering_warning(&self) -> Option<String> {
        let effect = "so its leases may get new ids, and its keys new versions and another order of creation";
        (self.last.settings.is_etcd && self.levels.iter().any(|(_, backup)| !backup.has_etcd_versions))
            .then(|| format!("the backup of keyspace {} predates feature level {ETCD_COPIES}, {effect}", self.from))
    }

    /// Warns if the keyspace was a standby that was, or may have been, inconsistent at the restored time.
    pub(crate) fn standby_warning(&self) -> Option<String> {
        let (manifest, backup) = self.levels.last()?;
        let has_bookmark = self.archived.as_ref().is_some_and(|(changes, _)| changes.has_bookmark);
        if backup.standby.is_none() && !has_bookmark {
            return None;
        }
        let of_backup = backup.standby.and_then(|state| state.warning(self.from, &format!("backup {}", manifest.id)));
        if self.at <= manifest.timestamp() {
            return of_backup;
        }
        let what = of_backup.unwrap_or_else(|| format!("keyspace {} was a standby", self.from));
        Some(format!("{what}; the restore does not check whether it was consistent at the later time"))
    }

    /// Returns the size of the keys and values in all backups, where a key may occur several times.
    pub(crate) fn bytes(&self) -> u64 {
        self.levels.iter().map(|(_, backup)| backup.bytes).fold(0, u64::saturating_add)
    }

    /// Warns if Redis values are in a keyspace that is neither a database nor marked as a copy, and so has no sweep.
    pub(crate) async fn sweep_warning(&self, client: &Client) -> Option<String> {
        if !self.holds_redis_rows() || kv_proto::redis_rows::database(self.to).is_some() {
            return None;
        }
        let keyspaces = catalog(&client.admin().latest()).await.map(|catalog| catalog.keyspaces).unwrap_or_default();
        let is_marked = keyspaces.iter().any(|keyspace| keyspace.name == self.to && keyspace.is_redis_copy);
        let limit = "deleted and expired large values keep their space until you delete the keyspace";
        (!is_marked).then(|| format!("keyspace {} is not a Redis database, so {limit}", self.to))
    }
}

/// Returns the last full backup of the keyspace `from` in a chain, and the incremental backups after it.
pub(crate) fn levels<'a>(chain: &'a [Manifest], from: &str) -> Vec<(&'a Manifest, &'a KeyspaceBackup)> {
    let mut all: Vec<_> = chain.iter().filter_map(|manifest| Some((manifest, manifest.keyspaces.get(from)?))).collect();
    let full = all.iter().rposition(|(_, keyspace)| !keyspace.is_incremental);
    full.map(|full| all.split_off(full)).unwrap_or_default()
}

/// Finds the backups of the keyspace `from` in a chain.
pub(crate) fn source<'a>(
    chain: &'a [Manifest],
    from: &'a str,
    to: &'a str,
    files: KeyspaceFiles<'a>,
    spans: &'a KeySpans,
) -> Result<Source<'a>> {
    let levels = levels(chain, from);
    let missing = || BackupError::damaged(format!("there is no full backup of keyspace {from}"));
    let (manifest, last) = *levels.last().ok_or_else(missing)?;
    Ok(Source { from, to, levels, last, at: manifest.timestamp(), archived: None, files, spans })
}

/// Writes all keys of a source. The leased keys of an etcd keyspace follow once all its leases are known.
pub(crate) async fn copy(source: &Source<'_>, writer: &Writer<'_>, sorted: Option<&Keyspace>) -> Result<Written> {
    let mut written = copy_files(source, writer, sorted).await?;
    if source.last.settings.is_etcd
        && let Some(writer) = writer.for_leases()
    {
        let attached = copy_files(source, &writer, None).await?.entries;
        written.entries += attached;
        written.leased = written.leased.saturating_sub(attached);
    }
    Ok(written)
}

/// Passes all files of a source to the writer. With `sorted`, the full backup comes first and in key order, while the
/// keyspace is still empty.
async fn copy_files(source: &Source<'_>, writer: &Writer<'_>, sorted: Option<&Keyspace>) -> Result<Written> {
    let Source { files, spans, .. } = *source;
    let mut written = Written::default();
    let mut levels = source.levels.as_slice();
    if let Some(keyspace) = sorted
        && let Some((&full, increments)) = levels.split_first()
        && is_worth_sorting(full.1.entries, full.1.bytes)
    {
        let archived = source.archived.as_ref().map(|(archived, _)| archived);
        written.add(Fill { full, increments, archived, files, spans }.write(keyspace, writer).await?);
        levels = increments;
    }
    if let Some((archived, files)) = &source.archived {
        written.add(archived.write(*files, writer).await?);
    }
    for (number, (manifest, backup)) in levels.iter().enumerate().rev() {
        let write =
            |part| async move { writer.write(read_listed(files, manifest, part).await?.entries(), number == 0).await };
        let mut parts = stream::iter(&backup.parts).map(write).buffer_unordered(CONCURRENT_PARTS);
        while let Some(part) = parts.try_next().await? {
            written.add(part);
        }
    }
    writer.finish().await?;
    Ok(written)
}
