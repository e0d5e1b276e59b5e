//! Writes the entries of backup and archive files into a keyspace with ordinary requests.
//!
//! Files are processed newest first, and the first entry for a key wins. Each key is therefore written once, in its
//! final state. Other keys in the keyspace are left unchanged. Only the full backup for an empty keyspace comes first,
//! in key order and without the keys that newer files decide (`fill`).
//!
//! The rows of a large Redis value are not written individually: they replace their key together (`redis_values`).
//!
//! A resumed restore looks each key up, and writes only those that do not exist.
//!
//! Not here: choosing the files (`restore`, `fill`, `forward`).

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::bulk::{GroupReport, Limiter, SortedWriter, WriteGroup};
use kv_client::{Batch, Keyspace};
use kv_proto::ids::{CONSUMER_PREFIX, LeaseId};
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::redis_copy::{Row, needs_assembly};
use kv_proto::redis_rows::{PagedHead, ValueId, database, is_internal};
use kv_proto::reserved_keys::{self, Copied, RowClass};
use kv_proto::timestamp::now_ms;
use parking_lot::Mutex;

use crate::error::{ErrorContext as _, Result};
use crate::key_counts::is_user_key;
use crate::leases::{NewLeases, SkippedLeases, backed_up_lease, etcd_copy};
use crate::part::Entry;
use crate::progress::Progress;
use crate::redis_values::{Mode, ValueWriter};

/// The number of groups in progress. The limiter decides how much of them is in flight.
const CONCURRENT_GROUPS: usize = 8;

/// The size limit of a group, which is also the unit of rate limiting.
const GROUP_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;

/// The timeout of one request, including any leader elections.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of restored and skipped keys. Only users' keys are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Keys that were written.
    pub entries: u64,
    /// Keys that were skipped because they have expired.
    pub expired: u64,
    /// Keys that were skipped because they were attached to a lease.
    pub leased: u64,
}

impl Written {
    pub(crate) fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.expired += other.expired;
        self.leased += other.leased;
    }
}

/// The entries of one file that are to be written.
struct Selected {
    /// Counts the puts and the skipped keys.
    counts: Written,
    puts: Vec<Entry>,
    /// The rows of large Redis values.
    parts: Vec<Entry>,
}

