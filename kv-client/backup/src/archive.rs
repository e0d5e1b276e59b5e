//! Copies every change as it is committed, so that any moment can be restored, and not only those of backups.
//!
//! ```text
//! TARGET/archive/CLUSTER/KEYSPACE ID/00117824909432193024-7d01ac35-0001     changes after this moment, in their order
//! ```
//!
//! A file's name has the moment that it begins after, who wrote it, and its number among those that belong together. The end of the last of
//! them has the moment up to which all is there.
//!
//! Invariants: what lies between a file's moments is whole: no transaction that committed there comes later. Several may archive at once: each
//! row of files is whole by itself.
//!
//! Not here: restoring it (forward).

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use kv_client::latest::changefeed::{ChangeFeed, Resolved, barrier_timestamp};
use kv_client::{Admin, Keyspace, Timestamp, WatchPosition};
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::cipher::DataKey;
use crate::copy::kept;
use crate::encryption::draw_for;
use crate::error::{BackupError, Doing as _, Result, keyspace_not_found};
use crate::newest::NewestBackups;
use crate::part::{Entry, PartWriter};
use crate::plan::from_text;
use crate::record::{ARCHIVE, Record};
use crate::rounds::Rounds;
use crate::target::Target;

/// Between two looks at how far the watch is, while nothing comes.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A row may hold some changes of the moments after it, and several may have been written at once, or given up.
const ROWS_BEFORE: usize = 4;

/// The files of a keyspace.
pub(crate) fn folder((cluster_id, keyspace_id): (&str, u32)) -> String {
    format!("{ARCHIVE}/{cluster_id}/{keyspace_id}")
}

/// Files that belong together have this in common.
pub(crate) fn row(name: &str) -> &str {
    name.rsplit_once('-').map_or(name, |(row, _)| row)
}

/// The number of a file within its segment.
pub(crate) fn number(name: &str) -> Option<usize> {
    name.rsplit_once('-')?.1.parse().ok()
}

/// The moment that a file begins after.
pub(crate) fn begins_after(name: &str) -> Option<Timestamp> {
    let (_, name) = name.rsplit_once('/')?;
    name.split_once('-')?.0.parse().ok().map(Timestamp)
}

/// Files are left alone that begin before this: by their names, which are in order, nothing in them was committed after a moment.
pub(crate) fn needed_from<'f>(names: impl DoubleEndedIterator<Item = &'f str>, moment: Timestamp) -> Timestamp {
    let mut begins: Vec<_> = names.rev().filter_map(begins_after).filter(|begin| *begin <= moment).collect();
    begins.dedup();
    begins.get(ROWS_BEFORE).or(begins.last()).copied().unwrap_or_default()
}

/// Copies the changes of one keyspace.
#[derive(Debug)]
pub(crate) struct Archive {
    target: Target,
    keyspace: Keyspace,
    /// The cluster, and the keyspace in it.
    ids: (String, u32),
    /// What to record of the keyspace if the archive has no record yet.
    record: Record,
    folder: String,
    /// Drawn at random.
    writer: u32,
}

/// What there is to tell of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum News {
    /// Every moment up to here can be restored, as far back as there is a backup since the last gap.
    Reached(Timestamp),
    /// No backup leads up to the changes after this timestamp: restoring them takes a new backup.
    Gap(Timestamp),
}

/// Where an archive goes on.
struct Last {
    reached: Timestamp,
    position: WatchPosition,
}

impl Archive {
    /// Of a keyspace with retention.
    #[must_use]
    pub(crate) fn new(
        target: &Target,
        keyspace: Keyspace,
        (cluster_id, keyspace_id): (&str, u32),
        record: Record,
    ) -> Self {
        let folder = folder((cluster_id, keyspace_id));
        let ids = (cluster_id.to_owned(), keyspace_id);
        Self { target: target.clone(), keyspace, ids, record, folder, writer: rand::random() }
    }

    /// Writes what changed every so often, for ever; tells how far it is.
    ///
    /// # Errors
    /// If the cluster or the target fails. Called again it goes on where it was, as long as the cluster knows what changed since.
    pub(crate) async fn follow(
        &self,
        rounds: &RefCell<Rounds>,
        backups: &NewestBackups,
        told: impl Fn(News),
    ) -> Result<()> {
        let key = draw_for(&Admin::of(&self.keyspace).latest(), self.keyspace.name(), self.ids.1).await?;
        let newest = backups.read(&self.target, (&self.ids.0, self.ids.1)).await?;
        let continuous_since = self.continuous_since().await?;
        let last = self.last().await?;
        // The previous archiver may have stopped before the backup that it asked for was made.
        if let Some(last) = &last
            && newest.at.is_none_or(|at| at.0 < continuous_since)
        {
            told(News::Gap(last.reached));
        }
        let backed_up = newest.position.and_then(|(reached, position)| {
            Some(Last { reached, position: WatchPosition::from_bytes(from_text(&position)?)? })
        });
        let mut known = [last, backed_up].into_iter().flatten();
        loop {
            let from = match known.next() {
                Some(last) => last,
                None => self.begin(key.as_ref(), &told).await?,
            };
            match self.copy((from, key.as_ref()), rounds, &told).await {
                // The next row of files has no connection to this one.
                Err(BackupError::Cluster { error, .. }) if error.is_position_collected() => {}
                ended => return ended,
            }
        }
    }

