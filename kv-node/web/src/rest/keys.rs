//! REST routes that get, put and delete one key, and scan keys page by page.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::etcd;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_view::entries::{EntryView, KeyView};
use kv_view::text::show;
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use super::entries::{LazyDocument, json_bytes};
use super::route::{Kind, RestResponse, RestResult, Route, inputs, outputs, route};
use super::{fields, redis};
use crate::call::Call;
use crate::problem::{Problem, Reason, invalid};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/keyspaces/{keyspace}/keys/{key}", get_key, "Get", "Read a key")
            .is(Kind::Read)
            .with_headers(&[("If-None-Match", "Return 304 if the key still has this version.")]),
        Route {
            accepts_raw_body: true,
            ..route("PUT /v1/keyspaces/{keyspace}/keys/{key}", put_key, "Put CompareAndSet", "Write a key")
                .is(Kind::Write)
                .with_headers(CONDITIONS)
        },
        route("DELETE /v1/keyspaces/{keyspace}/keys/{key}", delete_key, "Delete CompareAndSet", "Delete a key")
            .is(Kind::Write)
            .with_headers(CONDITIONS),
        route("GET /v1/keyspaces/{keyspace}/keys", scan_keys, "Scan", "Read a page of keys").is(Kind::Read),
    ]
}

inputs! {
    struct Get {
        keyspace: String,
        key: Option<String>,
        key_base64: Option<String>,
        /// linearizable (the default), lease, stale, stale:MAX_AGE or snapshot:VERSION.
        consistency: Option<String>,
        /// Return the raw value instead of JSON, like Accept: application/octet-stream.
        #[serde(default)]
        raw: bool,
    }
    struct Put {
        keyspace: String,
        key: Option<String>,
        key_base64: Option<String>,
        value: Option<String>,
        value_base64: Option<String>,
        /// The key's TTL, such as 30m.
        ttl: Option<String>,
        ttl_ms: Option<u64>,
        /// The key's expiry time, as Unix time in milliseconds.
        expires_ms: Option<u64>,
        /// Attach the key to this lease, so that it is deleted when the lease ends.
        lease: Option<String>,
    }
    struct Delete { keyspace: String, key: Option<String>, key_base64: Option<String> }
    struct Scan {
        keyspace: String,
        prefix: Option<String>,
        prefix_base64: Option<String>,
        /// The start of the key range (inclusive).
        start: Option<String>,
        start_base64: Option<String>,
        /// The end of the key range (exclusive).
        end: Option<String>,
        end_base64: Option<String>,
        /// Return only keys that match this glob pattern, such as user:*:name.
        #[serde(default)]
        pattern: String,
        /// The maximum number of keys per page. Defaults to 100; at most 10,000.
        limit: Option<u32>,
        /// The cursor from the previous page.
        #[serde(default)]
        cursor: String,
        #[serde(default)]
        keys_only: bool,
        /// Omit the internal rows of leases, locks, consumer groups and replication.
        #[serde(default)]
        user_keys_only: bool,
        /// Return the keys in descending order. Requires a range keyspace.
        #[serde(default)]
        reverse: bool,
        /// linearizable (the default), lease, stale, stale:MAX_AGE or snapshot:VERSION.
        consistency: Option<String>,
    }
}

outputs! {
    struct Written {
        #[serde(flatten)]
        key: KeyView,
        version: String,
    }
    struct Deletions { deleted: Vec<Deletion> }
    struct Deletion {
        #[serde(flatten)]
        key: KeyView,
        existed: bool,
        version: String,
    }
    struct Page {
        entries: Vec<EntryView>,
        /// The cursor for the next page, or null at the end. A short or empty page does not mean that the scan is
        /// complete.
        cursor: Option<String>,
    }
}

const OCTET_STREAM: &str = "application/octet-stream";
const CONDITIONS: &[(&str, &str)] = &[
    ("If-Match", "Apply only if the key has this version or, with *, if it exists."),
    ("If-None-Match", "With *, apply only if the key does not exist."),
];
/// The most Scan calls per page, however few keys they find. Each call reads a bounded part of one shard.
const SCANS_MAX: usize = 16;

/// A response that carries the key's version as its ETag.
struct Tagged<T>(u64, T);

impl<T: RestResponse> RestResponse for Tagged<T> {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        let mut responses = T::describe(schemas);
        if let Some(Value::Object(done)) = responses.get_mut("200") {
            done.insert("headers".to_owned(), json!({ "ETag": { "required": true, "schema": { "type": "string" } } }));
        }
        responses
    }

    fn respond(self, call: &Call) -> RestResult<Response> {
        Ok(([(ETAG, format!("\"{}\"", self.0))], self.1.respond(call)?).into_response())
    }
}