/// Writes to a keyspace.
pub(crate) struct Writer<'a> {
    keyspace: &'a Keyspace,
    progress: &'a Progress,
    writes: Limiter,
    lookups: Limiter,
    /// Keys that newer files have decided, or that stay as they are.
    known: Mutex<HashSet<Bytes>>,
    only_counts: bool,
    keeps_existing: bool,
    /// The large Redis values whose keys exist, by their IDs in the backup. Their pages are not written.
    existing_values: Mutex<BTreeSet<ValueId>>,
    /// Set for a Redis database. The lock is held while rows are written, so that no value is published before all its
    /// pages are.
    values: Option<tokio::sync::Mutex<ValueWriter>>,
    /// Whether entries keep their lease ids, etcd versions and creation revisions.
    copies_etcd: bool,
    skipped_leases: Mutex<SkippedLeases>,
    /// If set, only the keys of these leases are written.
    new_leases: Option<NewLeases>,
    /// The leases that keep their ids. [`Self::finish`] writes them after all their keys.
    lease_rows: Mutex<Vec<Entry>>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(keyspace: &'a Keyspace, progress: &'a Progress) -> Self {
        Self {
            keyspace,
            progress,
            writes: Limiter::new(WRITE_TIMEOUT),
            lookups: Limiter::new(WRITE_TIMEOUT),
            known: Mutex::default(),
            only_counts: false,
            keeps_existing: false,
            existing_values: Mutex::default(),
            values: None,
            copies_etcd: false,
            skipped_leases: Mutex::default(),
            new_leases: None,
            lease_rows: Mutex::default(),
        }
    }

    /// Creates a writer for a dry run, which only counts.
    pub(crate) fn counting(keyspace: &'a Keyspace, progress: &'a Progress) -> Self {
        Self { only_counts: true, ..Self::new(keyspace, progress) }
    }

    /// Writes Redis values whole if the keyspace is a database, or if the backup holds Redis rows.
    pub(crate) fn of_backed_up(self, holds_redis_rows: bool) -> Self {
        let mode = if self.only_counts { Mode::DryRun } else { Mode::Replace };
        let is_redis = holds_redis_rows || database(self.keyspace.name()).is_some();
        let values = is_redis.then(|| ValueWriter::new(self.keyspace.clone(), mode, Bytes::new()).into());
        Self { values, ..self }
    }

    /// Chooses whether keys that exist stay as they are. They count as written.
    pub(crate) fn keeping_existing(self, keeps_existing: bool) -> Self {
        Self { keeps_existing, ..self }
    }

    /// Chooses whether entries keep their lease ids, etcd versions and creation revisions. The keyspace must be closed.
    pub(crate) fn copying_etcd(self, copies_etcd: bool) -> Self {
        Self { copies_etcd, ..self }
    }

    /// Continues with a limiter that has already adapted to the cluster.
    pub(crate) fn limited_by(self, writes: Limiter) -> Self {
        Self { writes, ..self }
    }

    /// Returns a writer for a second pass over the same files, if this one has skipped leases and their keys.
    ///
    /// With new leases, existing keys stay: a key would expire although its client still renews the old one.
    pub(crate) fn for_leases(&self) -> Option<Self> {
        let SkippedLeases { ttls, lacks_order } = std::mem::take(&mut *self.skipped_leases.lock());
        let copies_etcd = self.copies_etcd && !lacks_order;
        (!ttls.is_empty()).then(|| Self {
            only_counts: self.only_counts,
            keeps_existing: !copies_etcd,
            copies_etcd,
            new_leases: Some(NewLeases::new(ttls)),
            ..Self::new(self.keyspace, self.progress)
        })
    }

    /// Leaves the existing keys of consumers as they are. An older position would deliver acknowledged changes again,
    /// or be compacted.
    pub(crate) async fn keep_consumers(&self) -> Result<()> {
        // In a Redis database, such a key is an application's key with a hash tag.
        if self.values.is_some() {
            return Ok(());
        }
        let is_kept = |row: reserved_keys::Row<'_>| row.class(false).handling().copied == Copied::IfAbsent;
        let entries = self.keyspace.scan().prefix(CONSUMER_PREFIX).stream();
        let keys = entries.try_filter_map(|entry| {
            let row = reserved_keys::Row::with_value(&entry.key, &entry.value);
            std::future::ready(Ok(is_kept(row).then(|| Bytes::copy_from_slice(&entry.key))))
        });
        let keys = keys.try_collect::<HashSet<_>>().await;
        let keys = keys.doing(|| format!("list the consumers of keyspace {}", self.keyspace.name()))?;
        let kept =
            keys.iter().filter(|key| is_kept(reserved_keys::Row::named(key).among(|other| keys.contains(other))));
        self.known.lock().extend(kept.cloned());
        Ok(())
    }

    /// Writes entries with distinct keys. The keys are remembered to mask older files, unless `is_last` says that none
    /// follow.
    pub(crate) async fn write(&self, entries: impl Iterator<Item = Result<Entry>>, is_last: bool) -> Result<Written> {
        self.write_selected(self.select(entries, is_last).await?).await
    }

    pub(crate) fn progress(&self) -> &Progress {
        self.progress
    }

    /// Writes files whose keys ascend from each entry to the next, and that mask no older files. It reads the next file
    /// while up to `queued_groups` of the previous one are written.
    pub(crate) async fn write_sorted(
        &self,
        files: impl Stream<Item = Result<impl Iterator<Item = Result<Entry>>>>,
        queued_groups: usize,
    ) -> Result<Written> {
        let written = &Mutex::new(Written::default());
        let sorted = &SortedWriter::new(self.writes.clone(), self.keyspace.clone());
        let bytes_max = if self.progress.bytes_per_second().is_some() { GROUP_BYTES_MAX } else { BATCH_BYTES_MAX };
        let groups = files.and_then(|entries| async move {
            let selected = self.select(entries, true).await?;
            let (counts, puts) = if selected.parts.is_empty() {
                (selected.counts, selected.puts)
            } else {
                // Staging and publishing Redis values would interrupt the ingestion.
                (self.write_selected(selected).await?, Vec::new())
            };
            written.lock().add(counts);
            Ok(stream::iter(WriteGroup::split(puts, bytes_max, Entry::bytes)).map(Ok))
        });
        // Pacing precedes the queue, so that the groups enter it in order.
        let groups = groups.try_flatten().and_then(|group| async move {
            self.begin(&group).await;
            Ok(group)
        });
        let put = |group: WriteGroup<Entry>| async move {
            self.record(&group, sorted.write(group.writes(), Entry::bytes, self.put_operation()).await)
        };
        groups.try_for_each_concurrent(queued_groups, put).await?;
        Ok(*written.lock())
    }

    async fn select(&self, entries: impl Iterator<Item = Result<Entry>>, is_last: bool) -> Result<Selected> {
        let mut result = Written::default();
        let now_ms = now_ms();
        let mut puts = Vec::new();
        let mut parts = Vec::new();
        for entry in entries {
            let entry = entry?;
            if !self.is_new(&entry.key, is_last) || class(&entry) == RowClass::Replication {
                continue;
            }
            let keys = u64::from(is_user_key(&entry, self.values.is_some()));
            if let Some(leases) = &self.new_leases {
                if leases.has(&entry) {
                    result.entries += keys;
                    puts.extend((!self.only_counts).then_some(entry));
                } else if self.copies_etcd && !self.only_counts && backed_up_lease(&entry).is_some() {
                    // The entry's own bytes would keep its whole block in memory.
                    let [key, value] = [&entry.key, &entry.value].map(|bytes| Bytes::copy_from_slice(bytes));
                    self.lease_rows.lock().push(Entry { key, value, ..entry });
                }
                continue;
            }
            match Lifetime::of(&entry, now_ms) {
                Lifetime::Permanent | Lifetime::Expires(_)
                    if self.values.is_some() && needs_assembly(&entry.key, &entry.value) =>
                {
                    parts.push(entry);
                }
                Lifetime::Permanent | Lifetime::Expires(_) => {
                    result.entries += keys;
                    if !self.only_counts {
                        puts.push(entry);
                    }
                }
                Lifetime::Expired => result.expired += keys,
                Lifetime::Leased => {
                    result.leased += keys;
                    self.skipped_leases.lock().add(&entry);
                }
                Lifetime::Deleted => {}
            }
        }
        if self.keeps_existing {
            puts = self.missing(puts).await?;
            result.entries += self.drop_existing_values(&mut parts).await?;
        }
        if let Some(leases) = self.new_leases.as_ref().filter(|_| !self.copies_etcd) {
            leases.attach(self.keyspace, &self.writes, &mut puts).await?;
        }
        Ok(Selected { counts: result, puts, parts })
    }

    async fn write_selected(&self, Selected { mut counts, puts, parts }: Selected) -> Result<Written> {
        self.put_all(puts).await?;
        counts.entries += self.write_values(parts).await?;
        Ok(counts)
    }

    /// Writes entries with distinct keys as they are. Their leases must be those of the keyspace.
    pub(crate) async fn put_all(&self, entries: Vec<Entry>) -> Result<()> {
        let groups = stream::iter(groups(entries)).map(|group| self.put(group));
        groups.buffer_unordered(CONCURRENT_GROUPS).try_collect().await
    }

    /// Ends the restore of the keyspace, and records the Redis keys of which the backup lacks pages.
    pub(crate) async fn finish(&self) -> Result<()> {
        let lease_rows = std::mem::take(&mut *self.lease_rows.lock());
        self.put_all(lease_rows).await?;
        let Some(values) = &self.values else { return Ok(()) };
        for value in values.lock().await.finish().await.doing(|| self.writing())? {
            self.progress.add_incomplete_key(self.keyspace.name(), value.key);
        }
        Ok(())
    }

    /// Returns the entries whose keys do not exist, and adds the others to the progress.
    async fn missing(&self, entries: Vec<Entry>) -> Result<Vec<Entry>> {
        let lookups = stream::iter(groups(entries)).map(|group| self.missing_in(group));
        lookups.buffered(CONCURRENT_GROUPS).try_concat().await
    }

    async fn missing_in(&self, group: WriteGroup<Entry>) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        let mut unread = group.writes();
        while !unread.is_empty() {
            // A key that exists usually has the value that is in the backup.
            let (count, bytes) = self.lookups.next_batch(unread.iter().map(Entry::bytes));
            let (entries, rest) = unread.split_at(count);
            unread = rest;
            let get = |timeout| self.keyspace.batch_get(entries.iter().map(|entry| entry.key.clone())).timeout(timeout);
            let read = self.lookups.run(bytes, get).await;
            found.extend(read.doing(|| format!("find the restored keys of keyspace {}", self.keyspace.name()))?);
        }
        let mut missing = Vec::new();
        for (entry, found) in group.into_writes().into_iter().zip(found) {
            if found.is_some() {
                self.progress.add(1, entry.bytes() as u64);
            } else {
                missing.push(entry);
            }
        }
        Ok(missing)
    }

    /// Removes the rows of the Redis values whose keys exist, and returns the number of those keys. Pages that came
    /// before their head are already staged, and are released when the restore ends.
    async fn drop_existing_values(&self, rows: &mut Vec<Entry>) -> Result<u64> {
        let heads: Vec<Entry> = rows.iter().filter(|row| !is_internal(&row.key)).cloned().collect();
        let missing: HashSet<Bytes> = self.missing(heads.clone()).await?.into_iter().map(|head| head.key).collect();
        let existing: Vec<&Entry> = heads.iter().filter(|head| !missing.contains(&head.key)).collect();
        let mut ids = self.existing_values.lock();
        ids.extend(existing.iter().filter_map(|head| Some(PagedHead::parse(&head.value)?.id)));
        rows.retain(|row| {
            if is_internal(&row.key) {
                ValueId::of(&row.key).is_none_or(|id| !ids.contains(&id))
            } else {
                missing.contains(&row.key)
            }
        });
        Ok(existing.len() as u64)
    }

    /// Returns the number of Redis values that these rows complete.
    async fn write_values(&self, parts: Vec<Entry>) -> Result<u64> {
        let Some(values) = &self.values else { return Ok(0) };
        let mut written = 0;
        for group in groups(parts) {
            let bytes = if self.only_counts { 0 } else { group.bytes() as u64 };
            if !self.only_counts {
                self.progress.paced(bytes).await;
                self.progress.write();
            }
            let row = |entry: Entry| {
                let expires_ms = Some(entry.expires_ms).filter(|at| *at != 0);
                (0, Row { key: entry.key, value: entry.value, expires_ms })
            };
            let rows = group.into_writes().into_iter().map(row).collect();
            let completed = values.lock().await.write(rows).await.doing(|| self.writing())?;
            self.progress.add(completed.written, bytes);
            written += completed.written;
        }
        Ok(written)
    }

    fn writing(&self) -> String {
        format!("write to keyspace {}", self.keyspace.name())
    }

    fn is_new(&self, key: &Bytes, is_last: bool) -> bool {
        let mut known = self.known.lock();
        // The entry's own key would keep its whole block in memory until the end of the restore.
        if is_last { !known.contains(key) } else { known.insert(Bytes::copy_from_slice(key)) }
    }

    async fn put(&self, group: WriteGroup<Entry>) -> Result<()> {
        self.begin(&group).await;
        self.record(
            &group,
            self.writes.write_all(self.keyspace, group.writes(), Entry::bytes, self.put_operation()).await,
        )
    }

    fn put_operation(&self) -> fn(Batch, &Entry) -> Batch {
        if self.copies_etcd { put_etcd_copy } else { put }
    }

    /// Waits until the rate limit allows writing a group.
    async fn begin(&self, group: &WriteGroup<Entry>) {
        self.progress.paced(group.bytes() as u64).await;
        self.progress.write();
    }

    fn record(&self, group: &WriteGroup<Entry>, report: GroupReport) -> Result<()> {
        if let Some(failure) = report.failure {
            return Err(failure.error).doing(|| self.writing());
        }
        self.progress.add(report.applied, group.bytes() as u64);
        Ok(())
    }
}

