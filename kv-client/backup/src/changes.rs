//! Incremental backups: finds the keys that changed since the previous backup with a change feed, and copies them from
//! the new backup's snapshot.
//!
//! Not here: keyspaces without a retention period, which are always copied in full (`copy`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kv_client::WatchPosition;
use kv_client::latest::bulk::KeyReader;
use kv_client::latest::changefeed::ChangeFeed;
use kv_client::latest::data::KeyValue;
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::copy::{KeyspaceCopier, PAGE_ENTRIES, stored_entry};
use crate::error::{ErrorContext as _, Result};
use crate::part::Entry;
use crate::pipeline::{CopiedPart, Next};

/// How often the backup checks whether the feed has caught up.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The delay before the watch of an unresolved feed is reopened. It doubles each time, so that a long replay of the
/// history is rarely disturbed.
const REOPEN_DELAY_MIN: Duration = Duration::from_millis(30);

/// The memory limit for the set of changed keys. Each key counts with [`KEY_OVERHEAD_BYTES`].
const CHANGED_KEYS_BYTES_MAX: usize = 64 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

impl KeyspaceCopier<'_> {
    /// Copies the keys that changed after `since`. Returns `None` if the position is compacted, or if so many keys
    /// changed that a full copy is as fast.
    pub(crate) async fn changes(&self, since: WatchPosition) -> Result<Option<Vec<CopiedPart>>> {
        let keys = match self.changed_keys(since).await {
            Err(error) if error.is_position_collected() => None,
            keys => keys.doing(|| format!("read the changes of keyspace {}", self.planned.name))?,
        };
        let Some(keys) = keys else { return Ok(None) };
        let keys: Vec<Bytes> = keys.into_iter().collect();
        let mut reader = KeyReader::new(self.limiter.clone(), PAGE_ENTRIES);
        let mut unread = keys.as_slice();
        let read = async || -> Result<(Vec<Entry>, Next)> {
            if unread.is_empty() {
                return Ok((Vec::new(), Next::End));
            }
            let found = reader.read_some(unread, |keys| self.snapshot().batch_get(keys)).await;
            let found = found.map_err(|error| self.failed(error))?;
            let (keys, rest) = unread.split_at(found.len());
            unread = rest;
            let now_ms = now_ms();
            let stored = |(key, entry): (&Bytes, Option<KeyValue>)| match entry {
                Some(entry) => stored_entry(entry, now_ms),
                None => Entry { key: key.clone(), deleted: true, ..Entry::default() },
            };
            let entries: Vec<Entry> = keys.iter().zip(found).map(stored).collect();
            self.count_user_keys(&entries);
            Ok((entries, if rest.is_empty() { Next::End } else { Next::Page(None) }))
        };
        self.pipeline(1).run(read, |number| self.changes_name(number)).await.map(Some)
    }

    /// Names a file apart from those of a full copy, to which a resumed backup may have to fall back.
    fn changes_name(&self, number: usize) -> String {
        format!("changes/{}/{number:06}", self.planned.keyspace_id)
    }

    /// Returns every key that changed between `since` and the backup's timestamp, and possibly some that changed later.
    /// Returns `None` if they exceed the memory limit.
    async fn changed_keys(&self, since: WatchPosition) -> kv_client::Result<Option<BTreeSet<Bytes>>> {
        // The feed's barrier is later than the backup's timestamp.
        let mut feed = ChangeFeed::keys_until_now(self.keyspace.clone(), since).await?;
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        let mut reopen_delay = REOPEN_DELAY_MIN;
        let mut opened = Instant::now();
        while feed.resolved().is_none() {
            // A follower may apply the barrier after the watch has started, and would report that only seconds later.
            if opened.elapsed() >= reopen_delay {
                feed.reopen().await?;
                reopen_delay = reopen_delay.saturating_mul(2);
                opened = Instant::now();
            }
            feed.poll(FEED_POLL_INTERVAL, |changes| {
                for entry in changes.into_iter().filter_map(|change| change.entry) {
                    let length = entry.key.len();
                    bytes += if keys.insert(entry.key) { length + KEY_OVERHEAD_BYTES } else { 0 };
                }
            })
            .await?;
            if bytes > CHANGED_KEYS_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(keys))
    }
}
