//! Iterates over the live keys of an etcd snapshot, by scanning its MVCC revisions from newest to oldest.
//!
//! Not here: B+ tree traversal (tree); skipping old revisions (live).

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use super::check;
use super::live::LiveKeys;
use super::messages::{KeyValue, Lease, main_revision};
use super::pages::Pages;
use super::tree::Tree;
use crate::error::DumpError;
use crate::{Entry, now_ms};

/// An iterator over a snapshot's entries, most recently changed first.
#[derive(Debug)]
pub struct Reader<R = File> {
    pages: Pages<R>,
    live: LiveKeys,
    revision: i64,
    leases: HashMap<i64, Lease>,
    users: u64,
    now_ms: u64,
    summary: Summary,
    has_ended: bool,
}

/// A key that exists at the snapshot's revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveKey {
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub value: Bytes,
    /// The revision that created it.
    pub create_revision: i64,
    /// The number of its writes since then.
    pub version: i64,
    /// Its lease, unless that is missing from the snapshot.
    pub lease: Option<KeyLease>,
}

/// The lease that a key is attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyLease {
    /// The id in etcd, which is not 0.
    pub id: i64,
    /// The granted TTL, or what remained of it at the last checkpoint.
    pub ttl: Duration,
}

/// Counts of the data read and skipped so far. Complete once the reader is exhausted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Whether the snapshot had a checksum. A copied `member/snap/db` has none; damage may go unnoticed then.
    pub has_checksum: bool,
    /// Entries returned.
    pub entries: u64,
    /// Entries that will not expire because their lease is missing from the snapshot.
    pub lost_leases: u64,
}

impl Summary {
    /// Returns one line per kind of skipped data.
    #[must_use]
    pub fn left_out(&self) -> Vec<String> {
        let lost =
            (self.lost_leases > 0).then(|| format!("expiry times of keys whose lease is gone: {}", self.lost_leases));
        lost.into_iter().collect()
    }
}

impl<R: Read + Seek> Reader<R> {
    /// Validates a snapshot from the start of a seekable source, and returns a reader for it.
    pub fn new(mut source: R) -> Result<Self, DumpError> {
        let checked = check::check(&mut source)?;
        let mut pages = Pages::new(source, checked);
        let mut buckets = Tree::new(pages.page(checked.root)?);
        let mut revisions = None;
        let mut leases = HashMap::new();
        let mut users = 0;
        let mut compacted = 0;
        while let Some(bucket) = buckets.next(&mut pages)? {
            match &bucket.key[..] {
                b"key" => revisions = Some(Tree::of_bucket(&mut pages, bucket.value)?),
                b"lease" => leases = read_leases(&mut pages, bucket.value)?,
                b"authUsers" => users = count_items(&mut pages, bucket.value)?,
                b"meta" => compacted = read_compacted(&mut pages, bucket.value)?,
                _ => {}
            }
        }
        let revisions = revisions.ok_or(DumpError::NotEtcd)?;
        let newest = pages.read_ahead(|pages| revisions.clone().next(pages))?;
        Ok(Self {
            pages,
            live: LiveKeys::new(revisions),
            revision: newest.and_then(|item| main_revision(&item.key)).unwrap_or(1).max(compacted),
            leases,
            users,
            now_ms: now_ms(),
            summary: Summary { has_checksum: checked.has_checksum, ..Summary::default() },
            has_ended: false,
        })
    }

    /// Returns the next key with its lease, where the iterator returns an expiry time.
    pub fn next_key(&mut self) -> Result<Option<LiveKey>, DumpError> {
        if self.has_ended {
            return Ok(None);
        }
        let next = self.live.next(&mut self.pages);
        self.has_ended = !matches!(next, Ok(Some(_)));
        let Some(KeyValue { key, value, create_revision, version, lease }) = next? else { return Ok(None) };
        self.summary.entries += 1;
        Ok(Some(LiveKey { key, value, create_revision, version, lease: self.lease(lease) }))
    }
}

