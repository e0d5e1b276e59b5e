//! Rolls a backup forward: reads the changes in the archive's segments between a backup and a later time, and writes the
//! last change of each key. Segments may overlap.
//!
//! Not here: choosing the segments (`timeline`), how far a restore goes (`selection`).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kv_client::Timestamp;
use kv_proto::bookmark;

use crate::encryption::KeyspaceFiles;
use crate::error::Result;
use crate::part::Entry;
use crate::write::{Writer, Written};

/// Archived changes whose files were found intact.
#[derive(Debug)]
pub(crate) struct ArchivedChanges {
    pub(crate) segments: Vec<Vec<String>>,
    /// The version to restore of each key that changed. The order of overlapping segments does not decide it.
    versions: HashMap<Bytes, u64>,
    /// Whether replication wrote its bookmark, which shows that the keyspace was a standby.
    pub(crate) has_bookmark: bool,
}

impl ArchivedChanges {
    /// Reads all files of the segments, for the changes after `since` and up to `until`.
    pub(crate) async fn check(
        files: KeyspaceFiles<'_>,
        segments: Vec<Vec<String>>,
        since: Timestamp,
        until: Timestamp,
    ) -> Result<Self> {
        let mut versions = HashMap::<Bytes, u64>::new();
        let mut has_bookmark = false;
        for name in segments.iter().flatten() {
            for entry in files.read(name).await?.entries() {
                let Entry { key, value, version, .. } = entry?;
                if version <= since.0 || version > until.0 {
                    continue;
                }
                has_bookmark |= key == bookmark::KEY && bookmark::is_bookmark(&key, &value);
                match versions.get_mut(&key) {
                    Some(newest) => *newest = version.max(*newest),
                    // The entry's own key would keep its whole block in memory.
                    None => _ = versions.insert(Bytes::copy_from_slice(&key), version),
                }
            }
        }
        Ok(Self { segments, versions, has_bookmark })
    }

    pub(crate) async fn write(&self, files: KeyspaceFiles<'_>, writer: &Writer<'_>) -> Result<Written> {
        let mut written = Written::default();
        for names in self.segments.iter().rev() {
            written.add(writer.write(self.last(files, names).await?.into_values().map(Ok), false).await?);
        }
        Ok(written)
    }

    /// Returns whether the changes decide the state of a key.
    pub(crate) fn has(&self, key: &Bytes) -> bool {
        self.versions.contains_key(key)
    }

    /// Returns the entries of a segment that are the last change of their key.
    pub(crate) async fn last(&self, files: KeyspaceFiles<'_>, names: &[String]) -> Result<BTreeMap<Bytes, Entry>> {
        let mut last = BTreeMap::new();
        for name in names {
            for entry in files.read(name).await?.entries() {
                let entry = entry?;
                if self.versions.get(&entry.key) == Some(&entry.version) {
                    last.insert(entry.key.clone(), entry);
                }
            }
        }
        Ok(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::part::{Footer, PartWriter};
    use crate::segment_ends::{self, Window};
    use crate::target::Target;
    use crate::timeline::{PAUSE_MS_MAX, Reach, Timeline};

    const DIRECTORY: &str = "archive/c/2";

    /// A file of release 0.1.1 with the versions of a key, whose name has the timestamp at which it begins.
    async fn archived(target: &Target, name: &str, versions: &[u64], reached: u64) {
        let mut writer = PartWriter::new();
        for version in versions {
            writer.push(&Entry { key: "a".into(), version: *version, ..Entry::default() });
        }
        let (file, _) = writer.finish_with(Footer { reached, ..Footer::default() });
        target.write(&format!("{DIRECTORY}/{name}"), file).await.unwrap();
    }

    /// The version of the key that a restore writes, or how far the archive reaches. The archive began at 10.
    async fn restored(target: &Target, since: u64, until: u64) -> std::result::Result<Option<u64>, Reach> {
        let since = Timestamp(since);
        let until = Timestamp(until);
        let mut listing = segment_ends::list(target, DIRECTORY).await.unwrap();
        segment_ends::read(target, DIRECTORY, &mut listing, Window::since(since)).await.unwrap();
        let timeline = Timeline::of(DIRECTORY.to_owned(), listing, Vec::new(), Timestamp(10));
        let reach = timeline.reach(since);
        if reach.reached < until {
            return Err(reach);
        }
        let plain = KeyspaceFiles { target, decryptor: None };
        let archived =
            ArchivedChanges::check(plain, timeline.files(since, until).segments, since, until).await.unwrap();
        for files in archived.segments.iter().rev() {
            if let Some(entry) = archived.last(plain, files).await.unwrap().into_values().next() {
                return Ok(Some(entry.version));
            }
        }
        Ok(None)
    }

    #[tokio::test]
    async fn a_restore_point_includes_all_changes_since_the_backup_from_any_archive_file() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        // While its end was written down, a change of the time after it came.
        archived(&target, "00000000000000000010-000000aa-0001", &[12, 18, 22], 20).await;
        archived(&target, "00000000000000000020-000000aa-0001", &[25], 0).await;
        archived(&target, "00000000000000000020-000000aa-0002", &[28], 30).await;
        // Another one archived as well, and was ended.
        archived(&target, "00000000000000000024-000000bb-0001", &[25], 0).await;
        for (since, until, version) in [(21, 30, 28), (21, 26, 25), (21, 24, 22), (11, 19, 18)] {
            assert_eq!(restored(&target, since, until).await.unwrap(), Some(version));
        }
        assert_eq!(restored(&target, 22, 24).await.unwrap(), None);
        assert_eq!(restored(&target, 21, 31).await.unwrap_err().reached, Timestamp(30));
        let gap = restored(&target, 5, 30).await.unwrap_err();
        assert_eq!((gap.reached, gap.resumes), (Timestamp(5), Some(Timestamp(10))));
        std::fs::write(dir.path().join("archive/c/2/00000000000000000020-000000aa-0002"), "torn").unwrap();
        let damages = restored(&target, 15, 30).await.unwrap_err().damages.concat();
        assert!(damages.contains("aa-0002 is missing, truncated"), "{damages}");
        assert_eq!(restored(&target, 11, 19).await.unwrap(), Some(18), "the damaged file is not needed");
    }

    #[tokio::test]
    async fn overlapping_segments_of_two_writers_restore_the_newest_version() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        archived(&target, "00000000000000000010-000000aa-0001", &[18, 23], 20).await;
        archived(&target, "00000000000000000015-000000bb-0001", &[18], 21).await;
        archived(&target, "00000000000000000020-000000aa-0001", &[], 30).await;
        assert_eq!(restored(&target, 11, 30).await.unwrap(), Some(23));
        assert_eq!(restored(&target, 22, 30).await.unwrap(), Some(23));
    }

