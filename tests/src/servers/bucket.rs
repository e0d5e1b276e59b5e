//! An in-memory mock of S3 that injects the faults of real stores: slow responses, transient errors and truncated
//! bodies. Its listings are paginated.
//!
//! Invariants: the mock listens only on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The number of entries in a listing page. It is small, so that tests exercise pagination.
const PAGE_ENTRIES: usize = 3;

/// One in this many requests suffers a fault. The kinds of fault alternate.
const FAULT_EVERY: usize = 7;

/// A running S3 mock, which stops when it is dropped.
#[derive(Debug)]
pub struct Bucket {
    address: SocketAddr,
    store: Arc<Store>,
    serving: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Store {
    objects: Mutex<BTreeMap<String, Bytes>>,
    request_count: AtomicUsize,
    fails_after_conditional_writes: AtomicBool,
    quirk: Mutex<Option<Quirk>>,
    /// Objects that left a delete marker.
    deleted: Mutex<BTreeSet<String>>,
    expired_key_ids: Mutex<BTreeSet<String>>,
    key_ids: Mutex<BTreeSet<String>>,
    reads: Mutex<Vec<String>>,
}

/// A behaviour of some real stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quirk {
    /// Every request gets a 503.
    Unavailable,
    /// A write needs `Content-MD5` and may have no newer checksum header. A prefix is still listed after its objects
    /// are deleted.
    ObjectLock,
    /// `If-None-Match` gets this status.
    NoConditionalWrites(u16),
    /// `Content-MD5` is refused.
    NoMd5,
    /// `DeleteObjects` is refused.
    NoBulkDelete,
    /// As in rclone, a range comes with status 200, and a suffix that is longer than its object is refused.
    NonstandardRanges,
}

impl Quirk {
    fn refusal(self, method: &Method, headers: &HeaderMap) -> Option<Response> {
        let has_new_checksum = headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
        match self {
            Self::NonstandardRanges => None,
            Self::NoMd5 => {
                headers.contains_key("content-md5").then(|| refusal(StatusCode::BAD_REQUEST, "InvalidDigest"))
            }
            Self::Unavailable => Some(refusal(StatusCode::SERVICE_UNAVAILABLE, "SlowDown")),
            Self::ObjectLock => (*method == Method::PUT && (has_new_checksum || !headers.contains_key("content-md5")))
                .then(|| refusal(StatusCode::BAD_REQUEST, "InvalidRequest")),
            Self::NoConditionalWrites(status) => {
                let status = StatusCode::from_u16(status).ok()?;
                headers.contains_key("if-none-match").then(|| refusal(status, "NotImplemented"))
            }
            Self::NoBulkDelete => {
                (*method == Method::POST).then(|| refusal(StatusCode::BAD_REQUEST, "InvalidArgument"))
            }
        }
    }
}