    async fn copy(
        &self,
        (from, key): (Last, Option<&DataKey>),
        rounds: &RefCell<Rounds>,
        told: &impl Fn(News),
    ) -> Result<()> {
        let mut feed = ChangeFeed::open(self.keyspace.clone(), from.position).await.doing(|| self.doing())?;
        let mut after = from.reached;
        // A segment must end after all changes of earlier segments, since a restore looks back by one segment only.
        let mut floor = self.now().await?;
        // The newest change so far, and how far the archive is complete. Changes beyond that are written but not yet restorable.
        let mut newest = Timestamp(0);
        let mut reached = after;
        loop {
            let mut writer = PartWriter::named(&self.name((after, 1)), key);
            let mut number = 1;
            let mut open_round = None;
            loop {
                let polled = feed.poll(FEED_POLL_INTERVAL, |changes| {
                    let now_ms = now_ms();
                    for change in changes {
                        let entry = change.entry.unwrap_or_default();
                        newest = newest.max(Timestamp(entry.commit_timestamp));
                        writer.push(&Entry { deleted: change.deleted, ..kept(&entry, now_ms) });
                    }
                });
                polled.await.doing(|| self.doing())?;
                if writer.is_full() {
                    let next = PartWriter::named(&self.name((after, number + 1)), key);
                    let full = std::mem::replace(&mut writer, next);
                    self.close(full, (after, number), Timestamp(0), &WatchPosition::default()).await?;
                    number += 1;
                }
                let is_idle = writer.is_empty() && number == 1;
                if open_round.is_none() {
                    open_round =
                        rounds.borrow_mut().poll_open(self.ids.1, !is_idle || newest > reached, Instant::now());
                }
                let Some(round) = open_round else { continue };
                if !feed.has_barrier() {
                    feed.set_barrier().await.doing(|| self.doing())?;
                }
                // The segment stores every delivered change, so the next one resumes at the feed's current position.
                let Some(Resolved { timestamp: own, .. }) = feed.resolved() else { continue };
                let Some(common) = rounds.borrow_mut().poll_end(self.ids.1, round, own, Instant::now()) else {
                    continue;
                };
                let at = if common > floor { common } else { own };
                if is_idle {
                    // The same file says each time that nothing changed for longer.
                    let writer = PartWriter::named(&self.name((after, 0)), key);
                    self.close(writer, (after, 0), at, &feed.position()).await?;
                } else {
                    self.close(writer, (after, number), at, &feed.position()).await?;
                    after = at;
                }
                feed.clear_barrier();
                reached = at;
                floor = newest.max(at);
                told(News::Reached(at));
                break;
            }
        }
    }

    /// Returns where the last gap ends, and records the keyspace if the archive does not know it yet.
    async fn continuous_since(&self) -> Result<u64> {
        let ids = (self.ids.0.as_str(), self.ids.1);
        match Record::read(&self.target, ids).await? {
            Some(record) => Ok(record.continuous_since),
            None => self.record.write(&self.target, ids).await.map(|()| 0),
        }
    }

    fn doing(&self) -> String {
        format!("read what changes in keyspace {}", self.keyspace.name())
    }

    async fn now(&self) -> Result<Timestamp> {
        barrier_timestamp(&self.keyspace).await.doing(|| self.doing())
    }

    /// What changes from now on will be there.
    async fn begin(&self, key: Option<&DataKey>, told: &impl Fn(News)) -> Result<Last> {
        let position = self.keyspace.watch().keys_only().await.doing(|| self.doing())?.position();
        self.check_not_recreated().await.doing(|| self.doing())?;
        let reached = self.now().await?;
        let record = Record { continuous_since: reached.0, ..self.record.clone() };
        record.write(&self.target, (&self.ids.0, self.ids.1)).await?;
        let writer = PartWriter::named(&self.name((reached, 0)), key);
        self.close(writer, (reached, 0), reached, &position).await?;
        told(News::Gap(reached));
        Ok(Last { reached, position })
    }

    /// A new keyspace of the same name also refuses the archive's position, but its changes belong in another directory.
    async fn check_not_recreated(&self) -> kv_client::Result<()> {
        if self.keyspace.routes().await?.keyspace().0 == self.ids.1 {
            return Ok(());
        }
        Err(keyspace_not_found(self.keyspace.name()))
    }

    /// Up to where all is there.
    async fn last(&self) -> Result<Option<Last>> {
        for file in self.target.files(&self.folder).await?.iter().rev() {
            let Some(end) = self.target.read_end(&file.name).await?.filter(|end| end.reached > 0) else { continue };
            if let Some(position) = WatchPosition::from_bytes(end.next) {
                return Ok(Some(Last { reached: Timestamp(end.reached), position }));
            }
        }
        Ok(None)
    }

    fn name(&self, (after, number): (Timestamp, usize)) -> String {
        format!("{}/{:020}-{:08x}-{number:04}", self.folder, after.0, self.writer)
    }

    /// Writes a file that was begun under the same name.
    async fn close(
        &self,
        writer: PartWriter,
        at: (Timestamp, usize),
        reached: Timestamp,
        position: &WatchPosition,
    ) -> Result<()> {
        let (bytes, _) = writer.finish_at(Bytes::from(position.to_bytes()), reached);
        self.target.write(&self.name(at), bytes).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_needs_few_rows_from_before_it() {
        let names: Vec<_> =
            (1..=20).flat_map(|row| (0..2).map(move |n| format!("archive/c/2/{:020}-ab-{n:04}", row * 10))).collect();
        let from = |moment| needed_from(names.iter().map(String::as_str), Timestamp(moment)).0;
        assert_eq!([from(5), from(10), from(49), from(105), from(1000)], [0, 10, 10, 60, 160]);
    }
}
