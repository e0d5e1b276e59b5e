//! Finds the locks and elections of an etcd keyspace. No I/O: the caller makes the calls of a [`LockSearch`].
//!
//! Each contender for the lock `NAME` has the key `NAME/LEASE`. The oldest key under `NAME/` holds the lock, even if it
//! belongs to a nested lock or is ordinary data. Other programs, such as Patroni, compete for a single leased key.
//!
//! Invariants: all etcd calls read one revision; only the values of claims are read; a queue that was read in part is
//! omitted, because a waiter could appear as its holder.
//!
//! Not here: kv's own locks (kv-client, `lock`); serving locks (kv-etcd, `recipes`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::Selection;
use kv_proto::ids::LeaseId;
use kv_proto::keys::prefix_end;
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Page, PageRequest, Refusal, Reply};
use kv_proto::pb::v1;

use crate::document::document;
use crate::entries::KeyView;
use crate::text::{show, utf8};

/// A longer value is truncated.
const OWNER_BYTES_MAX: usize = 1024;

document! {
    /// A holder of a lock or a waiter for it.
    ClaimView(entry: &KeyValue, holds: bool) {
        /// The key's value: a candidate's proposal, and empty for most locks.
        owner: String = utf8(&entry.value).unwrap_or_else(|| show(&entry.value)),
        mode: &'static str = "exclusive",
        holds: bool = holds,
        /// The revision that created the key.
        token: String = entry.create_revision.to_string(),
        /// Always null, because a key does not record the time of its creation.
        since_ms: Option<u64> = None,
        #[serde(flatten)]
        key: KeyView = KeyView::of(&entry.key),
        lease: Option<String> = (entry.lease != 0).then(|| LeaseId(entry.lease.cast_unsigned()).to_string()),
    }
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Locks {
    /// The keys of each lock in queue order, by the lock's name. The first key holds the lock.
    pub queues: BTreeMap<Bytes, Vec<KeyValue>>,
    /// Whether the search ended before it had read all keys.
    pub is_partial: bool,
}

#[derive(Debug)]
enum Target {
    Queue(Bytes),
    Key(Bytes),
    Prefix(Bytes),
}

/// Lists keys without their values, forms the queues, and then reads the values of their keys.
#[derive(Debug)]
pub struct LockSearch {
    target: Target,
    /// The remaining reads, with the next one last.
    pending: Vec<PageRequest>,
    revision: i64,
    /// The listing ends when its keys have used this much more memory.
    spare_bytes: usize,
    entries: BTreeMap<Bytes, KeyValue>,
    queues: BTreeMap<Bytes, Vec<Bytes>>,
    is_partial: bool,
}

impl LockSearch {
    /// Searches for the queue of one lock, among keys of up to `bytes_max`.
    #[must_use]
    pub fn queue(name: &[u8], bytes_max: usize) -> Self {
        Self::new(Target::Queue(Bytes::copy_from_slice(name)), prefix_range(&queue_prefix(name)), bytes_max)
    }

    /// Reads a lock that is a single leased key.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        let key = Bytes::copy_from_slice(key);
        Self::new(Target::Key(key.clone()), PageRequest { key, ..PageRequest::default() }, usize::MAX)
    }

    /// Searches for all queues under a prefix, and for leased keys that end in `/leader`, among keys of up to
    /// `bytes_max`.
    #[must_use]
    pub fn prefix(prefix: &[u8], bytes_max: usize) -> Self {
        Self::new(Target::Prefix(Bytes::copy_from_slice(prefix)), prefix_range(prefix), bytes_max)
    }

    fn new(target: Target, range: PageRequest, spare_bytes: usize) -> Self {
        let pending = vec![PageRequest { keys_only: true, ..range }];
        Self {
            target,
            pending,
            revision: 0,
            spare_bytes,
            entries: BTreeMap::new(),
            queues: BTreeMap::new(),
            is_partial: false,
        }
    }

    /// Returns the call to make next, or `None` if the search has ended.
    #[must_use]
    pub fn next_call(&self) -> Option<Call> {
        let range = self.pending.last()?.clone();
        let revision = self.revision;
        Some(Kind::Page(PageRequest { revision, is_continuation: revision > 0, limit: u64::MAX, ..range }).into())
    }

    /// Ends the listing of keys after the next reply.
    pub fn stop_listing(&mut self) {
        self.spare_bytes = 0;
    }

    /// Takes the reply to the last call.
    ///
    /// # Errors
    /// If the search's revision is no longer stored.
    pub fn accept(&mut self, reply: Reply) -> Result<(), ServiceError> {
        if reply.refusal() != Refusal::None {
            let why = "the keyspace was compacted or restored while its locks were read: try again".to_owned();
            return Err(ServiceError::Refused { why, force: String::new() });
        }
        let Some(request) = self.pending.pop() else { return Ok(()) };
        if self.revision == 0 {
            self.revision = reply.revision;
        }
        let page = reply.page.unwrap_or_default();
        for entry in page.kvs {
            self.spare_bytes = self.spare_bytes.saturating_sub(entry.key.len() + size_of::<KeyValue>());
            // A slice would keep the whole reply in memory.
            let key = Bytes::copy_from_slice(&entry.key);
            let value = Bytes::copy_from_slice(truncated(&entry.value));
            self.entries.insert(key.clone(), KeyValue { key, value, ..entry });
        }
        if !page.next_key.is_empty() && (self.spare_bytes > 0 || !request.keys_only) {
            self.pending.push(PageRequest { key: page.next_key, ..request });
        } else if request.keys_only {
            self.is_partial = !page.next_key.is_empty();
            self.form_queues(&page.next_key);
            self.plan_value_reads();
        }
        Ok(())
    }

    /// Returns the next call as a native scan, for a standby, which refuses etcd calls.
    #[must_use]
    pub fn next_scan(&self) -> Option<v1::ScanRequest> {
        let PageRequest { key, range_end, keys_only, .. } = self.pending.last()?;
        let end = Selection::new(key, range_end).range()?.end().clone();
        Some(v1::ScanRequest { start: key.clone(), end, keys_only: *keys_only, ..v1::ScanRequest::default() })
    }

    /// Takes the first entries of that scan, which may be none only if it has ended.
    ///
    /// # Errors
    /// If the cluster does not report the order in which keys were created.
    pub fn accept_scan(&mut self, entries: Vec<v1::KeyValue>, has_more: bool) -> Result<(), ServiceError> {
        if entries.iter().any(|entry| entry.lease_id != 0 && entry.etcd.is_none()) {
            let why = "the order of a standby's locks is unknown at this feature level: run `kvctl upgrade finish`";
            return Err(ServiceError::Refused { why: why.to_owned(), force: String::new() });
        }
        let after = entries.last().filter(|_| has_more).map(|last| Bytes::from([last.key.as_ref(), &[0]].concat()));
        let is_in_range = |key: &Bytes| {
            self.pending.last().is_some_and(|request| Selection::new(&request.key, &request.range_end).contains(key))
        };
        let next_key = after.filter(is_in_range).unwrap_or_default();
        let convert = |v1::KeyValue { key, value, lease_id, etcd, .. }| {
            let create_revision = etcd?.create_revision;
            Some(KeyValue { key, value, create_revision, lease: lease_id.cast_signed(), ..KeyValue::default() })
        };
        let page = Page { kvs: entries.into_iter().filter_map(convert).collect(), next_key, ..Page::default() };
        self.accept(Reply { page: Some(page), ..Reply::default() })
    }

    /// `unread` is the first key that was not listed, or empty.
    fn form_queues(&mut self, unread: &[u8]) {
        let mut queues = BTreeMap::<Bytes, Vec<&KeyValue>>::new();
        if let Target::Queue(name) = &self.target {
            queues.insert(name.clone(), Vec::new());
        }
        for entry in self.entries.values().filter(|entry| entry.lease != 0) {
            match (&self.target, lock_name(entry)) {
                (Target::Queue(wanted), Some(name)) if name == *wanted => queues.entry(name).or_default().push(entry),
                (Target::Prefix(prefix), Some(name)) if queue_prefix(&name).starts_with(prefix) => {
                    queues.entry(name).or_default().push(entry);
                }
                (Target::Prefix(_), None) if entry.key.ends_with(b"/leader") => {
                    self.queues.insert(entry.key.clone(), vec![entry.key.clone()]);
                }
                (Target::Key(key), _) => {
                    self.queues.insert(key.clone(), vec![key.clone()]);
                }
                _ => {}
            }
        }
        for (name, mut queue) in queues {
            let prefix = queue_prefix(&name);
            let rivals = self.entries.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
            queue.extend(rivals.map(|(_, entry)| entry).min_by_key(|entry| entry.create_revision));
            queue.sort_by_key(|&entry| (entry.create_revision, &entry.key));
            queue.dedup();
            if !queue.is_empty() && !unread.starts_with(&prefix) {
                self.queues.insert(name, queue.iter().map(|entry| entry.key.clone()).collect());
            }
        }
    }

    /// Plans one read for each run of adjacent claims.
    fn plan_value_reads(&mut self) {
        let claims: BTreeSet<_> = self.queues.values().flatten().collect();
        let mut is_in_run = false;
        for key in self.entries.keys() {
            let is_claim = claims.contains(key);
            match self.pending.last_mut() {
                Some(run) if is_claim && is_in_run => run.range_end = [key.as_ref(), &[0]].concat().into(),
                _ if is_claim => self.pending.push(PageRequest { key: key.clone(), ..PageRequest::default() }),
                _ => {}
            }
            is_in_run = is_claim;
        }
    }

    /// Returns the locks, once there is no further call.
    #[must_use]
    pub fn finish(self) -> Locks {
        let entries = |keys: Vec<Bytes>| keys.iter().filter_map(|key| self.entries.get(key).cloned()).collect();
        let queues = self.queues.into_iter().map(|(name, keys)| (name, entries(keys))).collect();
        Locks { queues, is_partial: self.is_partial }
    }
}

