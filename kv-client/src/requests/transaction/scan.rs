//! Range scans inside a transaction.
//!
//! The commit validates both the keys that were found and the absence of others, which prevents phantom reads.
//!
//! Not here: the commit (`commit`).

use std::future::IntoFuture;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::keys::{self, Layout};

use super::Transaction;
use super::state::Range;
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
    reverse: bool,
}

impl TransactionScan {
    pub(super) fn new(transaction: &Transaction) -> Self {
        Self {
            transaction: transaction.clone(),
            scan: Scan::new(transaction.target()),
            limit: usize::MAX,
            reverse: false,
        }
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

    /// Returns the keys in descending order. Requires a range keyspace and feature level 14.
    pub fn reverse(mut self) -> Self {
        self.scan = self.scan.reverse();
        self.reverse = true;
        self
    }

    async fn run(self) -> Result<Vec<Entry>> {
        let Self { transaction, scan, limit, reverse } = self;
        let deadline = transaction.deadline();
        let state = &transaction.state;
        let (start, end) = scan.bounds().ends();
        let scan = scan.consistency(transaction.consistency()).reserve(transaction.reserve);
        scan.check()?;
        if limit == 0 {
            return Ok(Vec::new());
        }
        let range = Range { start, end };
        state.lock().check_scan(&range)?;
        let routes = transaction.target().known_routes(deadline).await?;
        if reverse && routes.layout() == Layout::Hash {
            return Err(Error::foreseen(ServiceError::invalid("reverse", "needs a range keyspace")));
        }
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
            let (entries, cursor) = scan.clone().timeout(deadline.remaining()).page(next).in_full().await?;
            found.extend(entries);
            pages += 1;
            next = cursor;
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
        let read = match found.last().filter(|_| found.len() == wanted) {
            Some(last) if reverse => Range { start: last.key.clone(), ..range },
            Some(last) => Range { end: after(&last.key), ..range },
            None => range,
        };
        let mut state = state.lock();
        state.requests += pages;
        for entry in found {
            state.note(entry.key.clone(), Some(entry));
        }
        let mut entries = state.within(&read);
        if reverse {
            entries.reverse();
        }
        entries.truncate(limit);
        state.record_range(read);
        Ok(entries)
    }
}

impl IntoFuture for TransactionScan {
    type Output = Result<Vec<Entry>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let contention = self.transaction.contention;
        Box::pin(async move { self.run().await.map_err(|error| contention.explain(error)) })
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
