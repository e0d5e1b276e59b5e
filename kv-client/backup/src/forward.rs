//! Rolls a backup forward: finds the archive's segments between a backup and a later time, and writes their changes.
//!
//! A segment is a sequence of files that completes the archive from one timestamp to a later one. It may also hold some
//! changes after its end, which the next segment of the same writer then lacks. Segments of different writers overlap.
//!
//! Not here: how segments are written (archive), how far a restore goes (selection).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kv_client::Timestamp;

use crate::archive::{begins_after, directory, needed_from, number, segment_prefix};
use crate::encryption::KeyspaceFiles;
use crate::error::Result;
use crate::part::Entry;
use crate::record::ArchiveId;
use crate::target::Target;
use crate::write::{Writer, Written};

#[derive(Debug)]
struct Segment {
    after: Timestamp,
    reached: Timestamp,
    files: Vec<String>,
}

/// The segments in the archive of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct SegmentIndex {
    /// All files, also those that are too old to be read.
    names: Vec<String>,
    /// Complete segments, ordered by their start.
    segments: Vec<Segment>,
    /// Each with the start of its segment.
    damages: Vec<(Timestamp, String)>,
}

/// How far an archive continues from a backup.
#[derive(Debug)]
pub(crate) struct ArchiveCoverage {
    /// The archive is complete up to here. At least the backup's timestamp.
    pub(crate) reached: Timestamp,
    /// The files of the segments to restore, in order.
    pub(crate) segments: Vec<Vec<String>>,
    /// Where the archive continues after a gap.
    pub(crate) resumes: Option<Timestamp>,
    /// Files that might have let it continue further.
    pub(crate) damages: Vec<String>,
}

impl SegmentIndex {
    /// Reads the ends of the files that may hold changes after `since`.
    pub(crate) async fn read(target: &Target, archive: ArchiveId<'_>, since: Timestamp) -> Result<Self> {
        let names: Vec<String> = target.files(&directory(archive)).await?.into_iter().map(|file| file.name).collect();
        let from = needed_from(names.iter().map(String::as_str), since);
        let mut segments = Vec::new();
        let mut damages = Vec::new();
        let mut open = Vec::<String>::new();
        for name in &names {
            let Some(after) = begins_after(name).filter(|after| *after >= from) else { continue };
            if open.last().is_some_and(|last| segment_prefix(last) != segment_prefix(name)) {
                // The writer of those files stopped before the end of their segment.
                open.clear();
            }
            let Some(end) = target.read_footer(name).await? else {
                damages.push((after, format!("{name} is truncated or corrupt")));
                continue;
            };
            open.push(name.clone());
            if end.reached == 0 {
                continue;
            }
            let files = std::mem::take(&mut open);
            // Files are numbered from 1. Number 0 is a segment without changes.
            if number(name).is_some_and(|number| number > files.len()) {
                damages.push((after, format!("a file before {name} is missing or damaged")));
            } else {
                segments.push(Segment { after, reached: Timestamp(end.reached), files });
            }
        }
        Ok(Self { names, segments, damages })
    }

    /// Whether the keyspace was never archived.
    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Follows the segments from `since` until they end or pass `until`.
    pub(crate) fn reach(&self, since: Timestamp, until: Timestamp) -> ArchiveCoverage {
        let mut reached = since;
        let mut resumes = None;
        let mut wanted = BTreeSet::new();
        let mut starts = BTreeSet::new();
        for (position, segment) in self.segments.iter().enumerate() {
            if reached >= until {
                break;
            }
            if segment.after > reached {
                resumes = Some(segment.after);
                break;
            }
            if segment.reached > reached {
                reached = segment.reached;
                wanted.insert(position);
                starts.insert(segment.after);
            }
        }
        // The predecessor of a segment may hold some of that segment's changes.
        let segments = self.segments.iter().enumerate();
        let segments = segments.filter(|(position, one)| wanted.contains(position) || starts.contains(&one.reached));
        let from = needed_from(self.names.iter().map(String::as_str), since);
        let damages = self.damages.iter().filter(|(after, _)| *after >= from);
        ArchiveCoverage {
            reached,
            segments: segments.map(|(_, segment)| segment.files.clone()).collect(),
            resumes,
            damages: damages.map(|(_, damage)| damage.clone()).collect(),
        }
    }

    /// An index for tests, from the start and end of each segment in milliseconds.
    #[cfg(test)]
    pub(crate) fn of_spans(spans: &[(u64, u64)]) -> Self {
        let segment = |(after, reached): &(u64, u64)| Segment {
            after: Timestamp::from_millis(*after),
            reached: Timestamp::from_millis(*reached),
            files: Vec::new(),
        };
        Self { names: vec![String::new()], segments: spans.iter().map(segment).collect(), damages: Vec::new() }
    }
}

