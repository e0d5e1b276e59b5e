//! What an archive has between a backup and a moment, to be written after the backup.
//!
//! Not here: how it came there (archive).

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::Timestamp;

use crate::archive::{begins_after, folder, needed_from, row};
use crate::error::{BackupError, Result};
use crate::part::Entry;
use crate::sealed::Files;
use crate::target::{File, Target};
use crate::write::{Writer, Written};

/// See the module.
#[derive(Debug)]
pub(crate) struct Archived {
    /// Groups of files in their order: each is whole by itself.
    segments: Vec<Vec<String>>,
    since: Timestamp,
    until: Timestamp,
}

/// Files that belong together.
struct Segment {
    after: Timestamp,
    reached: Timestamp,
    files: Vec<String>,
}

/// How far back and forth an archive reaches from a moment.
#[derive(Debug)]
struct Reach {
    /// All is there up to here.
    reached: Timestamp,
    segments: Vec<Vec<String>>,
    /// What is wrong with files that might have told more.
    damages: Vec<String>,
}

impl Reach {
    /// From a moment on, and no further than needed.
    async fn find(target: &Target, keyspace: (&str, u32), since: Timestamp, until: Timestamp) -> Result<Self> {
        let (segments, damages) = segments(target, keyspace, since).await?;
        let (mut reached, mut wanted, mut before) = (since, Vec::new(), None);
        for segment in segments {
            if reached >= until {
                break;
            }
            if segment.reached <= reached {
                before = Some(segment.files);
            } else if segment.after <= reached {
                reached = segment.reached;
                wanted.push(segment.files);
            }
        }
        // While its end was written down, some changes of the time after it came already.
        Ok(Self { reached, segments: before.into_iter().chain(wanted).collect(), damages })
    }
}

impl Archived {
    /// Up to which moment all is there that was committed after another one; None if nothing is.
    ///
    /// # Errors
    /// If files are damaged without which it would reach further.
    pub(crate) async fn reach(target: &Target, keyspace: (&str, u32), since: Timestamp) -> Result<Option<Timestamp>> {
        let reach = Reach::find(target, keyspace, since, Timestamp(u64::MAX)).await?;
        if !reach.damages.is_empty() {
            return Err(BackupError::Damaged { damages: reach.damages });
        }
        Ok((reach.reached > since).then_some(reach.reached))
    }

    /// Finds all that was committed after the first moment and up to the second, and checks it.
    pub(crate) async fn find(
        files: Files<'_>,
        (name, keyspace): (&str, (&str, u32)),
        (since, until): (Timestamp, Timestamp),
    ) -> Result<Self> {
        let Reach { reached, segments, damages } = Reach::find(files.target, keyspace, since, until).await?;
        if reached < until {
            let why = format!("the archive of keyspace {name} is whole only up to {}", moment(reached));
            return Err(match (damages.is_empty(), reached > since) {
                (false, _) => BackupError::Damaged { damages: damages.into_iter().chain([why]).collect() },
                (true, true) => BackupError::refused(
                    why,
                    "it follows the cluster within seconds; --at latest restores what there is",
                ),
                (true, false) => BackupError::refused(
                    format!("nothing was archived of keyspace {name} after the last backup before that moment"),
                    "that takes a retention and `kvctl backup archive`; --only names other keyspaces, and without --at the backup itself is restored",
                ),
            });
        }
        let archived = Self { segments, since, until };
        for file in archived.segments.iter().flatten() {
            files.read(file).await?;
        }
        Ok(archived)
    }

    pub(crate) async fn write(&self, files: Files<'_>, writer: &Writer<'_>) -> Result<Written> {
        let mut written = Written::default();
        for names in self.segments.iter().rev() {
            written.add(writer.write(self.last(files, names).await?.into_values().map(Ok), false).await?);
        }
        Ok(written)
    }

    /// Of each key that files tell of what it was last, so that all can be written at once.
    async fn last(&self, files: Files<'_>, names: &[String]) -> Result<BTreeMap<Bytes, Entry>> {
        let mut last: BTreeMap<Bytes, Entry> = BTreeMap::new();
        for name in names {
            for entry in files.read(name).await?.entries() {
                let entry = entry?;
                if (self.since.0 + 1..=self.until.0).contains(&entry.version) {
                    last.insert(entry.key.clone(), entry);
                }
            }
        }
        Ok(last)
    }
}

