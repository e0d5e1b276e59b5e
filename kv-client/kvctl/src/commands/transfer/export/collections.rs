//! Exports large Redis collections completely. Such a value is stored as a head row, an owner row and pages, and the
//! export follows each head with its other rows.
//!
//! A Redis database's other internal rows are omitted. Any other keyspace is exported row by row, but may be a database
//! that an older build renamed, so a partial export of it also includes the pages of its heads.
//!
//! Invariants: no row is exported twice.
//!
//! Not here: reassembling the values (`import::collections`).

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::try_join_all;
use kv_backup::redis_values::{PageReader, READERS_MAX};
use kv_client::latest::bulk::Limiter;
use kv_client::{Consistency, Keyspace};
use kv_proto::redis_rows::{PagedHead, user_key};
use kv_proto::reserved_keys::{Copied, Row};

use super::writer::ExportEntry;

/// The keys that an export is limited to. Empty fields do not limit it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) prefix: Bytes,
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Selection {
    fn contains(&self, key: &Bytes) -> bool {
        key.starts_with(&self.prefix) && *key >= self.start && (self.end.is_empty() || *key < self.end)
    }
}

/// Reads the pages of the heads that an export's scan finds.
pub(super) struct Collections {
    keyspace: Keyspace,
    limiter: Limiter,
    at: Consistency,
    selection: Selection,
    holds_redis_rows: bool,
    /// Heads whose pages are still to be read, by the keys of their rows.
    heads: VecDeque<(Bytes, PagedHead)>,
    readers: VecDeque<(Bytes, PageReader)>,
    /// The Redis keys whose pages are missing.
    pub(super) damaged: Vec<Bytes>,
}

impl Collections {
    /// `at` is the consistency of the scan.
    pub(super) fn new(keyspace: Keyspace, holds_redis_rows: bool, at: Consistency, selection: Selection) -> Self {
        let heads = VecDeque::new();
        let readers = VecDeque::new();
        let limiter = Limiter::for_keyspace(&keyspace);
        Self { keyspace, limiter, at, selection, holds_redis_rows, heads, readers, damaged: Vec::new() }
    }

    /// Removes a database's internal rows from a page of the scan, and queues the heads for [`Collections::next_rows`].
    pub(super) fn sift(&mut self, entries: &mut Vec<ExportEntry>) {
        if self.holds_redis_rows {
            entries.retain(|entry| Row::named(&entry.key).class(true).handling().copied != Copied::WithValue);
        } else if self.selection == Selection::default() {
            return;
        }
        let heads = entries.iter().filter_map(|entry| Some((entry.key.clone(), PagedHead::parse(&entry.value)?)));
        self.heads.extend(heads.filter(|(row, _)| user_key(row).is_some()));
    }

    /// Returns the next rows of the queued heads; None once all were returned.
    pub(super) async fn next_rows(&mut self) -> kv_client::Result<Option<Vec<ExportEntry>>> {
        loop {
            let Some((row, mut reader)) = self.readers.pop_front() else {
                if self.heads.is_empty() {
                    return Ok(None);
                }
                self.open_readers().await?;
                continue;
            };
            if let Some(mut rows) = reader.next_rows().await? {
                self.readers.push_front((row, reader));
                rows.retain(|entry| self.holds_redis_rows || !self.selection.contains(&entry.key));
                return Ok(Some(rows.into_iter().map(|entry| ExportEntry::new(entry, None)).collect()));
            }
            if !reader.is_complete() {
                self.damaged.extend(user_key(&row));
            }
        }
    }

    async fn open_readers(&mut self) -> kv_client::Result<()> {
        let heads: Vec<_> = self.heads.drain(..self.heads.len().min(READERS_MAX)).collect();
        let opening =
            heads.iter().map(|(row, head)| PageReader::open(&self.limiter, &self.keyspace, self.at, row, head));
        let readers = try_join_all(opening).await?;
        for ((row, _), reader) in heads.into_iter().zip(readers) {
            match reader {
                Some(reader) => self.readers.push_back((row, reader)),
                None if self.holds_redis_rows => self.damaged.extend(user_key(&row)),
                // In another keyspace it is an ordinary value that looks like a head.
                None => {}
            }
        }
        Ok(())
    }
}