impl<R> Reader<R> {
    /// Sets the memory for keys. The reader scans the rest of the file once more whenever that memory is full.
    #[must_use]
    pub fn key_memory(mut self, bytes: usize) -> Self {
        self.live.key_memory_bytes = bytes;
        self
    }

    /// Returns to the first entry, and resets the counts. After one complete scan, the reader needs no memory for keys.
    pub fn rewind(&mut self) {
        self.pages.rewind();
        self.live.rewind();
        self.summary = Summary { has_checksum: self.summary.has_checksum, ..Summary::default() };
        self.has_ended = false;
    }

    /// Returns the revision of the store when the snapshot was saved.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Sets the time from which lease TTLs count, in Unix milliseconds. Defaults to the system time at opening.
    #[must_use]
    pub fn at(self, now_ms: u64) -> Self {
        Self { now_ms, ..self }
    }

    /// Returns counts of the data read and skipped so far.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Returns the number of users in the snapshot. Their passwords and roles are not read.
    #[must_use]
    pub fn users(&self) -> u64 {
        self.users
    }

    /// Returns the id and the granted TTL of every lease, also of those without keys.
    pub fn leases(&self) -> impl Iterator<Item = (i64, Duration)> {
        self.leases.values().filter(|lease| lease.number != 0).map(|lease| (lease.number, duration(lease.granted)))
    }

    fn lease(&mut self, id: i64) -> Option<KeyLease> {
        if id == 0 {
            return None;
        }
        let seconds =
            self.leases.get(&id).map(|lease| if lease.remaining > 0 { lease.remaining } else { lease.granted });
        self.summary.lost_leases += u64::from(seconds.is_none());
        seconds.map(|seconds| KeyLease { id, ttl: duration(seconds) })
    }
}

fn duration(seconds: i64) -> Duration {
    Duration::from_secs(seconds.try_into().unwrap_or(0))
}

/// Returns the revision of the last compaction, which exceeds those of all keys if it removed the last deletion.
fn read_compacted<R: Read + Seek>(pages: &mut Pages<R>, bucket: Bytes) -> Result<i64, DumpError> {
    let mut tree = Tree::of_bucket(pages, bucket)?;
    let mut compacted = 0;
    while let Some(item) = tree.next(pages)? {
        if matches!(&item.key[..], b"scheduledCompactRev" | b"finishedCompactRev") {
            let revision = main_revision(&item.value).ok_or_else(|| pages.damaged("invalid compacted revision"))?;
            compacted = revision.max(compacted);
        }
    }
    Ok(compacted)
}

fn count_items<R: Read + Seek>(pages: &mut Pages<R>, bucket: Bytes) -> Result<u64, DumpError> {
    let mut tree = Tree::of_bucket(pages, bucket)?;
    let mut count = 0;
    while tree.next(pages)?.is_some() {
        count += 1;
    }
    Ok(count)
}

fn read_leases<R: Read + Seek>(pages: &mut Pages<R>, bucket: Bytes) -> Result<HashMap<i64, Lease>, DumpError> {
    let mut tree = Tree::of_bucket(pages, bucket)?;
    let mut leases = HashMap::new();
    while let Some(item) = tree.next(pages)? {
        let lease = Lease::decode(item.value).map_err(|_| pages.damaged("invalid lease record"))?;
        leases.insert(lease.number, lease);
    }
    Ok(leases)
}

impl<R: Read + Seek> Iterator for Reader<R> {
    type Item = Result<Entry, DumpError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.next_key().transpose()?;
        let expires_ms = |lease: KeyLease| self.now_ms.saturating_add(lease.ttl.as_secs().saturating_mul(1000));
        Some(next.map(|LiveKey { key, value, lease, .. }| Entry { key, value, expires_ms: lease.map(expires_ms) }))
    }
}