enum GetResult {
    Entry(pb::KeyValue),
    Bare(Bytes),
    Unchanged,
}

impl RestResponse for GetResult {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        let content =
            json!({ "application/json": { "schema": schemas.subschema_for::<EntryView>() }, OCTET_STREAM: {} });
        json!({ "200": { "description": "The key.", "content": content }, "304": { "description": "The key has not changed." } })
    }

    fn respond(self, call: &Call) -> RestResult<Response> {
        match self {
            Self::Entry(entry) => {
                let bytes = json_bytes(&entry);
                let build = Box::new(move || EntryView::of(&entry, true));
                LazyDocument { bytes, build }.respond(call)
            }
            Self::Bare(value) => Ok(([(CONTENT_TYPE, OCTET_STREAM)], value).into_response()),
            Self::Unchanged => Ok(StatusCode::NOT_MODIFIED.into_response()),
        }
    }
}

/// Reads a key, and fails with `KEY_NOT_FOUND` if it does not exist.
pub(crate) async fn entry(
    call: &Call,
    keyspace: &str,
    key: &Bytes,
    read: Option<pb::ReadOptions>,
) -> Result<pb::KeyValue, Problem> {
    let found = call.read(keyspace, |header| pb::GetRequest { header, key: key.clone(), read }).await?;
    found.entry.ok_or_else(|| Reason::KeyNotFound.with(format!("key {} not found", show(key))))
}

async fn get_key(call: Arc<Call>, input: Get) -> RestResult<Tagged<GetResult>> {
    let key = fields::required("key", input.key, input.key_base64)?;
    let read = fields::consistency(input.consistency)?;
    let entry = entry(&call, &input.keyspace, &key, read).await?;
    redis::check_read(&call, &input.keyspace, &entry)?;
    let version = entry.commit_timestamp;
    let is_known = |tag: &str| tag == "*" || tag.trim_start_matches("W/").trim_matches('"').parse() == Ok(version);
    let found = if call.header("if-none-match").is_some_and(|tags| tags.split(',').map(str::trim).any(is_known)) {
        GetResult::Unchanged
    } else if input.raw || call.header("accept").is_some_and(|kinds| kinds.starts_with(OCTET_STREAM)) {
        GetResult::Bare(entry.value)
    } else {
        GetResult::Entry(entry)
    };
    Ok(Tagged(version, found))
}

fn condition(call: &Call, key: &Bytes) -> RestResult<Option<pb::Condition>> {
    let expected = match (call.header("if-match"), call.header("if-none-match")) {
        (None, None) => return Ok(None),
        (Some("*"), None) => Expected::Exists(true),
        (Some(tag), None) => Expected::CommitTimestamp(fields::version("If-Match", tag)?),
        (None, Some("*")) => Expected::Exists(false),
        (_, Some(_)) => {
            return Err(invalid("If-None-Match", "must be * in a write, and cannot be combined with If-Match"));
        }
    };
    Ok(Some(pb::Condition { key: key.clone(), expected: Some(expected) }))
}

/// Returns the error for a write whose condition at index `position` failed.
pub(super) fn refused(position: u32, key: &[u8], current: Option<pb::KeyValue>) -> Problem {
    let now = current
        .as_ref()
        .map_or_else(|| "does not exist".to_owned(), |entry| format!("has version {}", entry.commit_timestamp));
    let mut problem = Reason::ConditionFailed.with(format!("condition failed: key {} {now}", show(key)));
    problem.0.failed_condition = Some(position);
    // This error is sent even if the memory account has no room, so a large value is omitted.
    problem.0.current =
        Some(current.map(|entry| EntryView::of(&entry, entry.value.len() <= crate::responses::SMALL_BYTES)));
    problem
}

async fn swap(
    call: &Call,
    keyspace: &str,
    condition: pb::Condition,
    value: Option<Bytes>,
    expiry: Option<pb::Expiry>,
) -> RestResult<u64> {
    let request = |header| pb::CompareAndSetRequest {
        header,
        condition: Some(condition.clone()),
        new_value: value.clone(),
        expiry,
    };
    let done = call.write(keyspace, request).await?;
    if done.succeeded { Ok(done.commit_timestamp) } else { Err(refused(0, &condition.key, done.current)) }
}

