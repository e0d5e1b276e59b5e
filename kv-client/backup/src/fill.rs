//! Writes a full backup into an empty keyspace in key order, so that replicas ingest it as sorted files.
//!
//! The files of a full backup ascend in the order of their manifest. They are divided into *lanes*: runs of files that
//! share no shard of the destination with another lane. Each lane is written in order, and several in parallel.
//!
//! Invariants: keys that an incremental backup or the archive has changed are left out, so the caller must write those
//! afterwards. Every file is in exactly one lane, whatever its keys and the shards are.
//!
//! Not here: which entries are written, and how (`write`).

use std::collections::HashSet;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Keyspace, ShardId};
use kv_proto::levels::INGESTION;

use crate::encryption::KeyspaceFiles;
use crate::error::{ErrorContext as _, Result};
use crate::forward::ArchivedChanges;
use crate::keyspaces::catalog;
use crate::listing::file;
use crate::manifest::{KeyspaceBackup, Manifest, PartListing};
use crate::part::Entry;
use crate::progress::Progress;
use crate::verify::{KeySpans, read_listed};
use crate::write::{Writer, Written};

/// Each lane holds a file in memory.
const CONCURRENT_LANES: usize = 3;

/// The groups that each of several lanes keeps in progress; a single lane has twice as many. They cover the time to
/// read the next file, and on slow disks they are all in flight.
const QUEUED_GROUPS: usize = 8;

/// The first step of a restore into an empty keyspace.
pub(crate) struct Fill<'a> {
    pub(crate) full: (&'a Manifest, &'a KeyspaceBackup),
    pub(crate) increments: &'a [(&'a Manifest, &'a KeyspaceBackup)],
    pub(crate) archived: Option<&'a ArchivedChanges>,
    pub(crate) files: KeyspaceFiles<'a>,
    pub(crate) spans: &'a KeySpans,
}

impl Fill<'_> {
    /// Writes the keys that have not changed since the full backup.
    pub(crate) async fn write(&self, keyspace: &Keyspace, writer: &Writer<'_>) -> Result<Written> {
        let (manifest, backup) = self.full;
        let routes = keyspace.routes().await.doing(|| format!("find the shards of keyspace {}", keyspace.name()))?;
        let lanes = lanes(&backup.parts, |part| {
            let span = self.spans.get(&file(&manifest.id, &part.file))?;
            Some((routes.shard_of(&span.first)?.shard(), routes.shard_of(&span.last)?.shard()))
        });
        let queued_groups = if lanes.len() == 1 { 2 * QUEUED_GROUPS } else { QUEUED_GROUPS };
        let changed = &self.keys_of_increments(writer.progress()).await?;
        let lanes = stream::iter(lanes).map(|lane| self.write_lane(lane, changed, writer, queued_groups));
        let mut lanes = lanes.buffer_unordered(CONCURRENT_LANES);
        let mut written = Written::default();
        while let Some(lane) = lanes.try_next().await? {
            written.add(lane);
        }
        Ok(written)
    }

    async fn write_lane(
        &self,
        lane: Vec<&PartListing>,
        changed: &HashSet<Bytes>,
        writer: &Writer<'_>,
        queued_groups: usize,
    ) -> Result<Written> {
        let is_changed = |entry: &Entry| {
            changed.contains(&entry.key) || self.archived.is_some_and(|archived| archived.has(&entry.key))
        };
        let files = stream::iter(lane).then(|part| read_listed(self.files, self.full.0, part));
        let files = files.map_ok(|part| part.entries().filter(move |entry| !entry.as_ref().is_ok_and(is_changed)));
        writer.write_sorted(files, queued_groups).await
    }

    async fn keys_of_increments(&self, progress: &Progress) -> Result<HashSet<Bytes>> {
        let mut keys = HashSet::new();
        for (manifest, backup) in self.increments {
            for part in &backup.parts {
                let part = read_listed(self.files, manifest, part).await?;
                progress.paced(part.end.bytes).await;
                for entry in part.entries() {
                    // The entry's own key would keep its whole block in memory.
                    keys.insert(Bytes::copy_from_slice(&entry?.key));
                }
            }
        }
        Ok(keys)
    }
}

/// Returns false if the cluster is known to be too old for ingestion, where writing in order would only be slower.
pub(crate) async fn may_ingest(client: &Client) -> bool {
    catalog(&client.admin().latest()).await.ok().is_none_or(|catalog| catalog.feature_level >= INGESTION)
}

/// Divides files into lanes. `shards` returns the shards of a file's first and last key, if it has any.
fn lanes<T>(files: &[T], shards: impl Fn(&T) -> Option<(ShardId, ShardId)>) -> Vec<Vec<&T>> {
    let mut lanes: Vec<Vec<&T>> = Vec::new();
    let mut reached = None;
    for file in files {
        let span = shards(file);
        let continues = span.zip(reached).is_none_or(|((first, _), reached)| first == reached);
        match lanes.last_mut() {
            Some(lane) if continues => lane.push(file),
            Some(_) | None => lanes.push(vec![file]),
        }
        reached = span.map(|(_, last)| last).or(reached);
    }
    lanes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_share_a_shard_are_in_one_lane() {
        let lengths = |files: &[Option<(u64, u64)>]| -> Vec<usize> {
            let lanes = lanes(files, |span| span.map(|(first, last)| (ShardId(first), ShardId(last))));
            lanes.iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(&[Some((1, 1)), Some((1, 1)), Some((2, 2)), Some((3, 3))]), [2, 1, 1]);
        assert_eq!(lengths(&[Some((1, 2)), Some((2, 3)), Some((4, 4))]), [2, 1]);
        assert_eq!(lengths(&[None, Some((1, 1)), None, Some((1, 2)), None, Some((3, 3))]), [5, 1]);
        assert!(lengths(&[]).is_empty());
    }
}
