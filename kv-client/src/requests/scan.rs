//! Range and prefix scans, as a stream, page by page or as a count.
//!
//! Invariants: entries come in range order: by key in a range keyspace, by (slot, key) in a hash keyspace; a key that
//! exists during the whole scan comes exactly once, also if shards are split or merged meanwhile.
//!
//! Not here: which shards a scan touches (scan_plan).

mod listing;
mod page;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::glob::Glob;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, keyspace_range};
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::v1 as pb;

pub use self::listing::ScanPage;
#[cfg(test)]
pub(crate) use self::listing::{decode_cursor, encode_cursor};
pub use self::page::{Cursor, Page, ScanPageRequest};
use super::scan_plan::{Bounds, ScanPosition, encoded_range, parts};
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::execute::{Deadline, Kind, Operation, RoutedResponse, Target};
use crate::routes::Routes;
use crate::scope::Scope;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;

/// The default page size: small enough for a quick response, and large enough to amortise the round trip.
const PAGE_SIZE: usize = 1000;

/// The number of shards whose first page is prefetched, which bounds the pages in memory.
const SHARDS_AHEAD: usize = 4;

/// Reads ranges of keys, as a stream or page by page. A range keyspace gives keys in order; a hash keyspace by slot,
/// and in order within a slot. Pages are read at different times, so only a snapshot scan is atomic.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use futures::TryStreamExt as _;
///
/// let mut users = client.scan().prefix("user:").limit(100).stream();
/// while let Some(entry) = users.try_next().await? {
///     println!("{:?} = {:?}", entry.key, entry.value);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a scan does nothing before its stream or page is read"]
pub struct Scan {
    scope: Arc<Scope>,
    bounds: Bounds,
    /// Encoded keys.
    within: KeyRange,
    pattern: Bytes,
    limit: Option<usize>,
    page_size: usize,
    page_bytes: Option<u32>,
    keys_only: bool,
    user_keys_only: bool,
    reverse: bool,
    consistency: Consistency,
    timeout: Option<Duration>,
    /// The `reserve` field of [`pb::RequestHeader`].
    reserve: u64,
}