async fn put_key(call: Arc<Call>, input: Put) -> RestResult<Tagged<Written>> {
    let key = fields::required("key", input.key, input.key_base64)?;
    let value = fields::bytes("value", input.value, input.value_base64)?.xor(call.bare.clone());
    let value = value.ok_or_else(|| {
        invalid("value", format!("is required exactly once: as a JSON field, or as a body of type {OCTET_STREAM}"))
    })?;
    let length = value.len();
    let too_large = || {
        let limits = format!("{VALUE_BYTES_MAX}, or {} in an etcd keyspace", etcd::VALUE_BYTES_MAX);
        Reason::TooLarge.with(format!("the value is {length} bytes; the limit is {limits}"))
    };
    if length > etcd::VALUE_BYTES_MAX {
        return Err(too_large());
    }
    redis::check_write(&call, "key", &input.keyspace, &key, Some(&value))?;
    let expiry = fields::expiry("", input.ttl, input.ttl_ms, input.expires_ms, input.lease, None)?;
    let written = match condition(&call, &key)? {
        Some(condition) => swap(&call, &input.keyspace, condition, Some(value), expiry).await,
        None => {
            let request = |header| pb::PutRequest { header, key: key.clone(), value: value.clone(), expiry };
            call.write(&input.keyspace, request).await.map(|response| response.commit_timestamp)
        }
    };
    // The node knows which limit the keyspace has.
    let version = written.map_err(|problem| {
        let is_about_value = problem.0.fields.iter().any(|field| field.ends_with("value"));
        if length > VALUE_BYTES_MAX && is_about_value { too_large() } else { problem }
    })?;
    Ok(Tagged(version, Written { key: KeyView::of(&key), version: version.to_string() }))
}

async fn delete_key(call: Arc<Call>, input: Delete) -> RestResult<Deletions> {
    let key = fields::required("key", input.key, input.key_base64)?;
    redis::check_write(&call, "key", &input.keyspace, &key, None)?;
    let (existed, version) = match condition(&call, &key)? {
        Some(condition) => (
            condition.expected != Some(Expected::Exists(false)),
            swap(&call, &input.keyspace, condition, None, None).await?,
        ),
        None => {
            let done = call.write(&input.keyspace, |header| pb::DeleteRequest { header, key: key.clone() }).await?;
            (done.deleted, done.commit_timestamp)
        }
    };
    Ok(Deletions { deleted: vec![Deletion { key: KeyView::of(&key), existed, version: version.to_string() }] })
}

/// Fails if the scan asks for users' keys only, and a node of an older release has ignored that.
pub(super) fn check_filtered(scan: &pb::ScanRequest, page: &pb::ScanResponse) -> Result<(), ServiceError> {
    if page.user_keys_only || !scan.user_keys_only {
        return Ok(());
    }
    let node = page.header.map_or(0, |header| header.node_id);
    let why = format!("node {node} cannot omit internal rows: upgrade it, or leave out user_keys_only");
    Err(ServiceError::Refused { why, force: String::new() })
}

/// Returns the entries after `cursor`, continuing across shard boundaries, and the next cursor.
pub(crate) async fn page(
    call: &Call,
    keyspace: &str,
    mut scan: pb::ScanRequest,
    cursor: &str,
) -> Result<(Vec<pb::KeyValue>, Option<String>), Problem> {
    scan.cursor = URL_SAFE_NO_PAD.decode(cursor).map_err(|_| ServiceError::CursorMismatch)?.into();
    let mut entries = Vec::new();
    let mut bytes = 0;
    for _ in 0..SCANS_MAX {
        let page = call.read(keyspace, |header| pb::ScanRequest { header, ..scan.clone() }).await?;
        check_filtered(&scan, &page)?;
        bytes += page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum::<usize>();
        (scan.cursor, scan.page_size) = (page.cursor, scan.page_size - page.entries.len() as i32);
        entries.extend(page.entries);
        if scan.cursor.is_empty() || scan.page_size <= 0 || bytes >= VALUE_BYTES_MAX {
            break;
        }
    }
    Ok((entries, (!scan.cursor.is_empty()).then(|| URL_SAFE_NO_PAD.encode(scan.cursor))))
}

async fn scan_keys(call: Arc<Call>, input: Scan) -> RestResult<LazyDocument<Page>> {
    let scan = pb::ScanRequest {
        prefix: fields::bytes("prefix", input.prefix, input.prefix_base64)?.unwrap_or_default(),
        start: fields::bytes("start", input.start, input.start_base64)?.unwrap_or_default(),
        end: fields::bytes("end", input.end, input.end_base64)?.unwrap_or_default(),
        pattern: input.pattern.into(),
        page_size: input.limit.unwrap_or(100).try_into().unwrap_or(i32::MAX),
        keys_only: input.keys_only,
        user_keys_only: input.user_keys_only,
        reverse: input.reverse,
        read: fields::consistency(input.consistency)?,
        ..Default::default()
    };
    let (entries, cursor) = page(&call, &input.keyspace, scan, &input.cursor).await?;
    let is_redis = call.holds_redis_rows(&input.keyspace);
    let bytes = entries.iter().map(json_bytes).sum();
    let build = move || Page { entries: redis::views(is_redis, &entries, !input.keys_only), cursor: cursor.clone() };
    Ok(LazyDocument { bytes, build: Box::new(build) })
}
