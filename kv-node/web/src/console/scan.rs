//! Scans the selected keyspace for a console page, within a budget of keys, bytes and time.
//!
//! Invariants: the work of one page view does not grow with the keyspace.

use std::time::Duration;

use kv_proto::pb::v1::{KeyValue, ScanRequest};
use tokio::time::Instant;

use super::context::PageContext;
use crate::problem::Problem;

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

pub(super) struct BoundedScan {
    /// The request for the next page, or `None` once the scan is complete.
    pub(super) next: Option<ScanRequest>,
    keys: usize,
    bytes: usize,
    began: Instant,
}

impl BoundedScan {
    pub(super) fn new(request: ScanRequest) -> Self {
        let next = Some(ScanRequest { page_size: PAGE_KEYS.into(), ..request });
        Self { next, keys: 0, bytes: 0, began: Instant::now() }
    }

    /// Returns the next page, or `None` if the scan is complete or its budget is spent.
    pub(super) async fn page(&mut self, context: &PageContext) -> Result<Option<Vec<KeyValue>>, Problem> {
        let has_budget = self.keys < KEYS_MAX && self.bytes < BYTES_MAX && self.began.elapsed() < SCAN_TIMEOUT;
        let Some(request) = self.next.take_if(|_| has_budget) else { return Ok(None) };
        let page = context.call.read(context.keyspace(), |header| ScanRequest { header, ..request.clone() }).await?;
        self.keys += page.entries.len();
        self.bytes += size_of_entries(&page.entries);
        if !page.cursor.is_empty() {
            self.next = Some(ScanRequest { cursor: page.cursor, ..request });
        }
        Ok(Some(page.entries))
    }
}
