//! The newest backup of each keyspace, which decides where its archive resumes and whether it needs a baseline.
//!
//! A manifest lists all keyspaces, so the keyspaces of an archiver share one read of the manifests and keep only this
//! summary.

use std::collections::BTreeMap;

use kv_client::Timestamp;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::Result;
use crate::listing::{Backup, of_cluster};
use crate::record::ArchiveId;
use crate::target::Target;
use crate::timeline::Start;

/// A summary of the backups and baselines that contain one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewestBackup {
    /// The newest one that can be restored.
    pub(crate) start: Option<Start>,
    /// The timestamp and the encoded watch position of the newest one that has a position.
    pub(crate) position: Option<(Timestamp, String)>,
}

/// The summaries of one cluster.
#[derive(Debug, Default)]
pub(crate) struct NewestBackups {
    /// When the last read began, and its result by keyspace ID.
    last_read: Mutex<Option<(Instant, BTreeMap<u32, NewestBackup>)>>,
}

impl NewestBackups {
    /// Returns the summary of a keyspace, from a read that began after this call did.
    pub(crate) async fn read(
        &self,
        target: &Target,
        ArchiveId { cluster_id, keyspace_id }: ArchiveId<'_>,
    ) -> Result<NewestBackup> {
        let called = Instant::now();
        let mut last_read = self.last_read.lock().await;
        if last_read.as_ref().is_none_or(|(begun, _)| *begun <= called) {
            let begun = Instant::now();
            *last_read = Some((begun, summarize(&of_cluster(target, cluster_id).await?)));
        }
        Ok(last_read.as_ref().and_then(|(_, all)| all.get(&keyspace_id)).cloned().unwrap_or_default())
    }
}

/// Summarizes backups that are ordered by their timestamps.
fn summarize(backups: &[Backup]) -> BTreeMap<u32, NewestBackup> {
    let mut all = BTreeMap::<u32, NewestBackup>::new();
    for backup in backups.iter().filter(|backup| backup.is_intact) {
        let manifest = &backup.manifest;
        for keyspace in manifest.keyspaces.values() {
            let newest = all.entry(keyspace.keyspace_id).or_default();
            newest.start = Some(backup.start(keyspace));
            if let Some(position) = &keyspace.position {
                newest.position = Some((manifest.timestamp(), position.clone()));
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::{MANIFEST, file};
    use crate::manifest::to_file;
    use crate::plan::id;

    #[tokio::test]
    async fn a_read_finds_the_newest_backup_and_the_newest_position_of_a_keyspace() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        let backups = NewestBackups::default();
        let archive = |keyspace_id| ArchiveId { cluster_id: "c", keyspace_id };
        for (at_ms, position) in [(10, Some("first".to_owned())), (20, None)] {
            let mut manifest = Backup::full(at_ms, &[("a", 2)]).manifest;
            manifest.keyspaces.get_mut("a").unwrap().position = position;
            target.write(&file(&id(at_ms), MANIFEST), to_file(&manifest)).await.unwrap();
            let (own, other) = futures::join!(backups.read(&target, archive(2)), backups.read(&target, archive(3)));
            let position = Some((Timestamp::from_millis(10), "first".to_owned()));
            let start = Some(Start { at: Timestamp::from_millis(at_ms), backup_key_id: None, is_intact: true });
            assert_eq!(own.unwrap(), NewestBackup { start, position });
            assert_eq!(other.unwrap(), NewestBackup::default());
        }
    }
}