impl Bucket {
    /// Starts an empty bucket.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn serve() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, store) = (listener.local_addr()?, Arc::new(Store::default()));
        let routes = Router::new().fallback(handle).layer(DefaultBodyLimit::disable()).with_state(Arc::clone(&store));
        #[expect(clippy::disallowed_methods, reason = "dropping the bucket aborts the task")]
        let serving = tokio::spawn(async move { drop(axum::serve(listener, routes).await) });
        Ok(Self { address, store, serving })
    }

    /// The environment variables that point kvctl and the AWS tools at this mock.
    #[must_use]
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ACCESS_KEY_ID", "somebody".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
        ]
    }

    /// From now on a conditional write stores its object and then reports an internal error.
    pub fn fail_after_conditional_writes(&self) {
        self.store.fails_after_conditional_writes.store(true, Ordering::Relaxed);
    }

    /// The mock's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets or clears the quirk.
    pub fn set_quirk(&self, quirk: Option<Quirk>) {
        *self.store.quirk.lock() = quirk;
    }

    /// From now on requests signed with this key are refused, by a response that echoes their session token as Amazon's
    /// does.
    pub fn expire_key(&self, key_id: &str) {
        self.store.expired_key_ids.lock().insert(key_id.to_owned());
    }

    /// The IDs of the keys that signed requests since the last call.
    pub fn take_key_ids(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.store.key_ids.lock())
    }

    /// The objects that were read successfully since the last call, once for each read.
    pub fn take_reads(&self) -> Vec<String> {
        std::mem::take(&mut self.store.reads.lock())
    }

    /// The names of all objects.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.store.objects.lock().keys().cloned().collect()
    }

    /// Replaces an object with the result of `change`, or deletes it if that is `None`.
    pub fn change(&self, name: &str, change: impl FnOnce(Vec<u8>) -> Option<Vec<u8>>) {
        let mut objects = self.store.objects.lock();
        let before = objects.remove(name).unwrap_or_default();
        if let Some(after) = change(before.to_vec()) {
            objects.insert(name.to_owned(), after.into());
        }
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn refusal(status: StatusCode, code: &str) -> Response {
    (status, format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>as told</Message></Error>"))
        .into_response()
}

/// A response that announces the full length and breaks off after half of the body.
fn truncated_response(bytes: &Bytes) -> Response {
    let half = bytes.slice(..bytes.len() / 2);
    let parts = [Ok(half), Err(std::io::Error::other("the connection is broken"))];
    let length = bytes.len().to_string();
    ([("content-length", length)], Body::from_stream(stream::iter(parts))).into_response()
}

async fn handle(
    State(store): State<Arc<Store>>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let credential = header("authorization").strip_prefix("AWS4-HMAC-SHA256 Credential=");
    let Some((key_id, _)) = credential.and_then(|credential| credential.split_once('/')) else {
        return refusal(StatusCode::FORBIDDEN, "AccessDenied");
    };
    store.key_ids.lock().insert(key_id.to_owned());
    if store.expired_key_ids.lock().contains(key_id) {
        let token = header("x-amz-security-token");
        let error = format!("<Error><Code>ExpiredToken</Code><Token-0>{token}</Token-0></Error>");
        return (StatusCode::BAD_REQUEST, error).into_response();
    }
    let quirk = *store.quirk.lock();
    if let Some(refusal) = quirk.and_then(|quirk| quirk.refusal(&method, &headers)) {
        return refusal;
    }
    let request_count = store.request_count.fetch_add(1, Ordering::Relaxed);
    let fault = request_count.is_multiple_of(FAULT_EVERY).then_some(request_count / FAULT_EVERY % 4);
    match fault {
        Some(0) => return refusal(StatusCode::SERVICE_UNAVAILABLE, "SlowDown"),
        Some(1) => return refusal(StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
        Some(2) => sleep(Duration::from_millis(300)).await,
        Some(_) | None => {}
    }
    // The path is /BUCKET/NAME.
    let name = uri.path().trim_start_matches('/').split_once('/').map_or("", |(_, name)| name).to_owned();
    let mut objects = store.objects.lock();
    match method {
        Method::PUT if headers.contains_key("if-none-match") && objects.contains_key(&name) => {
            refusal(StatusCode::PRECONDITION_FAILED, "PreconditionFailed")
        }
        Method::PUT => {
            objects.insert(name, body);
            if headers.contains_key("if-none-match") && store.fails_after_conditional_writes.load(Ordering::Relaxed) {
                return refusal(StatusCode::INTERNAL_SERVER_ERROR, "InternalError");
            }
            [("etag", "\"1\"")].into_response()
        }
        Method::POST if query.contains_key("delete") => {
            let body = String::from_utf8_lossy(&body).into_owned();
            let mut text = "<?xml version=\"1.0\"?><DeleteResult>".to_owned();
            for part in body.split("<Key>").skip(1) {
                let name = part.split("</Key>").next().unwrap_or_default();
                objects.remove(name);
                let _ = write!(text, "<Deleted><Key>{name}</Key></Deleted>");
            }
            (text + "</DeleteResult>").into_response()
        }
        Method::DELETE => {
            objects.remove(&name);
            if quirk == Some(Quirk::ObjectLock) {
                store.deleted.lock().insert(name);
            }
            StatusCode::NO_CONTENT.into_response()
        }
        Method::GET if name.is_empty() => list(&objects, &store.deleted.lock(), &query),
        Method::GET | Method::HEAD => match objects.get(&name) {
            None => refusal(StatusCode::NOT_FOUND, "NoSuchKey"),
            Some(object) if fault == Some(3) => truncated_response(object),
            Some(object) => {
                store.reads.lock().push(name.clone());
                let mut response = object_response(object, headers.get("range").and_then(|range| range.to_str().ok()));
                if quirk == Some(Quirk::NonstandardRanges) {
                    let suffix = header("range").strip_prefix("bytes=-").and_then(|bytes| bytes.parse::<usize>().ok());
                    if suffix.is_some_and(|bytes| bytes > object.len()) {
                        return refusal(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange");
                    }
                    *response.status_mut() = StatusCode::OK;
                }
                response
            }
        },
        _ => refusal(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed"),
    }
}

fn object_response(object: &Bytes, range: Option<&str>) -> Response {
    let metadata = [("etag", "\"1\""), ("last-modified", "Wed, 21 Oct 2015 07:28:00 GMT")];
    let Some(wanted) = range.and_then(|range| range.strip_prefix("bytes=")) else {
        return (metadata, object.clone()).into_response();
    };
    let (first, last) = wanted.split_once('-').unwrap_or((wanted, ""));
    let (first, last) = match (first.parse::<usize>(), last.parse::<usize>()) {
        (Ok(first), Ok(last)) => (first, (last + 1).min(object.len())),
        (Ok(first), Err(_)) => (first, object.len()),
        (Err(_), Ok(tail)) => (object.len().saturating_sub(tail), object.len()),
        (Err(_), Err(_)) => return refusal(StatusCode::BAD_REQUEST, "InvalidArgument"),
    };
    let content_range = format!("bytes {first}-{}/{}", last.saturating_sub(1), object.len());
    (StatusCode::PARTIAL_CONTENT, metadata, [("content-range", content_range)], object.slice(first..last))
        .into_response()
}

fn list(objects: &BTreeMap<String, Bytes>, deleted: &BTreeSet<String>, query: &BTreeMap<String, String>) -> Response {
    let parameter = |name: &str| query.get(name).map(String::as_str).unwrap_or_default();
    let (prefix, delimiter, after) = (parameter("prefix"), parameter("delimiter"), parameter("continuation-token"));
    // With a delimiter, a common prefix stands for all objects under it.
    let listed = |name: &String| {
        let rest = name.strip_prefix(prefix)?;
        let end = if delimiter.is_empty() { None } else { rest.find(delimiter) };
        Some(end.map_or_else(|| name.clone(), |end| format!("{prefix}{}", rest.get(..=end).unwrap_or_default())))
    };
    let remnants = deleted.iter().filter_map(listed).filter(|name| name.ends_with('/'));
    let all: BTreeSet<String> =
        objects.keys().filter_map(listed).chain(remnants).filter(|name| name.as_str() > after).collect();
    let mut text = "<?xml version=\"1.0\"?><ListBucketResult>".to_owned();
    for name in all.iter().take(PAGE_ENTRIES) {
        let _ = match objects.get(name) {
            None => write!(text, "<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
            Some(object) => write!(
                text,
                "<Contents><Key>{name}</Key><LastModified>2015-10-21T07:28:00.000Z</LastModified><ETag>\"1\"</ETag><Size>{}</Size></Contents>",
                object.len()
            ),
        };
    }
    let next = all.iter().take(PAGE_ENTRIES).next_back().filter(|_| all.len() > PAGE_ENTRIES);
    let _ = write!(text, "<IsTruncated>{}</IsTruncated>", next.is_some());
    if let Some(next) = next {
        let _ = write!(text, "<NextContinuationToken>{next}</NextContinuationToken>");
    }
    text.push_str("</ListBucketResult>");
    text.into_response()
}
