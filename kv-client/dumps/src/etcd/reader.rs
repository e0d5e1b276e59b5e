//! Iterates over the live keys of an etcd snapshot, by scanning its MVCC revisions from newest to oldest.
//!
//! Not here: B+ tree traversal (tree).

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{Read, Seek};

use bytes::Bytes;
use prost::Message as _;

use super::check;
use super::messages::{Change, KeyValue, Lease, change};
use super::pages::Pages;
use super::tree::Tree;
use crate::error::DumpError;
use crate::{Entry, now_ms};

/// An iterator over a snapshot's entries, most recently changed first.
#[derive(Debug)]
pub struct Reader<R = File> {
    pages: Pages<R>,
    revisions: Tree,
    /// The revision that was read last.
    last: Option<Bytes>,
    /// Keys whose latest revision has been read.
    seen: HashSet<Box<[u8]>>,
    /// TTL in seconds, by lease id.
    leases: HashMap<i64, u64>,
    users: u64,
    now_ms: u64,
    summary: Summary,
    has_ended: bool,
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
        while let Some(bucket) = buckets.next(&mut pages)? {
            match &bucket.key[..] {
                b"key" => revisions = Some(Tree::of_bucket(&mut pages, bucket.value)?),
                b"lease" => leases = read_leases(&mut pages, bucket.value)?,
                b"authUsers" => users = count_items(&mut pages, bucket.value)?,
                _ => {}
            }
        }
        Ok(Self {
            pages,
            revisions: revisions.ok_or(DumpError::NotEtcd)?,
            last: None,
            seen: HashSet::new(),
            leases,
            users,
            now_ms: now_ms(),
            summary: Summary { has_checksum: checked.has_checksum, ..Summary::default() },
            has_ended: false,
        })
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, DumpError> {
        while let Some(item) = self.revisions.next(&mut self.pages)? {
            if self.last.replace(item.key.clone()).is_some_and(|newer| newer <= item.key) {
                return Err(self.pages.damaged("revisions are out of order"));
            }
            let change = change(&item.key).ok_or_else(|| self.pages.damaged("invalid revision key"))?;
            let message = KeyValue::decode(item.value);
            let KeyValue { key, value, lease } = message.map_err(|_| self.pages.damaged("invalid key-value record"))?;
            if !self.seen.insert(key.as_ref().into()) || change == Change::Delete {
                continue;
            }
            self.summary.entries += 1;
            return Ok(Some(Entry { key, value, expires_ms: self.expires_ms(lease) }));
        }
        Ok(None)
    }
}

impl<R> Reader<R> {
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

    fn expires_ms(&mut self, lease: i64) -> Option<u64> {
        if lease == 0 {
            return None;
        }
        let seconds = self.leases.get(&lease);
        self.summary.lost_leases += u64::from(seconds.is_none());
        seconds.map(|seconds| self.now_ms.saturating_add(seconds.saturating_mul(1000)))
    }
}

fn count_items<R: Read + Seek>(pages: &mut Pages<R>, bucket: Bytes) -> Result<u64, DumpError> {
    let mut tree = Tree::of_bucket(pages, bucket)?;
    let mut count = 0;
    while tree.next(pages)?.is_some() {
        count += 1;
    }
    Ok(count)
}

fn read_leases<R: Read + Seek>(pages: &mut Pages<R>, bucket: Bytes) -> Result<HashMap<i64, u64>, DumpError> {
    let mut tree = Tree::of_bucket(pages, bucket)?;
    let mut leases = HashMap::new();
    while let Some(item) = tree.next(pages)? {
        let lease = Lease::decode(item.value).map_err(|_| pages.damaged("invalid lease record"))?;
        let seconds = if lease.remaining > 0 { lease.remaining } else { lease.granted };
        leases.insert(lease.number, seconds.try_into().unwrap_or(0));
    }
    Ok(leases)
}

impl<R: Read + Seek> Iterator for Reader<R> {
    type Item = Result<Entry, DumpError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let next = self.next_entry().transpose();
        self.has_ended = !matches!(next, Some(Ok(_)));
        next
    }
}