impl Scan {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self {
            scope: scope.clone(),
            bounds: Bounds::default(),
            within: KeyRange::all(),
            pattern: Bytes::new(),
            limit: None,
            page_size: PAGE_SIZE,
            page_bytes: None,
            keys_only: false,
            user_keys_only: false,
            reverse: false,
            consistency: Consistency::default(),
            timeout: None,
            reserve: 0,
        }
    }

    pub(super) fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    /// Reserves the range, including missing keys, for a retried transaction.
    pub(super) fn reserve(mut self, reserve: u64) -> Self {
        self.reserve = reserve;
        self
    }

    /// Scans only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.bounds.prefix = prefix.into().0;
        self
    }

    /// Scans only keys that match a glob pattern with `*`, `?`, `[a-z]`, `[^a]` and backslash escapes. Nodes filter
    /// each page, so pages may be short or empty.
    pub fn matching(mut self, pattern: impl Into<Data>) -> Self {
        self.pattern = pattern.into().0;
        self
    }

    /// Sets the inclusive start key. Cannot be combined with a prefix. It does not continue a scan of a hash keyspace,
    /// which is not in key order: use [`Scan::scan_page`].
    pub fn start(mut self, key: impl Into<Data>) -> Self {
        self.bounds.start = key.into().0;
        self
    }

    /// Sets the exclusive end key. Cannot be combined with a prefix.
    pub fn end(mut self, key: impl Into<Data>) -> Self {
        self.bounds.end = key.into().0;
        self
    }

    /// Restricts the scan to a range of encoded keys, such as [`ShardRoute::range`](crate::ShardRoute::range), for
    /// parallel scans. The scan fails if the range belongs to another keyspace, such as a deleted one of this name.
    pub fn within(mut self, range: KeyRange) -> Self {
        self.within = range;
        self
    }

    /// Limits the total number of entries.
    pub fn limit(mut self, entries: usize) -> Self {
        self.limit = Some(entries);
        self
    }

    /// Sets the maximum number of entries per page, 1 to 10,000.
    pub fn page_size(mut self, entries: usize) -> Self {
        self.page_size = entries;
        self
    }

    /// Ends each page once its keys and values have this many bytes, at most and by default 2 MiB. Small pages suit a
    /// slow link. Older nodes ignore the limit.
    pub fn page_bytes(mut self, bytes: usize) -> Self {
        self.page_bytes = Some(u32::try_from(bytes).unwrap_or(u32::MAX));
        self
    }

    /// Leaves the values out.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Omits the internal rows of leases, locks, consumer groups and replication, also from a count. Fails with
    /// `REFUSED` if a node is too old to omit them.
    pub fn user_keys_only(mut self) -> Self {
        self.user_keys_only = true;
        self
    }

    /// Returns the keys in descending order; the start stays inclusive and the end exclusive. Requires a range keyspace
    /// and feature level 14, and cannot be combined with [`Scan::within`].
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Sets the consistency level. The default is linearizable.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Overrides the client's timeout for each page, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Streams all entries. Pages are fetched on demand, with several shards prefetched.
    #[must_use]
    pub fn stream(self) -> ScanStream {
        let limit = self.limit.unwrap_or(usize::MAX);
        let entries = stream::once(Arc::new(self).entries()).try_flatten().take(limit);
        ScanStream(entries.boxed())
    }

    /// Counts the keys, up to the limit if one is set. The nodes count, so no keys are transferred unless the scan uses
    /// [`Scan::within`]. Like a scan, a count is atomic only in a snapshot. Requires feature level 14.
    ///
    /// # Errors
    /// If the scan is invalid, or a request fails.
    pub async fn count(self) -> Result<u64> {
        let scan = Self { keys_only: true, reverse: false, ..self };
        if scan.within != KeyRange::all() {
            return scan.stream().try_fold(0, |count, _| std::future::ready(Ok(count + 1))).await;
        }
        scan.check()?;
        let routes = scan.scope.known_routes(scan.scope.deadline(scan.timeout)).await?;
        if scan.range(&routes)?.is_none() {
            return Ok(0);
        }
        let limit = scan.limit.map_or(u64::MAX, |limit| limit as u64);
        let mut count = 0;
        let mut cursor = Bytes::new();
        while count < limit {
            let request = pb::ScanRequest { count_only: true, ..scan.request(cursor) };
            let mut page = scan.send_to_any_node(request, scan.scope.deadline(scan.timeout)).await?;
            // Older nodes return the entries instead of a count.
            scan.keep_matching(&mut page.entries);
            count += page.count.unwrap_or(page.entries.len() as u64);
            if page.cursor.is_empty() {
                break;
            }
            cursor = page.cursor;
        }
        Ok(count.min(limit))
    }

    /// Returns the cached routes, or new ones if the range of [`Scan::within`] may belong to a newer keyspace.
    async fn routes(&self) -> Result<Arc<Routes>> {
        let deadline = self.scope.deadline(self.timeout);
        let routes = self.scope.known_routes(deadline).await?;
        if !self.is_foreign_to(&routes) {
            return Ok(routes);
        }
        self.scope.routes.refresh(deadline.at).await.map_err(|error| Error::from_call(error, Outcome::NotApplied, 1))
    }

    /// Returns whether the range of [`Scan::within`] lies outside the keyspace of these routes.
    fn is_foreign_to(&self, routes: &Routes) -> bool {
        self.within != KeyRange::all() && self.within.intersection(&keyspace_range(routes.keyspace())).is_none()
    }

    /// Returns whether a failed first read is repeated, because the routes that were `cached` before it belong to a
    /// deleted keyspace. A snapshot scan is not repeated: its timestamp could show the new keyspace as empty.
    fn must_replan(&self, cached: Option<&Routes>) -> bool {
        let current = self.scope.routes.known();
        let is_recreated = cached.zip(current).is_some_and(|(cached, current)| cached.keyspace() < current.keyspace());
        is_recreated && !matches!(self.consistency, Consistency::Snapshot { .. })
    }

    /// Returns the range of encoded keys that the scan covers.
    fn range(&self, routes: &Routes) -> Result<Option<KeyRange>> {
        // An empty result would pass for the end of the keys.
        if self.is_foreign_to(routes) {
            let why = "is a range of another keyspace, or of a deleted one of this name";
            return Err(Error::foreseen(ServiceError::invalid("within", why)));
        }
        Ok(encoded_range(routes, &self.bounds).and_then(|range| range.intersection(&self.within)))
    }

    /// Entries of one page; never more than the limit asks for.
    fn page_entries(&self) -> usize {
        self.page_size.min(self.limit.unwrap_or(usize::MAX))
    }

    pub(super) fn check(&self) -> Result<()> {
        let invalid = |field, why: String| Err(Error::foreseen(ServiceError::invalid(field, why)));
        let bounded = !self.bounds.start.is_empty() || !self.bounds.end.is_empty();
        if bounded && !self.bounds.prefix.is_empty() {
            return invalid("prefix", "cannot be combined with start or end".to_owned());
        }
        if self.reverse && self.within != KeyRange::all() {
            return invalid("reverse", "cannot be combined with within".to_owned());
        }
        if !(1..=PAGE_ENTRIES_MAX).contains(&self.page_size) {
            return invalid("page_size", format!("must be between 1 and {PAGE_ENTRIES_MAX}, is {}", self.page_size));
        }
        Ok(())
    }

    async fn entries(self: Arc<Self>) -> Result<BoxStream<'static, Result<Entry>>> {
        let cached = self.scope.routes.known();
        let mut entries = self.clone().begin().await?.boxed().fuse();
        let first = entries.next().await;
        if matches!(first, Some(Err(_))) && self.must_replan(cached.as_deref()) {
            return Ok(self.begin().await?.boxed());
        }
        Ok(stream::iter(first).chain(entries).boxed())
    }

    async fn begin(self: Arc<Self>) -> Result<impl Stream<Item = Result<Entry>> + Send + use<>> {
        self.check()?;
        let parts = if self.limit == Some(0) {
            vec![]
        } else {
            let routes = self.routes().await?;
            self.range(&routes)?
                .map_or_else(Vec::new, |range| if self.reverse { vec![range] } else { parts(&routes, &range) })
        };
        // A limit that one page may fill is not worth reading further shards for.
        let ahead = if self.limit.is_some_and(|limit| limit <= self.page_size) { 1 } else { SHARDS_AHEAD };
        let first_pages = parts.into_iter().map({
            let scan = self.clone();
            move |part| {
                let scan = scan.clone();
                async move {
                    let resume_at = ScanPosition { position: part.start().clone(), resume: Bytes::new() };
                    let read = scan.read(&part, resume_at).await?;
                    Ok::<_, Error>((part, read))
                }
            }
        });
        let entries =
            stream::iter(first_pages).buffered(ahead).map_ok(move |(part, read)| self.clone().rest(part, read));
        Ok(entries.try_flatten())
    }

    /// The entries of a page that was read, and of the pages after it in the part.
    fn rest(self: Arc<Self>, part: KeyRange, read: Read) -> impl Stream<Item = Result<Entry>> + Send + use<> {
        let pages = stream::try_unfold(Some(Step::Have(read)), move |step| {
            let scan = self.clone();
            let part = part.clone();
            async move {
                let read = match step {
                    None => return Ok(None),
                    Some(Step::Have(read)) => read,
                    Some(Step::Go(resume_at)) => scan.read(&part, resume_at).await?,
                };
                let entries = stream::iter(read.entries.into_iter().map(Entry::from).map(Ok));
                Ok::<_, Error>(Some((entries, read.next.map(Step::Go))))
            }
        });
        pages.try_flatten()
    }

    /// Returns the request for the page at a node's cursor, without its header.
    fn request(&self, cursor: Bytes) -> pb::ScanRequest {
        pb::ScanRequest {
            header: None,
            start: self.bounds.start.clone(),
            end: self.bounds.end.clone(),
            prefix: self.bounds.prefix.clone(),
            page_size: i32::try_from(self.page_entries()).unwrap_or(i32::MAX),
            cursor,
            keys_only: self.keys_only,
            read: Some(self.consistency.to_pb()),
            pattern: self.pattern.clone(),
            reverse: self.reverse,
            count_only: false,
            page_bytes: self.page_bytes,
            route_key: None,
            user_keys_only: self.user_keys_only,
        }
    }

    async fn send(&self, request: pb::ScanRequest, target: Target<'_>, deadline: Deadline) -> Result<RoutedResponse> {
        let message = |header| {
            let header = Some(pb::RequestHeader { reserve: self.reserve, ..header });
            Request::Scan(pb::ScanRequest { header, ..request.clone() })
        };
        let kind = Kind::reading(self.consistency);
        self.scope.execute(Operation { target, kind, deadline, message: &message }).await
    }

    /// Lets the node find the shard from the cursor, which then continues across shards, splits and merges.
    async fn send_to_any_node(&self, request: pb::ScanRequest, deadline: Deadline) -> Result<pb::ScanResponse> {
        let (start, _) = self.bounds.ends();
        let answer = self.send(request, Target::Near(&start), deadline).await?;
        self.confirmed(answer.response)
    }

    /// Returns a page, unless its node has ignored an option that the client cannot apply itself.
    fn confirmed(&self, response: Response) -> Result<pb::ScanResponse> {
        let page = super::response!(response, Scan)?;
        if self.reverse && !page.reverse {
            return Err(Error::foreseen(super::unsupported("scan in reverse")));
        }
        if self.user_keys_only && !page.user_keys_only {
            return Err(Error::foreseen(super::unsupported("omit internal rows")));
        }
        Ok(page)
    }

    async fn read_reverse(&self, ScanPosition { position, resume }: ScanPosition) -> Result<Read> {
        let page = self.send_to_any_node(self.request(resume), self.scope.deadline(self.timeout)).await?;
        let next = (!page.cursor.is_empty()).then_some(ScanPosition { position, resume: page.cursor });
        Ok(Read { entries: page.entries, next })
    }

    /// One page within a part of the keyspace. A reverse scan has only one part.
    async fn read(&self, part: &KeyRange, resume_at: ScanPosition) -> Result<Read> {
        if self.reverse {
            return self.read_reverse(resume_at).await;
        }
        let scope = &self.scope;
        let deadline = scope.deadline(self.timeout);
        let route_key = Some(resume_at.position.clone());
        let request = pb::ScanRequest { route_key, ..self.request(resume_at.resume.clone()) };
        let answer = self.send(request, Target::Position(&resume_at.position), deadline).await?;
        let response = self.confirmed(answer.response)?;
        let mut entries = response.entries;
        let routes = scope.known_routes(deadline).await?;
        let is_over = keep_part(&mut entries, part, &resume_at.position, |key| {
            keys::encode(routes.keyspace(), routes.layout(), key)
        });
        let next = if is_over {
            None
        } else if response.cursor.is_empty() {
            // The part continues in the next shard after a split. Older nodes do not state the covered range.
            let end = response.covered.map_or_else(|| answer.route.range().end().clone(), |covered| covered.end);
            let more = !end.is_empty() && part.contains(&end);
            more.then_some(ScanPosition { position: end, resume: resume_at.resume })
        } else {
            Some(ScanPosition { position: resume_at.position, resume: response.cursor })
        };
        self.keep_matching(&mut entries);
        Ok(Read { entries, next })
    }

    /// Applies the pattern, which older nodes ignore.
    fn keep_matching(&self, entries: &mut Vec<pb::KeyValue>) {
        if !self.pattern.is_empty() {
            let glob = Glob::new(&self.pattern);
            entries.retain(|entry| glob.matches(&entry.key));
        }
    }
}