fn put_etcd_copy(batch: Batch, entry: &Entry) -> Batch {
    match etcd_copy(entry) {
        Some(copy) => batch.put_etcd_copy(copy),
        None => put(batch, entry),
    }
}

fn put(batch: Batch, entry: &Entry) -> Batch {
    match Lifetime::of(entry, 0) {
        Lifetime::Expires(time) => batch.put_expiring(&entry.key, &entry.value, time),
        Lifetime::Leased if entry.lease_id != 0 => batch.put_leased(&entry.key, &entry.value, LeaseId(entry.lease_id)),
        Lifetime::Permanent | Lifetime::Expired | Lifetime::Leased | Lifetime::Deleted => {
            batch.put(&entry.key, &entry.value)
        }
    }
}

/// Whether a stored entry is still live, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifetime {
    Permanent,
    Expires(SystemTime),
    Expired,
    Leased,
    Deleted,
}

impl Lifetime {
    fn of(entry: &Entry, now_ms: u64) -> Self {
        match entry {
            Entry { deleted: true, .. } => Self::Deleted,
            Entry { lease_id: 1.., .. } => Self::Leased,
            // Older builds backed up claims without an expiry. Restored like that, they would hold their locks for ever.
            Entry { expires_ms: 0, create_revision: 0, .. }
                if matches!(class(entry), RowClass::Claim | RowClass::GroupClaim) =>
            {
                Self::Leased
            }
            Entry { expires_ms: 0, .. } => Self::Permanent,
            Entry { expires_ms, .. } if *expires_ms <= now_ms => Self::Expired,
            Entry { expires_ms, .. } => Self::Expires(UNIX_EPOCH + Duration::from_millis(*expires_ms)),
        }
    }
}

