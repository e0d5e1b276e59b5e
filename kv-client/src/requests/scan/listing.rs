//! Pages of a fixed size with a text cursor, for a list that continues in another request or process.
//!
//! Invariants: the cursor is the node's own, so the clients of all languages accept it; a response is never cut, because
//! its cursor lies after its last entry.
//!
//! Not here: [`Scan::page`], which returns one response of one shard.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::v1 as pb;

use super::Scan;
use crate::data::Entry;
use crate::error::{Error, Result};

/// The size of a page without [`Scan::limit`].
const DEFAULT_LIMIT: usize = 100;

/// The result of [`Scan::scan_page`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanPage {
    /// The entries. Only the last page has fewer than the limit, and it may be empty.
    pub entries: Vec<Entry>,
    /// The cursor of the next page, which is safe in a URL, or `None` after the last page.
    pub cursor: Option<String>,
}

impl Scan {
    /// Reads the page at a cursor, or the first page for `None` or an empty text. A page has [`Scan::limit`] entries: 1
    /// to 10,000, by default 100. The timeout covers the whole page.
    ///
    /// A cursor is valid in any process and in the client of any language, for a scan with the same bounds and options.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client, cursor: Option<&str>) -> Result<(), kv_client::Error> {
    /// let page = client.scan().prefix("user:").limit(20).scan_page(cursor).await?;
    /// println!("{} users; next page: {:?}", page.entries.len(), page.cursor);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `INVALID_REQUEST` for a malformed cursor, and `CURSOR_MISMATCH` for that of another scan. Also if a request fails.
    pub async fn scan_page(self, cursor: Option<&str>) -> Result<ScanPage> {
        let invalid = |field, why: String| Error::foreseen(ServiceError::invalid(field, why));
        self.check()?;
        let limit = self.limit.unwrap_or(DEFAULT_LIMIT);
        if !(1..=PAGE_ENTRIES_MAX).contains(&limit) {
            return Err(invalid("limit", format!("must be between 1 and {PAGE_ENTRIES_MAX}, is {limit}")));
        }
        if self.within != KeyRange::all() {
            return Err(invalid("within", "cannot be combined with scan_page".to_owned()));
        }
        let malformed = || invalid("cursor", "is not the cursor of a page: pass it unchanged".to_owned());
        let mut cursor = decode_cursor(cursor.unwrap_or_default()).ok_or_else(malformed)?;
        let deadline = self.scope.deadline(self.timeout);
        let routes = self.scope.known_routes(deadline).await?;
        let mut entries = Vec::new();
        if self.range(&routes)?.is_none() {
            return Ok(ScanPage::default());
        }
        loop {
            let page_size = i32::try_from(limit - entries.len()).unwrap_or(i32::MAX);
            let mut page =
                self.send_to_any_node(pb::ScanRequest { page_size, ..self.request(cursor) }, deadline).await?;
            self.keep_matching(&mut page.entries);
            entries.extend(page.entries.into_iter().map(Entry::from));
            cursor = page.cursor;
            if cursor.is_empty() || entries.len() >= limit {
                return Ok(ScanPage { entries, cursor: (!cursor.is_empty()).then(|| encode_cursor(&cursor)) });
            }
        }
    }
}

pub(crate) fn encode_cursor(cursor: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(cursor)
}

/// Accepts only a text that [`encode_cursor`] returns.
pub(crate) fn decode_cursor(text: &str) -> Option<Bytes> {
    URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
}
