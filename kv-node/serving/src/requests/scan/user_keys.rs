//! Reads a page without the internal rows of leases, locks, consumer groups, replication and Redis.
//!
//! The storage scan selects by key alone, but a row's class can also depend on its lifetime, its value and another key
//! (ADR 0095). The page is therefore filtered afterwards, and read again with a higher limit if little of it remains.
//!
//! Invariants: the entries come from one scan, and so from one state; the page has every user's key up to its cursor.
//!
//! Not here: the classification (kv-proto, `reserved_keys`); the limits of one scan (`page`).

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_node_state::router::Space;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::v1::KeyValue;
use kv_proto::reserved_keys::{ReservedKey, Row, RowClass, first_position_key};
use kv_raft::clock::Clock;
use kv_raft::command::Versioned;
use kv_raft::data_engine::{DataError, ReadView};

use super::page::{Job, Page};

/// A page is read again with room for this many times the internal rows that it had.
const GROWTH_FACTOR: usize = 4;

/// The result of reading a single key from the shard.
enum Lookup {
    Found(Versioned),
    Absent,
    /// The key belongs to another shard.
    Elsewhere,
}

/// Reads the stored row of a user key.
type ReadRow<'a> = &'a dyn Fn(&[u8]) -> Result<Lookup, DataError>;

/// Tells the users' keys of one keyspace from its internal rows.
#[derive(Clone)]
pub(super) struct UserKeyFilter {
    pub(super) space: Space,
    pub(super) holds_redis_rows: bool,
    /// Set if the keyspace's values are encrypted.
    pub(super) cipher: Option<Arc<TenantCipher>>,
}

impl UserKeyFilter {
    /// Like [`Job::run`], for users' keys only. Blocks on disk I/O.
    pub(super) fn run(&self, job: &Job, view: &ReadView, clock: &Clock) -> Result<Page, DataError> {
        let read_row = |key: &[u8]| {
            let key = self.space.encode(key);
            if !view.range().contains(&key) {
                return Ok(Lookup::Elsewhere);
            }
            let found = job.at.map_or_else(|| view.get(&key), |at| view.get_at(&key, at))?;
            Ok(found.map_or(Lookup::Absent, Lookup::Found))
        };
        self.fill(job, |job| job.run(view, clock), &read_row)
    }

    fn fill(
        &self,
        job: &Job,
        scan: impl Fn(&Job) -> Result<Page, DataError>,
        read_row: ReadRow<'_>,
    ) -> Result<Page, DataError> {
        let wanted = job.entries_max;
        let mut job = job.clone();
        loop {
            let mut page = scan(&job)?;
            let listed = page.entries.len();
            let mut kept = Vec::with_capacity(listed.min(wanted));
            for (index, entry) in page.entries.iter().enumerate() {
                if kept.len() == wanted {
                    page.next = Some(job.bounds.position_at(&self.space.encode(&entry.key)));
                    break;
                }
                if self.class(entry, job.keys_only, read_row)?.handling().is_counted {
                    kept.push(index);
                }
            }
            let larger = (wanted + (listed - kept.len()) * GROWTH_FACTOR).min(PAGE_ENTRIES_MAX);
            let has_hit_limit = listed == job.entries_max && page.next.is_some();
            let is_sparse = kept.len() * 2 < wanted;
            if !(has_hit_limit && is_sparse && larger > job.entries_max && Instant::now() < job.deadline) {
                return Ok(page.keep(&kept));
            }
            job.entries_max = larger;
        }
    }

    /// Classifies a listed entry. Only a key that looks like an internal row can cost further reads.
    fn class(&self, entry: &KeyValue, keys_only: bool, read_row: ReadRow<'_>) -> Result<RowClass, DataError> {
        let row = Row::without_value(entry);
        let class = row.class(self.holds_redis_rows);
        // The lifetime decides about leases and claims, and the key about all other rows that are not reserved.
        let may_be_users = matches!(class, RowClass::Lock | RowClass::Group | RowClass::Replication);
        if !may_be_users || ReservedKey::of(&entry.key).is_none() {
            return Ok(class);
        }
        let positions = first_position_key(&entry.key).map(|key| read_row(&key)).transpose()?;
        if matches!(positions, Some(Lookup::Found(_))) {
            return Ok(class);
        }
        // A lookup may see a later state than the scan. It says something about the listed row only if that is unchanged.
        let current = match read_row(&entry.key)? {
            Lookup::Found(found) if found.commit.0 == entry.commit_timestamp => Some(found.value),
            Lookup::Found(_) | Lookup::Absent | Lookup::Elsewhere => None,
        };
        let has_positions = (matches!(positions, Some(Lookup::Absent)) && current.is_some()).then_some(false);
        let stored = if keys_only { current } else { Some(entry.value.clone()) };
        let value = stored.and_then(|stored| self.decrypt(&entry.key, stored));
        Ok(Row { value: value.as_deref(), has_positions, ..row }.class(self.holds_redis_rows))
    }

    fn decrypt(&self, key: &[u8], stored: Bytes) -> Option<Bytes> {
        match &self.cipher {
            Some(cipher) => cipher.decrypt(key, &stored),
            None => Some(stored),
        }
    }
}

#[cfg(test)]
mod tests;
