//! Continuously archives the changes of one keyspace, for point-in-time recovery between backups.
//!
//! ```text
//! TARGET/archive/CLUSTER/KEYSPACE ID/00117824909432193024-7d01ac35-0001
//! ```
//!
//! The archive is a series of *segments*, each of one or more files. A file's name consists of the timestamp after
//! which its segment begins, the writer's ID, and the file's number in the segment. The footer of a segment's last file
//! has the timestamp up to which the archive is complete.
//!
//! Invariants:
//! - no transaction that committed up to the end of a segment first appears in a later segment;
//! - several archivers may run at once, because no writer's segments depend on a concurrent writer's.
//!
//! Not here: restoring archived changes (`forward`).

use std::cell::RefCell;
use std::time::Duration;

use kv_client::latest::changefeed::{ChangeFeed, Resolved, barrier_timestamp};
use kv_client::{Admin, Keyspace, Timestamp, WatchPosition};
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::copy::stored_entry;
use crate::encryption::{WriteKeys, find_encrypting_tenant};
use crate::error::{BackupError, ErrorContext as _, Result, keyspace_not_found};
use crate::newest::NewestBackups;
use crate::part::{Entry, PartWriter};
use crate::plan::position;
use crate::record::{ARCHIVE, ArchiveId, Record};
use crate::rounds::Rounds;
use crate::target::Target;

/// How often the archiver checks whether its segment can end.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many earlier segment starts a restore looks at. A segment may hold changes from after its end, and segments may
/// have been written concurrently or abandoned.
const LOOKBACK_SEGMENTS: usize = 4;

/// Returns the directory of a keyspace's archive.
pub(crate) fn directory(ArchiveId { cluster_id, keyspace_id }: ArchiveId<'_>) -> String {
    format!("{ARCHIVE}/{cluster_id}/{keyspace_id}")
}

/// Returns the part of a file name that all files of a segment share.
pub(crate) fn segment_prefix(name: &str) -> &str {
    name.rsplit_once('-').map_or(name, |(segment_prefix, _)| segment_prefix)
}

/// The number of a file within its segment.
pub(crate) fn number(name: &str) -> Option<usize> {
    name.rsplit_once('-')?.1.parse().ok()
}

/// Returns the timestamp after which a file's segment begins.
pub(crate) fn begins_after(name: &str) -> Option<Timestamp> {
    let (_, name) = name.rsplit_once('/')?;
    name.split_once('-')?.0.parse().ok().map(Timestamp)
}

/// Returns the start of the oldest segment that may hold changes after `since`. The names must be sorted.
pub(crate) fn needed_from<'f>(names: impl DoubleEndedIterator<Item = &'f str>, since: Timestamp) -> Timestamp {
    let mut begins: Vec<_> = names.rev().filter_map(begins_after).filter(|begin| *begin <= since).collect();
    begins.dedup();
    begins.get(LOOKBACK_SEGMENTS).or(begins.last()).copied().unwrap_or_default()
}

/// Copies the changes of one keyspace.
#[derive(Debug)]
pub(crate) struct Archive {
    target: Target,
    keyspace: Keyspace,
    cluster_id: String,
    keyspace_id: u32,
    /// The record to write if the archive has none for the keyspace yet.
    record: Record,
    directory: String,
    /// A random ID that keeps the files of concurrent archivers apart.
    writer: u32,
}

/// A progress report from the archive of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentEvent {
    /// Every point in time up to this one can be restored, back to the first backup after the last gap.
    Reached(Timestamp),
    /// No backup leads up to the changes after this timestamp: restoring them takes a new backup.
    Gap(Timestamp),
}

/// The point from which archiving resumes.
struct ResumePoint {
    reached: Timestamp,
    position: WatchPosition,
}

/// A file of this archiver.
#[derive(Clone, Copy, Debug)]
struct FileId {
    /// The timestamp after which the file's segment begins.
    after: Timestamp,
    /// The file's number in its segment, from 1. The only file of a segment without changes has the number 0.
    number: usize,
}

impl Archive {
    /// Creates the archive of a keyspace, which must have a retention period.
    #[must_use]
    pub(crate) fn new(target: &Target, keyspace: Keyspace, id: ArchiveId<'_>, record: Record) -> Self {
        Self {
            target: target.clone(),
            keyspace,
            cluster_id: id.cluster_id.to_owned(),
            keyspace_id: id.keyspace_id,
            record,
            directory: directory(id),
            writer: rand::random(),
        }
    }