/// Archived changes whose files were found intact.
#[derive(Debug)]
pub(crate) struct ArchivedChanges {
    segments: Vec<Vec<String>>,
    /// The version to restore of each key that changed. The order of overlapping segments does not decide it.
    versions: HashMap<Bytes, u64>,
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
        for name in segments.iter().flatten() {
            for entry in files.read(name).await?.entries() {
                let Entry { key, version, .. } = entry?;
                if version <= since.0 || version > until.0 {
                    continue;
                }
                match versions.get_mut(&key) {
                    Some(newest) => *newest = version.max(*newest),
                    // The entry's own key would keep its whole block in memory.
                    None => _ = versions.insert(Bytes::copy_from_slice(&key), version),
                }
            }
        }
        Ok(Self { segments, versions })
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
    async fn last(&self, files: KeyspaceFiles<'_>, names: &[String]) -> Result<BTreeMap<Bytes, Entry>> {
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
    use crate::part::PartWriter;

    const KEYSPACE: ArchiveId<'static> = ArchiveId { cluster_id: "c", keyspace_id: 2 };

    /// A file with the versions of a key, under a name that says after which moment it begins.
    async fn archived(target: &Target, name: &str, versions: &[u64], reached: u64) {
        let mut writer = PartWriter::new();
        for version in versions {
            writer.push(&Entry { key: "a".into(), version: *version, ..Entry::default() });
        }
        let (file, _) = writer.finish_at(Bytes::new(), Timestamp(reached));
        target.write(&format!("{}/{name}", directory(KEYSPACE)), file).await.unwrap();
    }

    /// The version of the key that a restore writes, or how far the archive reaches.
    async fn restored(target: &Target, since: u64, until: u64) -> std::result::Result<Option<u64>, ArchiveCoverage> {
        let since = Timestamp(since);
        let until = Timestamp(until);
        let reach = SegmentIndex::read(target, KEYSPACE, since).await.unwrap().reach(since, until);
        if reach.reached < until {
            return Err(reach);
        }
        let plain = KeyspaceFiles { target, decryptor: None };
        let archived = ArchivedChanges::check(plain, reach.segments, since, until).await.unwrap();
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
        archived(&target, "00000000000000000010-aa-0001", &[12, 18, 22], 20).await;
        archived(&target, "00000000000000000020-aa-0001", &[25], 0).await;
        archived(&target, "00000000000000000020-aa-0002", &[28], 30).await;
        // Another one archived as well, and was ended.
        archived(&target, "00000000000000000024-bb-0001", &[25], 0).await;
        for (since, until, version) in [(21, 30, 28), (21, 26, 25), (21, 24, 22), (11, 19, 18)] {
            assert_eq!(restored(&target, since, until).await.unwrap(), Some(version));
        }
        assert_eq!(restored(&target, 22, 24).await.unwrap(), None);
        assert_eq!(restored(&target, 21, 31).await.unwrap_err().reached, Timestamp(30));
        let gap = restored(&target, 5, 30).await.unwrap_err();
        assert_eq!((gap.reached, gap.resumes), (Timestamp(5), Some(Timestamp(10))));
        std::fs::write(dir.path().join("archive/c/2/00000000000000000020-aa-0002"), "torn").unwrap();
        let damages = restored(&target, 15, 30).await.unwrap_err().damages.concat();
        assert!(damages.contains("aa-0002 is truncated"), "{damages}");
        assert_eq!(restored(&target, 11, 19).await.unwrap(), Some(18), "the damaged file is not needed");
    }

    #[tokio::test]
    async fn overlapping_segments_of_two_writers_restore_the_newest_version() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        archived(&target, "00000000000000000010-aa-0001", &[18, 23], 20).await;
        archived(&target, "00000000000000000015-bb-0001", &[18], 21).await;
        archived(&target, "00000000000000000020-aa-0001", &[], 30).await;
        assert_eq!(restored(&target, 11, 30).await.unwrap(), Some(23));
        assert_eq!(restored(&target, 22, 30).await.unwrap(), Some(23));
    }

    #[tokio::test]
    async fn a_segment_that_lacks_a_file_is_not_restored() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        archived(&target, "00000000000000000010-aa-0001", &[12], 0).await;
        archived(&target, "00000000000000000010-aa-0003", &[], 20).await;
        let damages = restored(&target, 10, 20).await.unwrap_err().damages.concat();
        assert!(damages.contains("a file before archive/c/2/00000000000000000010-aa-0003"), "{damages}");
    }
}