    #[tokio::test]
    async fn a_bookmark_among_the_restored_changes_shows_a_standby() {
        let target = Target::in_memory();
        let mut writer = PartWriter::new();
        let changes: [(u64, &[u8], &[u8]); 3] = [
            (11, bookmark::KEY, b"a user's value".as_slice()),
            (12, bookmark::RESTORE_MARKER_KEY, bookmark::MAGIC),
            (13, bookmark::KEY, bookmark::MAGIC),
        ];
        for (version, key, value) in changes {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            writer.push(&Entry { key, value, version, ..Entry::default() });
        }
        target.write("segment", writer.finish_with(Footer::default()).0).await.unwrap();
        let plain = KeyspaceFiles { target: &target, decryptor: None };
        for (until, expected) in [(12, false), (13, true)] {
            let segments = vec![vec!["segment".to_owned()]];
            let changes = ArchivedChanges::check(plain, segments, Timestamp(10), Timestamp(until)).await.unwrap();
            assert_eq!(changes.has_bookmark, expected);
        }
    }

    #[tokio::test]
    async fn pruning_keeps_the_segments_after_a_damaged_one() {
        let target = Target::in_memory();
        archived(&target, "00000000000000000010-000000aa-0001", &[12], 20).await;
        target.write(&format!("{DIRECTORY}/00000000000000000020-000000aa-0001"), "torn".into()).await.unwrap();
        archived(&target, "00000000000000000030-000000aa-0001", &[32], 40).await;
        archived(&target, "00000000000000000040-000000aa-0001", &[42], 50).await;
        let [backup, cutoff] = [15, 45].map(Timestamp);
        let mut listing = segment_ends::list(&target, DIRECTORY).await.unwrap();
        segment_ends::read(&target, DIRECTORY, &mut listing, Window::since(backup)).await.unwrap();
        let timeline = Timeline::of(DIRECTORY.to_owned(), listing, Vec::new(), Timestamp(10));
        assert!(timeline.prune(&[backup], cutoff, backup, false).segments.is_empty());
    }

    #[tokio::test]
    async fn pruning_spares_an_unfinished_segment_only_while_its_writer_may_continue() {
        let target = Target::in_memory();
        archived(&target, "00000000000000000010-000000aa-0001", &[12], 0).await;
        let backup = Timestamp(15);
        let mut listing = segment_ends::list(&target, DIRECTORY).await.unwrap();
        segment_ends::read(&target, DIRECTORY, &mut listing, Window::since(backup)).await.unwrap();
        let timeline = Timeline::of(DIRECTORY.to_owned(), listing, Vec::new(), Timestamp(10));
        let obsolete = |from_ms, is_deleted| {
            timeline.prune(&[backup], Timestamp::from_millis(from_ms), backup, is_deleted).segments.len()
        };
        assert_eq!([obsolete(PAUSE_MS_MAX - 1, false), obsolete(PAUSE_MS_MAX, false), obsolete(1, true)], [0, 1, 1]);
    }

    #[tokio::test]
    async fn a_segment_that_lacks_a_file_is_not_restored() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        archived(&target, "00000000000000000010-000000aa-0001", &[12], 0).await;
        archived(&target, "00000000000000000010-000000aa-0003", &[], 20).await;
        let damages = restored(&target, 10, 20).await.unwrap_err().damages.concat();
        assert!(damages.contains("archive/c/2/00000000000000000010-000000aa-0002 is missing"), "{damages}");
    }
}