    fn id(&self) -> ArchiveId<'_> {
        ArchiveId { cluster_id: &self.cluster_id, keyspace_id: self.keyspace_id }
    }

    /// Writes segments and reports its progress. Returns `Ok` if it must be called again with new keys: the segment
    /// in progress is then abandoned, so that no change after `encrypt_at_rest` was turned on is stored in plaintext.
    ///
    /// # Errors
    /// If the cluster or the target fails. Another call resumes at the same position, unless the cluster has compacted
    /// it.
    pub(crate) async fn follow(
        &self,
        rounds: &RefCell<Rounds>,
        backups: &NewestBackups,
        report: impl Fn(SegmentEvent),
    ) -> Result<()> {
        let admin = Admin::of(&self.keyspace).latest();
        let tenant = find_encrypting_tenant(&admin, self.keyspace.name(), self.keyspace_id).await?;
        let keys = WriteKeys::create(&admin, tenant.as_deref()).await?;
        let newest = backups.read(&self.target, self.id()).await?;
        let continuous_since = self.continuous_since().await?;
        let last = self.last(&keys).await?;
        // The previous archiver may have stopped before the backup that it asked for was made.
        if let Some(last) = &last
            && newest.at.is_none_or(|at| at.0 < continuous_since)
        {
            report(SegmentEvent::Gap(last.reached));
        }
        let backed_up = match newest.position {
            Some((reached, text)) => {
                position(Some(&text), &keys.key_names)?.map(|position| ResumePoint { reached, position })
            }
            None => None,
        };
        let mut known = [last, backed_up].into_iter().flatten();
        loop {
            let from = match known.next() {
                Some(last) => last,
                None => self.begin(&keys, &report).await?,
            };
            match self.copy(from, &keys, rounds, &report).await {
                // The position is compacted, so the next segment will not connect to the previous one.
                Err(BackupError::Cluster { error, .. }) if error.is_position_collected() => {}
                ended => return ended,
            }
        }
    }

    async fn copy(
        &self,
        from: ResumePoint,
        keys: &WriteKeys,
        rounds: &RefCell<Rounds>,
        report: &impl Fn(SegmentEvent),
    ) -> Result<()> {
        let admin = Admin::of(&self.keyspace).latest();
        let key = keys.data_key.as_ref();
        let mut feed = ChangeFeed::open(self.keyspace.clone(), from.position).await.doing(|| self.doing())?;
        let mut after = from.reached;
        // A segment must end after all changes of earlier segments, since a restore looks back by one segment only.
        let mut floor = self.now().await?;
        // The newest change so far, and how far the archive is complete. Changes beyond that are written but not yet
        // restorable.
        let mut newest = Timestamp(0);
        let mut reached = after;
        loop {
            let mut writer = PartWriter::named(&self.name(FileId { after, number: 1 }), key);
            let mut number = 1;
            let mut open_round = None;
            loop {
                let polled = feed.poll(FEED_POLL_INTERVAL, |changes| {
                    let now_ms = now_ms();
                    for change in changes {
                        let entry = change.entry.unwrap_or_default();
                        newest = newest.max(Timestamp(entry.commit_timestamp));
                        writer.push(&Entry { deleted: change.deleted, ..stored_entry(entry, now_ms) });
                    }
                });
                polled.await.doing(|| self.doing())?;
                if writer.is_full() {
                    if !keys.are_current(&admin).await? {
                        return Ok(());
                    }
                    let next = PartWriter::named(&self.name(FileId { after, number: number + 1 }), key);
                    let full = std::mem::replace(&mut writer, next);
                    self.close(keys, full, FileId { after, number }, Timestamp(0), &WatchPosition::default()).await?;
                    number += 1;
                }
                let is_idle = writer.is_empty() && number == 1;
                if open_round.is_none() {
                    open_round =
                        rounds.borrow_mut().poll_open(self.keyspace_id, !is_idle || newest > reached, Instant::now());
                }
                let Some(round) = open_round else { continue };
                if !feed.has_barrier() {
                    feed.set_barrier().await.doing(|| self.doing())?;
                }
                // The segment stores every delivered change, so the next one resumes at the feed's current position.
                let Some(Resolved { timestamp: own, .. }) = feed.resolved() else { continue };
                let Some(common) = rounds.borrow_mut().poll_end(self.keyspace_id, round, own, Instant::now()) else {
                    continue;
                };
                let at = if common > floor { common } else { own };
                if !keys.are_current(&admin).await? {
                    return Ok(());
                }
                if is_idle {
                    // An idle keyspace overwrites one empty file with a later timestamp each time.
                    let file = FileId { after, number: 0 };
                    let writer = PartWriter::named(&self.name(file), key);
                    self.close(keys, writer, file, at, &feed.position()).await?;
                } else {
                    self.close(keys, writer, FileId { after, number }, at, &feed.position()).await?;
                    after = at;
                }
                feed.clear_barrier();
                reached = at;
                floor = newest.max(at);
                report(SegmentEvent::Reached(at));
                break;
            }
        }
    }

    /// Returns where the last gap ends, and records the keyspace if the archive does not know it yet.
    async fn continuous_since(&self) -> Result<u64> {
        match Record::read(&self.target, self.id()).await? {
            Some(record) => Ok(record.continuous_since),
            None => self.record.write(&self.target, self.id()).await.map(|()| 0),
        }
    }

    fn doing(&self) -> String {
        format!("read the changes of keyspace {}", self.keyspace.name())
    }

    async fn now(&self) -> Result<Timestamp> {
        barrier_timestamp(&self.keyspace).await.doing(|| self.doing())
    }

    /// Starts archiving at the current time, and records and reports the gap before it.
    async fn begin(&self, keys: &WriteKeys, report: &impl Fn(SegmentEvent)) -> Result<ResumePoint> {
        let position = self.keyspace.watch().keys_only().await.doing(|| self.doing())?.position();
        self.check_not_recreated().await.doing(|| self.doing())?;
        let reached = self.now().await?;
        let record = Record { continuous_since: reached.0, ..self.record.clone() };
        record.write(&self.target, self.id()).await?;
        let file = FileId { after: reached, number: 0 };
        let writer = PartWriter::named(&self.name(file), keys.data_key.as_ref());
        self.close(keys, writer, file, reached, &position).await?;
        report(SegmentEvent::Gap(reached));
        Ok(ResumePoint { reached, position })
    }

    /// A new keyspace of the same name also refuses the archive's position, but its changes belong in another
    /// directory.
    async fn check_not_recreated(&self) -> kv_client::Result<()> {
        if self.keyspace.routes().await?.keyspace().0 == self.keyspace_id {
            return Ok(());
        }
        Err(keyspace_not_found(self.keyspace.name()))
    }

    /// Returns the end of the last complete segment.
    async fn last(&self, keys: &WriteKeys) -> Result<Option<ResumePoint>> {
        for file in self.target.files(&self.directory).await?.iter().rev() {
            let Some(end) = self.target.read_footer(&file.name).await?.filter(|end| end.reached > 0) else { continue };
            if let Some(position) = WatchPosition::from_bytes(keys.key_names.decrypt(&end.next)?) {
                return Ok(Some(ResumePoint { reached: Timestamp(end.reached), position }));
            }
        }
        Ok(None)
    }

    fn name(&self, FileId { after, number }: FileId) -> String {
        format!("{}/{:020}-{:08x}-{number:04}", self.directory, after.0, self.writer)
    }

    /// Finishes and stores a file. The writer must have been created with the same file name.
    async fn close(
        &self,
        keys: &WriteKeys,
        writer: PartWriter,
        file: FileId,
        reached: Timestamp,
        position: &WatchPosition,
    ) -> Result<()> {
        let (bytes, _) = writer.finish_at(keys.key_names.encrypt(&position.to_bytes()), reached);
        self.target.write(&self.name(file), bytes).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_point_needs_few_archive_files_from_before_it() {
        let names: Vec<_> = (1..=20)
            .flat_map(|segment_prefix| {
                (0..2).map(move |n| format!("archive/c/2/{:020}-ab-{n:04}", segment_prefix * 10))
            })
            .collect();
        let from = |since| needed_from(names.iter().map(String::as_str), Timestamp(since)).0;
        assert_eq!([from(5), from(10), from(49), from(105), from(1000)], [0, 10, 10, 60, 160]);
    }
}