/// Shortens a value. Text stays valid UTF-8.
fn truncated(value: &[u8]) -> &[u8] {
    let starts_character = |end: &usize| value.get(*end).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (OWNER_BYTES_MAX - 3..=OWNER_BYTES_MAX).rfind(starts_character).unwrap_or(OWNER_BYTES_MAX);
    value.get(..end).unwrap_or(value)
}

fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

fn prefix_range(prefix: &[u8]) -> PageRequest {
    let range_end = prefix_end(prefix).unwrap_or(Bytes::from_static(&[0]));
    PageRequest { key: Bytes::copy_from_slice(prefix), range_end, ..PageRequest::default() }
}

/// Returns `NAME` if the key is `NAME/LEASE`. Go's client writes the lease in hexadecimal, and others in decimal.
fn lock_name(entry: &KeyValue) -> Option<Bytes> {
    let slash = entry.key.iter().rposition(|byte| *byte == b'/')?;
    let lease = std::str::from_utf8(entry.key.get(slash + 1..)?).ok()?;
    let is_own = [16, 10].into_iter().any(|radix| i64::from_str_radix(lease, radix) == Ok(entry.lease));
    is_own.then(|| entry.key.slice(..slash))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key, lease, creating revision and value.
    const STORE: [(&str, i64, i64, &str); 8] = [
        ("a/-1f", -31, 4, "second"),
        ("a/10", 10, 5, "third"),
        ("a/ff", 255, 3, "first"),
        ("b/1", 1, 7, "outer"),
        ("b/c/2", 2, 6, "inner"),
        ("data/3", 4, 2, "unread"),
        ("data/leader", 0, 2, "unread"),
        ("pg/leader", 5, 8, "primary"),
    ];

    /// Serves pages of two keys. Returns each lock's name and owners, and whether the search was partial.
    fn run(mut search: LockSearch) -> (Vec<String>, bool) {
        let mut revision = 8;
        while let Some(Call { kind: Some(Kind::Page(request)), .. }) = search.next_call() {
            assert_eq!(request.revision, if revision == 8 { 0 } else { 8 });
            let selection = Selection::new(&request.key, &request.range_end);
            let selected = STORE.into_iter().filter(|(key, ..)| selection.contains(key.as_bytes()));
            let mut found = selected.map(|(key, lease, create_revision, value)| {
                let value = if request.keys_only { "" } else { value };
                assert_ne!(value, "unread");
                KeyValue { key: key.into(), lease, create_revision, value: value.into(), ..KeyValue::default() }
            });
            let kvs = found.by_ref().take(2).collect();
            let page = Page { kvs, next_key: found.next().unwrap_or_default().key, ..Page::default() };
            search.accept(Reply { revision, page: Some(page), ..Reply::default() }).unwrap();
            revision += 1;
        }
        let locks = search.finish();
        let line = |(name, queue): (&Bytes, &Vec<KeyValue>)| {
            queue.iter().fold(show(name), |line, entry| line + " " + &show(&entry.value))
        };
        (locks.queues.iter().map(line).collect(), locks.is_partial)
    }

    #[test]
    fn the_oldest_key_under_a_name_holds_its_lock() {
        let (all, is_partial) = run(LockSearch::prefix(b"", usize::MAX));
        assert_eq!(all, ["a first second third", "b inner outer", "b/c inner", "pg/leader primary"]);
        assert!(!is_partial);
        assert_eq!(run(LockSearch::queue(b"b", usize::MAX)).0, ["b inner outer"]);
        assert!(run(LockSearch::queue(b"free", usize::MAX)).0.is_empty());
    }

    #[test]
    fn a_single_key_is_a_lock_only_with_a_lease() {
        assert_eq!(run(LockSearch::key(b"pg/leader")).0, ["pg/leader primary"]);
        assert!(run(LockSearch::key(b"data/leader")).0.is_empty());
    }

    #[test]
    fn a_queue_that_was_read_in_part_is_omitted() {
        let (found, is_partial) = run(LockSearch::prefix(b"", 3 * size_of::<KeyValue>()));
        assert_eq!(found, ["a first second third"]);
        assert!(is_partial);
        assert!(run(LockSearch::prefix(b"a/1", usize::MAX)).0.is_empty());
    }

    #[test]
    fn a_long_owner_stays_text() {
        assert_eq!(truncated("日".repeat(1000).as_bytes()), "日".repeat(341).as_bytes());
    }
}
