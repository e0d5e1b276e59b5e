//! Full backups: scans the key ranges of a snapshot in parallel, and writes each range to a sequence of files. A
//! resumed backup continues from the cursor in the footer of each range's last file.
//!
//! Not here: choosing the ranges (`create`); incremental backups (`changes`); compressing and writing (`pipeline`).

use std::cell::Cell;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::bulk::Limiter;
use kv_client::latest::data::KeyValue;
use kv_client::{Cursor, Keyspace, ServiceError, Snapshot};
use kv_proto::key_range::KeyRange;
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::timestamp::now_ms;

use crate::encryption::WriteKeys;
use crate::error::{BackupError, Result};
use crate::key_counts::is_user_key;
use crate::listing::file;
use crate::part::{Entry, IS_LEASE};
use crate::pipeline::{CopiedPart, Next, Pipeline, listed};
use crate::plan::{Plan, PlannedKeyspace};
use crate::progress::Progress;
use crate::target::Target;

/// Ranges lie on different nodes, and one range's file is written while others are read.
const CONCURRENT_RANGES: usize = 4;

/// The batches that may wait to be compressed, divided among the concurrent ranges. Each holds up to about 3 MiB.
const QUEUED_BATCHES: usize = 4;

const _: () = assert!(QUEUED_BATCHES >= CONCURRENT_RANGES, "each range can queue a batch");

/// A page has one entry for each this many bytes per second of the rate limit: 20 ms of entries of 1 KiB.
const RATE_PER_PAGE_ENTRY: u64 = 50 << 10;

/// Reading a page takes about as much CPU time as a write lasts, so a write that waits for one is barely delayed.
pub(crate) const PAGE_ENTRIES: usize = 500;

/// Copies one keyspace into a backup.
pub(crate) struct KeyspaceCopier<'a> {
    pub(crate) target: &'a Target,
    pub(crate) plan: &'a Plan,
    pub(crate) planned: &'a PlannedKeyspace,
    pub(crate) keyspace: Keyspace,
    pub(crate) limiter: Limiter,
    pub(crate) keys: &'a WriteKeys,
    pub(crate) progress: &'a Progress,
    /// The users' keys that were copied. None after a resume, because files record only their number of rows.
    pub(crate) user_keys: Cell<Option<u64>>,
}

impl KeyspaceCopier<'_> {
    /// Copies all keys as of the backup's timestamp.
    pub(crate) async fn all(&self) -> Result<Vec<CopiedPart>> {
        let ranges = stream::iter(self.planned.ranges.iter().enumerate());
        let copies =
            ranges.map(|(number, range)| async move { self.range(number, range.restore(&self.keys.key_names)?).await });
        let copied: Vec<_> = copies.buffered(CONCURRENT_RANGES).try_collect().await?;
        Ok(copied.into_iter().flatten().collect())
    }

    fn name(&self, range: usize, part: usize) -> String {
        format!("parts/{}/{range:05}-{part:06}", self.planned.keyspace_id)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        self.keyspace.as_of(self.plan.at())
    }

    async fn range(&self, number: usize, range: KeyRange) -> Result<Vec<CopiedPart>> {
        let mut copied = self.copied(number).await?;
        let mut cursor = match copied.last() {
            Some((_, end)) if end.next.is_empty() => return Ok(copied),
            Some((_, end)) => Some(Cursor::from_bytes(self.keys.key_names.decrypt(&end.next)?)),
            None => None,
        };
        let scan = self.snapshot().scan().within(range);
        let entries_max = page_entries(self.progress.bytes_per_second());
        let read = async || -> Result<(Vec<Entry>, Next)> {
            let page = self.limiter.read_page(&scan, entries_max, cursor.take()).await;
            let (entries, next) = page.map_err(|error| self.failed(error))?;
            let now_ms = now_ms();
            let entries: Vec<Entry> = entries.into_iter().map(|entry| stored_entry(entry, now_ms)).collect();
            self.count_user_keys(&entries);
            cursor.clone_from(&next);
            Ok((entries, if next.is_some() { Next::Page(next) } else { Next::End }))
        };
        let first = copied.len();
        let pipeline = self.pipeline(self.planned.ranges.len());
        copied.extend(pipeline.run(read, |part| self.name(number, first + part)).await?);
        Ok(copied)
    }

    /// Returns the files of a range that an earlier attempt has written.
    async fn copied(&self, number: usize) -> Result<Vec<CopiedPart>> {
        let mut copied = Vec::new();
        loop {
            let name = self.name(number, copied.len());
            let end = self.target.read_footer(&file(&self.plan.id, &name)).await?;
            let Some(end) = end else { return Ok(copied) };
            self.progress.add(end.entries, end.bytes);
            self.user_keys.set(None);
            copied.push((listed(&name, &end), end));
        }
    }

    /// Creates the pipeline for one of the keyspace's sequences of files.
    pub(crate) fn pipeline(&self, sequences: usize) -> Pipeline<'_> {
        Pipeline {
            target: self.target,
            backup_id: &self.plan.id,
            data_key: self.keys.data_key.as_ref(),
            key_names: &self.keys.key_names,
            progress: self.progress,
            queued_batches: QUEUED_BATCHES / sequences.clamp(1, CONCURRENT_RANGES),
        }
    }

    pub(crate) fn count_user_keys(&self, entries: &[Entry]) {
        let is_redis = self.planned.settings.holds_redis_rows(&self.planned.name);
        let added = entries.iter().filter(|entry| is_user_key(entry, is_redis)).count() as u64;
        self.user_keys.set(self.user_keys.get().map(|keys| keys + added));
    }

    pub(crate) fn failed(&self, error: kv_client::Error) -> BackupError {
        if matches!(error.service(), Some(ServiceError::SnapshotUnavailable { .. })) {
            return BackupError::TooSlow(self.plan.at());
        }
        BackupError::cluster(format!("read keyspace {}", self.planned.name), error)
    }
}

/// Returns the most entries of a page. A high rate limit asks for speed, and large pages save round trips and seeks.
fn page_entries(bytes_per_second: Option<u64>) -> usize {
    let entries = bytes_per_second.unwrap_or(0) / RATE_PER_PAGE_ENTRY;
    usize::try_from(entries).unwrap_or(usize::MAX).clamp(PAGE_ENTRIES, PAGE_ENTRIES_MAX)
}

/// Converts an entry to its stored form. The expiry is absolute, so it does not depend on when the entry is restored.
pub(crate) fn stored_entry(entry: KeyValue, now_ms: u64) -> Entry {
    Entry {
        version: entry.commit_timestamp,
        expires_ms: entry.expiry_time_ms(now_ms).unwrap_or(0),
        lease_id: if entry.lease_owner.is_some() { IS_LEASE } else { entry.lease_id },
        deleted: false,
        create_revision: entry.etcd.map_or(0, |etcd| etcd.create_revision),
        etcd_version: entry.etcd.map_or(0, |etcd| etcd.version),
        key: entry.key,
        value: entry.value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_high_rate_limit_gives_large_pages() {
        let rates = [None, Some(20 << 20), Some(100 << 20), Some(10 << 30)];
        assert_eq!(rates.map(page_entries), [PAGE_ENTRIES, PAGE_ENTRIES, 2048, PAGE_ENTRIES_MAX]);
    }
}
