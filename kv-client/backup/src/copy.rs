//! Full backups: scans the key ranges of a snapshot in parallel, and writes each range to a sequence of files. A
//! resumed backup continues from the cursor in the footer of each range's last file.
//!
//! Not here: choosing the ranges (`create`); incremental backups (`changes`).

use std::cell::Cell;

use bytes::Bytes;
use futures::future::try_join;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::bulk::Limiter;
use kv_client::latest::data::KeyValue;
use kv_client::{Cursor, Keyspace, Snapshot};
use kv_proto::key_range::KeyRange;
use kv_proto::redis_rows::database;
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::encryption::WriteKeys;
use crate::error::{BackupError, Result};
use crate::key_counts::is_user_key;
use crate::listing::file;
use crate::manifest::PartListing;
use crate::part::{Entry, Footer, IS_LEASE, PartWriter};
use crate::plan::{Plan, PlannedKeyspace};
use crate::progress::Progress;
use crate::target::Target;

/// Ranges lie on different nodes, and one range's file is written while others are read.
const CONCURRENT_RANGES: usize = 4;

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

/// A written file's manifest entry and footer.
pub(crate) type CopiedPart = (PartListing, Footer);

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
        let mut cursor = copied.last().map(|(_, end)| end.next.clone());
        if cursor.as_ref().is_some_and(Bytes::is_empty) {
            return Ok(copied);
        }
        let mut name = self.name(number, copied.len());
        let mut part = self.read(&name, &range, cursor.take()).await?;
        loop {
            let (bytes, end) = part;
            let next = end.next.clone();
            copied.push((listed(&name, &end), end));
            let next_name = self.name(number, copied.len());
            let whole_name = file(&self.plan.id, &name);
            let write = self.target.write(&whole_name, bytes);
            if next.is_empty() {
                write.await?;
                return Ok(copied);
            }
            part = try_join(write, self.read(&next_name, &range, Some(next))).await?.1;
            name = next_name;
        }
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

    /// Creates the writer for a file of this backup.
    pub(crate) fn writer(&self, name: &str) -> PartWriter {
        PartWriter::named(&file(&self.plan.id, name), self.keys.data_key.as_ref())
    }

    /// Adds an entry to a file, and counts it if it is a user's key.
    pub(crate) fn push(&self, writer: &mut PartWriter, entry: &Entry) {
        if is_user_key(entry, database(&self.planned.name).is_some()) {
            self.user_keys.set(self.user_keys.get().map(|keys| keys + 1));
        }
        writer.push(entry);
    }

    async fn read(&self, name: &str, range: &KeyRange, cursor: Option<Bytes>) -> Result<(Bytes, Footer)> {
        let mut writer = self.writer(name);
        let mut cursor = cursor.map(|stored| self.keys.key_names.decrypt(&stored)).transpose()?.map(Cursor::from_bytes);
        let scan = self.snapshot().scan().within(range.clone());
        loop {
            let begun = Instant::now();
            let page = self.limiter.read_page(&scan, PAGE_ENTRIES, cursor).await;
            let (entries, next) = page.map_err(|error| self.failed(error))?;
            let now_ms = now_ms();
            let mut bytes = 0;
            for entry in &entries {
                let entry = stored_entry(entry, now_ms);
                bytes += entry.bytes() as u64;
                self.push(&mut writer, &entry);
            }
            self.progress.add(entries.len() as u64, bytes);
            self.progress.rest(bytes, begun).await;
            match next {
                Some(next) if !writer.is_full() => cursor = Some(next),
                next => {
                    let next = next.map_or_else(Bytes::new, |next| self.keys.key_names.encrypt(next.as_bytes()));
                    return Ok(writer.finish(next));
                }
            }
        }
    }

    pub(crate) fn failed(&self, error: kv_client::Error) -> BackupError {
        if error.service().is_some_and(|error| error.reason() == "SNAPSHOT_UNAVAILABLE") {
            return BackupError::TooSlow(self.plan.at());
        }
        BackupError::cluster(format!("read keyspace {}", self.planned.name), error)
    }
}

pub(crate) fn listed(name: &str, end: &Footer) -> PartListing {
    PartListing { file: name.to_owned(), entries: end.entries, checksum: end.checksum }
}

/// Converts an entry to its stored form. The expiry is absolute, so it does not depend on when the entry is restored.
pub(crate) fn stored_entry(entry: &KeyValue, now_ms: u64) -> Entry {
    Entry {
        key: entry.key.clone(),
        value: entry.value.clone(),
        version: entry.commit_timestamp,
        expires_ms: entry.expiry_time_ms(now_ms).unwrap_or(0),
        lease_id: if entry.lease_owner.is_some() { IS_LEASE } else { entry.lease_id },
        deleted: false,
    }
}
