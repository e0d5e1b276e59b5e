//! Range scans inside a transaction.
//!
//! The commit validates both the keys that were found and the absence of others, which prevents phantom reads.
//!
//! Not here: the commit (`transaction`).

use std::collections::BTreeMap;
use std::future::IntoFuture;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::keys;

use super::{State, Transaction};
use crate::data::{Data, Entry};
use crate::error::{Error, Result};
use crate::requests::scan::Scan;
use crate::service_error::ServiceError;

/// The maximum number of keys per scan: a request's limit on conditions, less a margin for other keys.
const KEYS_MAX: usize = 4_000;

/// Reads up to 4,000 keys in order, including the transaction's own writes. With a limit, only the range up to the last
/// returned key can conflict. In a hash keyspace all keys must share a hash tag, as with the prefix `{user1}:`.
///
/// ```no_run
/// use kv_client::{Client, Error, Transaction};
///
/// /// Takes the first job of a queue, so that no other worker does.
/// async fn take(queue: Transaction) -> Result<Option<kv_client::Entry>, Error> {
///     let first = queue.scan().prefix("{jobs}:").limit(1).await?.pop();
///     if let Some(job) = &first {
///         queue.delete(job.key.clone());
///     }
///     Ok(first)
/// }
/// # async fn run(client: Client) -> Result<(), Error> {
/// let job = client.transaction(take).await?;
/// # Ok(()) }
/// ```
#[must_use = "a scan does nothing before it is awaited"]
pub struct TransactionScan {
    transaction: Transaction,
    scan: Scan,
    limit: usize,
}

impl TransactionScan {
    pub(super) fn new(transaction: &Transaction) -> Self {
        Self { transaction: transaction.clone(), scan: Scan::new(&transaction.scope), limit: usize::MAX }
    }

    /// Scans only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.scan = self.scan.prefix(prefix);
        self
    }

    /// Sets the inclusive start key. Cannot be combined with a prefix.
    pub fn start(mut self, key: impl Into<Data>) -> Self {
        self.scan = self.scan.start(key);
        self
    }

    /// Sets the exclusive end key. Cannot be combined with a prefix.
    pub fn end(mut self, key: impl Into<Data>) -> Self {
        self.scan = self.scan.end(key);
        self
    }

    /// Limits the number of entries.
    pub fn limit(mut self, entries: usize) -> Self {
        self.limit = entries;
        self
    }

    async fn run(self) -> Result<Vec<Entry>> {
        let Self { transaction: Transaction { scope, deadline, reserve, at, state }, scan, limit } = self;
        let (start, end) = scan.bounds().ends();
        let scan = scan.consistency(super::consistency(at)).reserve(reserve);
        scan.check()?;
        if limit == 0 {
            return Ok(Vec::new());
        }
        let range = Range { start, end };
        let routes = scope.known_routes(deadline).await?;
        if keys::range(routes.keyspace(), routes.layout(), &range.start, &range.end).is_none() {
            return Err(unusable(&range));
        }
        // The transaction may already have deleted some of the stored keys.
        let wanted = limit.saturating_add(state.lock().deleted_within(&range));
        let scan = scan.limit(wanted.min(KEYS_MAX));
        let mut found = Vec::new();
        let mut pages = 0;
        let mut next = None;
        loop {
            let page = scan.clone().timeout(deadline.remaining()).page(next).await?;
            found.extend(page.entries);
            pages += 1;
            next = page.next;
            if next.is_none() || found.len() >= wanted {
                break;
            }
            if found.len() >= KEYS_MAX {
                let why =
                    format!("a transaction reads at most {KEYS_MAX} keys of a range; a snapshot reads any number");
                return Err(Error::foreseen(ServiceError::invalid("limit", why)));
            }
        }
        found.truncate(wanted);
        let last = found.last().filter(|_| found.len() == wanted);
        let read = Range { end: last.map_or(range.end, |last| after(&last.key)), start: range.start };
        let mut state = state.lock();
        state.requests += pages;
        for entry in found {
            state.note(entry.key.clone(), Some(entry));
        }
        let mut entries = state.within(&read);
        entries.truncate(limit);
        state.record_range(read);
        Ok(entries)
    }
}

impl IntoFuture for TransactionScan {
    type Output = Result<Vec<Entry>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A half-open key range. An empty `end` means unbounded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Range {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || key < self.end)
    }
}

impl State {
    fn deleted_within(&self, range: &Range) -> usize {
        self.writes.iter().filter(|(key, written)| written.is_none() && range.contains(key)).count()
    }

    /// The keys of a range as the transaction sees them.
    fn within(&self, range: &Range) -> Vec<Entry> {
        let reads = self.reads.iter().filter(|(key, _)| range.contains(key));
        let writes = self.writes.iter().filter(|(key, _)| range.contains(key));
        let mut entries: BTreeMap<&Bytes, Option<Entry>> = reads.map(|(key, found)| (key, found.clone())).collect();
        entries.extend(writes.map(|(key, written)| (key, super::own(key, written.as_ref()))));
        entries.into_values().flatten().collect()
    }

    /// Records a scanned range, merging it with ranges that it overlaps or touches.
    fn record_range(&mut self, mut read: Range) {
        let reaches = |one: &Range, other: &Range| one.end.is_empty() || other.start <= one.end;
        self.ranges.retain(|other| {
            let is_apart = !(reaches(&read, other) && reaches(other, &read));
            if !is_apart {
                read.start = Bytes::clone((&read.start).min(&other.start));
                let is_open = read.end.is_empty() || other.end.is_empty();
                read.end = if is_open { Bytes::new() } else { Bytes::clone((&read.end).max(&other.end)) };
            }
            is_apart
        });
        self.ranges.insert(read);
    }
}

fn unusable(range: &Range) -> Error {
    if !range.end.is_empty() && range.end <= range.start {
        return Error::foreseen(ServiceError::invalid("end", "must come after start"));
    }
    let why = "in a hash keyspace a transaction can scan only keys of one hash tag, such as the prefix `{user1}:`; \
     otherwise use a snapshot or a range keyspace";
    Error::foreseen(ServiceError::invalid("prefix", why))
}

/// Returns the smallest key after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut state = State::default();
        let range = |start: &'static str, end: &'static str| Range { start: start.into(), end: end.into() };
        for (start, end) in [("c", "d"), ("f", "g"), ("a", "b"), ("b", "c"), ("x", ""), ("e", "h")] {
            state.record_range(range(start, end));
        }
        assert_eq!(state.ranges, [range("a", "d"), range("e", "h"), range("x", "")].into());
        state.record_range(range("", "y"));
        assert_eq!(state.ranges, [range("", "")].into());
    }
}