/// A moment that is whole, for people.
fn moment(at: Timestamp) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.millis().saturating_sub(1)))
}

/// Those that were finished and may hold something from after a moment, in their order; and what is wrong with others.
async fn segments(target: &Target, keyspace: (&str, u32), since: Timestamp) -> Result<(Vec<Segment>, Vec<String>)> {
    let files = target.files(&folder(keyspace)).await?;
    let from = needed_from(files.iter().map(|file| file.name.as_str()), since);
    let (mut segments, mut damaged, mut open) = (Vec::new(), Vec::new(), Vec::<String>::new());
    for File { name, .. } in files {
        let Some(after) = begins_after(&name).filter(|after| *after >= from) else { continue };
        if open.last().is_some_and(|last| row(last) != row(&name)) {
            // Whoever wrote these did not come to their end.
            open.clear();
        }
        match target.read_end(&name).await? {
            None => damaged.push(format!("{name} is cut short or was changed")),
            Some(end) => {
                open.push(name);
                if end.reached > 0 {
                    segments.push(Segment { after, reached: Timestamp(end.reached), files: std::mem::take(&mut open) });
                }
            }
        }
    }
    Ok((segments, damaged))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::part::PartWriter;

    const KEYSPACE: (&str, u32) = ("c", 2);

    /// A file with the versions of a key, under a name that says after which moment it begins.
    async fn archived(target: &Target, name: &str, versions: &[u64], reached: u64) {
        let mut writer = PartWriter::new();
        for version in versions {
            writer.push(&Entry { key: "a".into(), version: *version, ..Entry::default() });
        }
        let (file, _) = writer.finish_at(Bytes::new(), Timestamp(reached));
        target.write(&format!("{}/{name}", folder(KEYSPACE)), file).await.unwrap();
    }

    #[tokio::test]
    async fn a_moment_has_all_that_came_since_the_backup_whichever_file_it_lies_in() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        // While its end was written down, a change of the time after it came.
        archived(&target, "00000000000000000010-aa-0001", &[12, 18, 22], 20).await;
        archived(&target, "00000000000000000020-aa-0001", &[25], 0).await;
        archived(&target, "00000000000000000020-aa-0002", &[28], 30).await;
        // Another one archived as well, and was ended.
        archived(&target, "00000000000000000024-bb-0001", &[25], 0).await;
        let found = async |since, until| {
            let between = (Timestamp(since), Timestamp(until));
            let plain = Files { target: &target, opener: None };
            let archived = Archived::find(plain, ("k", KEYSPACE), between).await.map_err(|error| error.to_string())?;
            let mut versions = Vec::new();
            for files in &archived.segments {
                versions.extend(archived.last(plain, files).await.unwrap().into_values().map(|entry| entry.version));
            }
            Ok::<_, String>(versions)
        };
        assert_eq!(found(21, 30).await.unwrap(), [22, 28]);
        assert_eq!(found(21, 26).await.unwrap(), [22, 25]);
        assert_eq!(found(11, 19).await.unwrap(), [18]);
        assert!(found(21, 31).await.unwrap_err().contains("whole only up to"));
        assert!(found(5, 30).await.unwrap_err().contains("nothing was archived"), "there is a gap");
        assert_eq!(Archived::reach(&target, KEYSPACE, Timestamp(11)).await.unwrap(), Some(Timestamp(30)));
        assert_eq!(Archived::reach(&target, KEYSPACE, Timestamp(5)).await.unwrap(), None);
        std::fs::write(dir.path().join("archive/c/2/00000000000000000020-aa-0002"), "torn").unwrap();
        let damaged = found(15, 30).await.unwrap_err();
        assert!(damaged.contains("aa-0002 is cut short"), "{damaged}");
        assert_eq!(found(11, 19).await.unwrap(), [18], "a damaged file harms no moment that does without it");
    }
}
