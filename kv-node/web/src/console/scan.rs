//! Scans keyspaces for a console page, within a budget of keys, bytes and time.
//!
//! Invariants: the work of one page view does not grow with the keyspaces.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kv_proto::pb::v1::{KeyValue, ScanRequest, ScanResponse};
use tokio::time::Instant;

use crate::call::Call;
use crate::problem::{Problem, refused};

pub(super) const PAGE_KEYS: u16 = 1000;
const KEYS_MAX: usize = 20_000;
pub(super) const BYTES_MAX: usize = 4 << 20;
/// No further page is requested after this time, which is well below the timeout of the HTTP request.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const LIMIT_REACHED: &str = "The scan reached its limit. Narrow the search to see the rest.";

/// Returns the size of the keys and values.
pub(super) fn size_of_entries(entries: &[KeyValue]) -> usize {
    entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum()
}

/// Reads one page. Fails with `REFUSED` if an older node has ignored `user_keys_only`.
pub(super) async fn read_page(call: &Call, keyspace: &str, request: &ScanRequest) -> Result<ScanResponse, Problem> {
    let page = call.read(keyspace, |header| ScanRequest { header, ..request.clone() }).await?;
    if request.user_keys_only && !page.user_keys_only {
        return Err(refused("an older node cannot omit internal rows: include them, or upgrade that node"));
    }
    Ok(page)
}

/// The work that the scans of one page view have done. Concurrent scans may share a budget.
pub(super) struct Budget {
    keys: AtomicUsize,
    bytes: AtomicUsize,
    began: Instant,
}

impl Budget {
    pub(super) fn new() -> Self {
        Self { keys: AtomicUsize::new(0), bytes: AtomicUsize::new(0), began: Instant::now() }
    }

    fn is_spent(&self) -> bool {
        self.keys.load(Ordering::Relaxed) >= KEYS_MAX
            || self.bytes.load(Ordering::Relaxed) >= BYTES_MAX
            || self.began.elapsed() >= SCAN_TIMEOUT
    }

    fn spend(&self, entries: &[KeyValue]) {
        self.keys.fetch_add(entries.len(), Ordering::Relaxed);
        self.bytes.fetch_add(size_of_entries(entries), Ordering::Relaxed);
    }
}

pub(super) struct BoundedScan<'a> {
    /// The request for the next page, or `None` once the scan is complete.
    pub(super) next: Option<ScanRequest>,
    keyspace: &'a str,
    budget: &'a Budget,
}

impl<'a> BoundedScan<'a> {
    pub(super) fn new(keyspace: &'a str, request: ScanRequest, budget: &'a Budget) -> Self {
        Self { next: Some(ScanRequest { page_size: PAGE_KEYS.into(), ..request }), keyspace, budget }
    }

    /// Returns the next page, or `None` if the scan is complete or its budget is spent.
    pub(super) async fn page(&mut self, call: &Call) -> Result<Option<Vec<KeyValue>>, Problem> {
        let Some(request) = self.next.clone().filter(|_| !self.budget.is_spent()) else { return Ok(None) };
        let page = read_page(call, self.keyspace, &request).await?;
        self.budget.spend(&page.entries);
        self.next = (!page.cursor.is_empty()).then(|| ScanRequest { cursor: page.cursor, ..request });
        Ok(Some(page.entries))
    }
}