fn class(entry: &Entry) -> RowClass {
    reserved_keys::Row::with_value(&entry.key, &entry.value).class(false)
}

/// Splits entries into groups, each of which is sent as one bulk write.
fn groups(entries: Vec<Entry>) -> Vec<WriteGroup<Entry>> {
    WriteGroup::split(entries, GROUP_BYTES_MAX, Entry::bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_leased_and_deleted_entries_are_not_restored() {
        let end = |entry: Entry| Lifetime::of(&entry, 1000);
        assert_eq!(end(Entry::default()), Lifetime::Permanent);
        let later = Lifetime::Expires(UNIX_EPOCH + Duration::from_millis(1500));
        assert_eq!(end(Entry { expires_ms: 1500, ..Entry::default() }), later);
        assert_eq!(end(Entry { expires_ms: 1000, ..Entry::default() }), Lifetime::Expired);
        assert_eq!(end(Entry { lease_id: 7, expires_ms: 1500, ..Entry::default() }), Lifetime::Leased);
        assert_eq!(end(Entry { deleted: true, ..Entry::default() }), Lifetime::Deleted);
    }

    #[test]
    fn a_lock_claim_in_an_older_backup_is_not_restored() {
        let end = |key: &'static str, value: &'static str| {
            Lifetime::of(&Entry { key: key.into(), value: value.into(), ..Entry::default() }, 1000)
        };
        for (key, value) in [
            ("lock:{nightly}:00000000000000a7", "exclusive worker 7"),
            ("lock:{a:b}:00000000000000a7", "among:3 "),
            ("consumer:{mails}:members:00000000000000a7", "shared worker 7"),
            ("consumer:{mails}:reader:3:00000000000000a7", "exclusive worker 7"),
        ] {
            assert_eq!(end(key, value), Lifetime::Leased, "{key}");
        }
        for (key, value) in [
            ("lock:{door}:00000000000000a7", "open"),
            ("lock:{door}:7", "shared by all"),
            ("offer:00000000000000a7", "exclusive deal"),
            ("consumer:{mails}", "8 order/"),
        ] {
            assert_eq!(end(key, value), Lifetime::Permanent, "{key}");
        }
    }

    #[test]
    fn requests_are_bounded_and_hold_everything_in_order() {
        let entry =
            |at: usize, bytes: usize| Entry { version: at as u64, value: vec![0; bytes].into(), ..Entry::default() };
        let sizes = [1, GROUP_BYTES_MAX, 1, 1, 2 * GROUP_BYTES_MAX, 1];
        let cut = groups(sizes.into_iter().enumerate().map(|(at, bytes)| entry(at, bytes)).collect());
        assert_eq!(cut.iter().map(|group| group.writes().len()).collect::<Vec<_>>(), [1, 1, 2, 1, 1]);
        assert_eq!(groups((0..5000).map(|at| entry(at, 1)).collect()).len(), 3);
        assert_eq!(groups(vec![]).len(), 0);
    }
}
