//! Reads a scan one response at a time, with a binary cursor that only this client understands.
//!
//! Not here: pages of a fixed size with a text cursor (`listing`).

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::keys::keyspace_range;
use kv_proto::pb::v1 as pb;

use super::{Read, Scan};
use crate::data::{Data, Entry, TimeToLive};
use crate::error::{Error, Result};
use crate::requests::scan_plan::ScanPosition;

/// An opaque, storable position from which a scan with the same bounds and options continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(Bytes);

impl Cursor {
    fn at(resume_at: ScanPosition) -> Self {
        Self(resume_at.encode())
    }

    /// Restores a cursor from [`Cursor::as_bytes`]. Invalid bytes fail the page request that uses them.
    pub fn from_bytes(bytes: impl Into<Data>) -> Self {
        Self(bytes.into().0)
    }

    /// Returns the cursor's bytes for storage.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The entries. A page may be short or empty even before the end.
    pub entries: Vec<Entry>,
    /// The cursor of the next page, or `None` at the end.
    pub next: Option<Cursor>,
}

impl Scan {
    /// Reads one response of a shard: the first, or the one at `cursor`. [`Scan::scan_page`] returns full pages.
    pub fn page(self, cursor: impl Into<Option<Cursor>>) -> ScanPageRequest {
        ScanPageRequest { scan: self, cursor: cursor.into() }
    }
}

/// One page of a scan; awaiting it gives a [`Page`].
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let mut cursor = None;
/// loop {
///     let page = client.scan().page_size(100).page(cursor).await?;
///     println!("{} entries", page.entries.len());
///     cursor = page.next;
///     if cursor.is_none() {
///         break;
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct ScanPageRequest {
    scan: Scan,
    cursor: Option<Cursor>,
}

impl ScanPageRequest {
    async fn run(self) -> Result<Page> {
        let Read { entries, next } = self.read().await?;
        Ok(Page { entries: entries.into_iter().map(Entry::from).collect(), next: next.map(Cursor::at) })
    }

    /// Reads the page together with each entry's remaining TTL.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
    /// let (page, ttls) = client.scan().prefix("session/").page(None).with_ttl().await?;
    /// for (entry, ttl) in page.entries.iter().zip(ttls) {
    ///     println!("{:?} exists {ttl:?}", entry.key);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the request fails.
    pub async fn with_ttl(self) -> Result<(Page, Vec<TimeToLive>)> {
        let Read { entries, next } = self.read().await?;
        let (entries, ttls) = entries.into_iter().map(TimeToLive::beside).unzip();
        Ok((Page { entries, next: next.map(Cursor::at) }, ttls))
    }

    /// Reads the page as wire entries with all their metadata, and the cursor of the next page.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn in_full(self) -> Result<(Vec<pb::KeyValue>, Option<Cursor>)> {
        let Read { entries, next } = self.read().await?;
        Ok((entries, next.map(Cursor::at)))
    }

    async fn read(self) -> Result<Read> {
        let cached = self.scan.scope.routes.known();
        let read = self.read_once().await;
        if read.is_err() && self.scan.must_replan(cached.as_deref()) { self.read_once().await } else { read }
    }

    async fn read_once(&self) -> Result<Read> {
        let scan = &self.scan;
        scan.check()?;
        let routes = scan.routes().await?;
        let end = Read { entries: vec![], next: None };
        if scan.limit == Some(0) {
            return Ok(end);
        }
        let Some(range) = scan.range(&routes)? else { return Ok(end) };
        let resume_at = match &self.cursor {
            None => ScanPosition { position: range.start().clone(), resume: Bytes::new() },
            Some(cursor) => {
                let is_here =
                    |resume_at: &ScanPosition| keyspace_range(routes.keyspace()).contains(&resume_at.position);
                let resume_at = ScanPosition::decode(&cursor.0).filter(is_here);
                // Only a forward scan continues without a node's cursor.
                let resume_at = resume_at.filter(|resume_at| !(scan.reverse && resume_at.resume.is_empty()));
                let resume_at = resume_at.ok_or_else(|| Error::foreseen(ServiceError::CursorMismatch))?;
                // Cursors of older clients started at the beginning of the hash tag's slot.
                ScanPosition { position: resume_at.position.max(range.start().clone()), ..resume_at }
            }
        };
        if !range.contains(&resume_at.position) {
            return Ok(end);
        }
        scan.read(&range, resume_at).await
    }
}

impl std::future::IntoFuture for ScanPageRequest {
    type Output = Result<Page>;
    type IntoFuture = futures::future::BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
