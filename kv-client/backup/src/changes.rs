//! Copies what changed since another backup: the keys that a watch tells of, as they were at the moment that is backed up.
//!
//! Not here: keyspaces that keep no history, which are copied whole (copy).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kv_client::WatchPosition;
use kv_client::latest::changefeed::ChangeFeed;
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::copy::{Copied, Copying, PAGE, kept, listed};
use crate::error::{Doing as _, Result};
use crate::listing::file;
use crate::part::{Entry, PartWriter};

/// Between two looks at how far the watch is, while nothing comes.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Keys that are held in memory, and what each takes beside its bytes.
const BYTES_MAX: usize = 64 << 20;
const KEY_COST: usize = 64;

impl Copying<'_> {
    /// None if the cluster does not know any more what changed, or so much did that all keys are copied as soon.
    pub(crate) async fn changes(&self, since: WatchPosition) -> Result<Option<Vec<Copied>>> {
        let keys = match self.changed_keys(since).await {
            Err(error) if error.is_position_collected() => None,
            keys => keys.doing(|| format!("read what changed in keyspace {}", self.planned.name))?,
        };
        let Some(keys) = keys else { return Ok(None) };
        let mut copied = Vec::new();
        let mut writer = self.writer(&self.changes_name(0));
        let keys: Vec<Bytes> = keys.into_iter().collect();
        for keys in keys.chunks(PAGE) {
            let begun = Instant::now();
            let read = self.snapshot().batch_get(keys.iter().cloned()).in_full().await;
            let entries = read.map_err(|error| self.failed(error))?;
            let now_ms = now_ms();
            let mut bytes = 0;
            for (key, entry) in keys.iter().zip(&entries) {
                let deleted = || Entry { key: key.clone(), deleted: true, ..Entry::default() };
                let entry = entry.as_ref().map_or_else(deleted, |entry| kept(entry, now_ms));
                bytes += entry.bytes() as u64;
                self.push(&mut writer, &entry);
            }
            self.progress.add(keys.len() as u64, bytes);
            self.progress.rest(bytes, begun).await;
            if writer.is_full() {
                let next = self.writer(&self.changes_name(copied.len() + 1));
                copied.push(self.write(copied.len(), std::mem::replace(&mut writer, next)).await?);
            }
        }
        copied.push(self.write(copied.len(), writer).await?);
        Ok(Some(copied))
    }

    /// Not as files of all keys: whoever goes on may have to copy those.
    fn changes_name(&self, number: usize) -> String {
        format!("changes/{}/{number:06}", self.planned.keyspace_id)
    }

    async fn write(&self, number: usize, writer: PartWriter) -> Result<Copied> {
        let (bytes, end) = writer.finish(Bytes::new());
        let name = self.changes_name(number);
        self.target.write(&file(&self.plan.id, &name), bytes).await?;
        Ok((listed(&name, &end), end))
    }

    /// All keys that were changed after a position and up to the plan's moment; some that were changed after it as well.
    async fn changed_keys(&self, since: WatchPosition) -> kv_client::Result<Option<BTreeSet<Bytes>>> {
        // The feed's barrier is later than the backup's timestamp.
        let mut feed = ChangeFeed::keys_until_now(self.keyspace.clone(), since).await?;
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        while feed.resolved().is_none() {
            feed.poll(FEED_POLL_INTERVAL, |changes| {
                for entry in changes.into_iter().filter_map(|change| change.entry) {
                    let length = entry.key.len();
                    bytes += if keys.insert(entry.key) { length + KEY_COST } else { 0 };
                }
            })
            .await?;
            if bytes > BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(keys))
    }
}
