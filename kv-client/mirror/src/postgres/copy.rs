//! The full copy of a keyspace into its table, while the keyspace changes (ADR 0040).
//!
//! If the table has rows, the copy first deletes those whose keys are gone. It then scans all keys and writes their
//! rows. Throughout, it applies concurrent changes, and skips the keys that have changed. It therefore needs no pinned
//! snapshot, however long it takes.
//!
//! Invariants:
//! - the row of a key that exists is updated in place, so a user's `ON DELETE` actions do not fire for it;
//! - nothing is committed. The next complete window of the feed makes the rows a consistent snapshot.
//!
//! Not here: whether the table may be replaced, and the commit (`postgres`).

use std::collections::HashSet;
use std::pin::pin;

use bytes::Bytes;
use kv_client::Keyspace;
use kv_client::latest::bulk::{KeyReader, Limiter};
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_proto::bookmark::is_marker;

use super::error::Result;
use super::reader::decode_key;
use super::strings::{self, LONG_STRING};
use super::table::{Counts, Rejection, Table};
use crate::feed::Feed;

/// As many small entries as fit into one response.
const PAGE_ENTRIES: usize = 5000;

/// How many rows of the table are compared with the keyspace at once.
const COMPARED_ROWS: usize = 4000;

/// Selects the keys that have rows.
pub(super) struct KeyFilter<'a, R> {
    pub(super) is_redis: bool,
    /// Reports a key that lacks the row that the user expects.
    pub(super) rejected: &'a R,
}

impl<R: Fn(Rejection)> KeyFilter<'_, R> {
    /// The changes that concern the table.
    pub(super) fn changes(&self, mut changes: Vec<KeyChange>) -> Vec<KeyChange> {
        // Nodes up to release 0.1.1 list the markers of recoveries.
        changes.retain(|change| change.entry.as_ref().is_some_and(|entry| !is_marker(&entry.key)));
        if !self.is_redis {
            return changes;
        }
        changes.iter().filter_map(|change| rejection(change.entry.as_ref()?)).for_each(self.rejected);
        changes.into_iter().filter_map(strings::change).collect()
    }

    /// The scanned entries that have rows.
    fn entries(&self, page: Vec<KeyValue>) -> Vec<KeyValue> {
        if self.is_redis {
            page.iter().filter_map(rejection).for_each(self.rejected);
        }
        page.into_iter().filter_map(|entry| self.entry(entry)).collect()
    }

    fn entry(&self, entry: KeyValue) -> Option<KeyValue> {
        if self.is_redis { strings::entry(entry) } else { (!is_marker(&entry.key)).then_some(entry) }
    }
}

/// Reports a Redis string that is stored in pages. Unlike a collection, the user expects it to have a row.
fn rejection(entry: &KeyValue) -> Option<Rejection> {
    let key = String::from_utf8_lossy(&strings::long_string_key(entry)?).into_owned();
    Some(Rejection { key, cause: LONG_STRING.to_owned(), has_row: false })
}

/// A full copy in progress.
pub(super) struct FullCopy<'a, R, P> {
    table: &'a mut Table,
    feed: &'a mut Feed,
    filter: &'a KeyFilter<'a, R>,
    progress: P,
    /// The keys whose rows the feed keeps up to date.
    changed: HashSet<Bytes>,
    /// Whether a second scan may follow, which reports the rejections that remain.
    is_tentative: bool,
    has_unreported_rejections: bool,
}

impl<'a, R: Fn(Rejection), P: Fn(Counts)> FullCopy<'a, R, P> {
    /// Prepares a copy. The feed must have every change from now on.
    pub(super) fn new(table: &'a mut Table, feed: &'a mut Feed, filter: &'a KeyFilter<'a, R>, progress: P) -> Self {
        let changed = HashSet::new();
        Self { table, feed, filter, progress, changed, is_tentative: false, has_unreported_rejections: false }
    }

    /// Copies all keys, and asks the feed for the window that completes the copy.
    pub(super) async fn run(mut self, keyspace: &Keyspace) -> Result<()> {
        let counts = self.table.counts;
        self.is_tentative = self.table.has_rows().await?;
        if self.is_tentative {
            self.delete_stale_rows(keyspace).await?;
        }
        self.scan(keyspace).await?;
        // A unique index may have refused a value because of an old row that has been updated since.
        if self.has_unreported_rejections {
            self.is_tentative = false;
            self.changed.clear();
            self.table.counts = counts;
            self.scan(keyspace).await?;
        }
        self.feed.hurry();
        Ok(())
    }

    /// Looks up the key of each row. A merge with the scan would fail where scans are in the order of slots.
    async fn delete_stale_rows(&mut self, keyspace: &Keyspace) -> Result<()> {
        let mut reader = KeyReader::new(Limiter::for_keyspace(keyspace), COMPARED_ROWS);
        let mut after = None;
        loop {
            let mut texts = self.table.keys_after(after.as_deref(), COMPARED_ROWS).await?;
            let keys: Vec<Bytes> = texts.iter().map(|text| decode_key(text.clone().into())).collect();
            let mut has_row = Vec::new();
            while let Some(unread @ [_, ..]) = keys.get(has_row.len()..) {
                let entries = self.applying_changes(reader.read_some(unread, |keys| keyspace.batch_get(keys))).await?;
                let entries = entries.into_iter().map(|entry| self.filter.entry(entry?));
                has_row.extend(entries.map(|entry| entry.is_some()));
            }
            let rows = texts.iter().zip(&keys).zip(has_row);
            let stale = rows.filter(|((_, key), has_row)| !has_row && !self.changed.contains(*key));
            let stale: Vec<_> = stale.map(|((text, _), _)| text.as_str()).collect();
            self.table.delete_rows(&stale).await?;
            after = texts.pop();
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn scan(&mut self, keyspace: &Keyspace) -> Result<()> {
        let limiter = Limiter::for_keyspace(keyspace);
        let scan = keyspace.scan();
        let mut cursor = None;
        loop {
            let (page, next) = self.applying_changes(limiter.read_page(&scan, PAGE_ENTRIES, cursor)).await?;
            let mut page = self.filter.entries(page);
            page.retain(|entry| !self.changed.contains(&entry.key));
            self.table.put(page.iter()).await?;
            self.report();
            cursor = next;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Applies the feed's changes until a read of the keyspace ends. Changes that go unread for long may be compacted.
    async fn applying_changes<T>(&mut self, read: impl Future<Output = kv_client::Result<T>>) -> Result<T> {
        let mut read = pin!(read);
        loop {
            tokio::select! {
                window = self.feed.next() => {
                    let changes = self.filter.changes(window?.changes);
                    self.table.change(&changes).await?;
                    self.changed.extend(changes.into_iter().filter_map(|change| Some(change.entry?.key)));
                    self.report();
                }
                result = &mut read => return Ok(result?),
            }
        }
    }

    fn report(&mut self) {
        let rejections = std::mem::take(&mut self.table.rejections);
        if self.is_tentative {
            self.has_unreported_rejections |= !rejections.is_empty();
        } else {
            rejections.into_iter().for_each(self.filter.rejected);
        }
        (self.progress)(self.table.counts);
    }
}