/// Drops entries outside the part, which a shard returns if it was merged during the scan. Entries must be in encoded
/// key order. Returns whether they reached beyond the part.
fn keep_part(entries: &mut Vec<pb::KeyValue>, part: &KeyRange, from: &Bytes, encode: impl Fn(&Bytes) -> Bytes) -> bool {
    let is_before = |entry: &pb::KeyValue| encode(&entry.key) < *from;
    if entries.first().is_some_and(is_before) {
        entries.drain(..entries.partition_point(is_before));
    }
    let is_within = |entry: &pb::KeyValue| part.end().is_empty() || encode(&entry.key) < *part.end();
    let is_over = entries.last().is_some_and(|last| !is_within(last));
    if is_over {
        entries.truncate(entries.partition_point(is_within));
    }
    is_over
}

struct Read {
    entries: Vec<pb::KeyValue>,
    next: Option<ScanPosition>,
}

enum Step {
    Have(Read),
    Go(ScanPosition),
}

/// The entries of a scan. Dropping it ends the scan.
pub struct ScanStream(BoxStream<'static, Result<Entry>>);

impl Stream for ScanStream {
    type Item = Result<Entry>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl fmt::Debug for ScanStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanStream").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_outside_the_requested_part_are_dropped_from_a_page() {
        let entry = |key: &'static str| pb::KeyValue { key: key.into(), ..Default::default() };
        let all = || vec![entry("a"), entry("b"), entry("c"), entry("d")];
        let read = |part: (&'static str, &'static str), from: &'static str| {
            let (mut entries, part) = (all(), KeyRange::new(part.0, part.1).expect("a range"));
            let is_over = keep_part(&mut entries, &part, &from.into(), Bytes::clone);
            (entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>(), is_over)
        };
        assert_eq!(read(("", ""), ""), (vec!["a".into(), "b".into(), "c".into(), "d".into()], false));
        assert_eq!(read(("", "c"), ""), (vec!["a".into(), "b".into()], true), "the rest is the next shard's");
        assert_eq!(read(("c", ""), "c"), (vec!["c".into(), "d".into()], false), "the shard begins earlier by now");
        assert_eq!(read(("x", ""), "x"), (vec![], false), "the next page may have more");
    }
}
