//! Merges the path, query and body of a REST request into one JSON object of fields.
//!
//! Invariants: no field is silently ignored. For example, a misspelt `dry_run` must fail rather than apply the change.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use futures::StreamExt as _;
use kv_memory::{Charge, Class, StallTimer};
use kv_net::http::ActionAttempt;
use kv_proto::limits::{BATCH_OPERATIONS_MAX, MESSAGE_BYTES_MAX, TIMEOUT_MS_MAX};
use kv_proto::pb::access::v1::GetCallerRequest;
use kv_view::text::{binary, shorten};
use serde_json::{Map, Value};
use tokio::time::{Instant, timeout};

use super::fields::duration;
use super::route::{Kind, RestResult, Route};
use crate::call::Call;
use crate::problem::{Reason, invalid};
use crate::responses::SMALL_BYTES;
use crate::url;

/// Long enough to upload the largest body at 2 Mbit/s. The request's own timeout starts after the upload.
const BODY_TIMEOUT: Duration = Duration::from_secs(40);
/// Limits the number of JSON values, which take more memory parsed than as text. The largest transaction has fewer.
const ITEMS_MAX: usize = 24 * BATCH_OPERATIONS_MAX;
/// Headers that make a write safe. A route that does not support one must refuse the request.
const SAFEGUARDS: [&str; 3] = ["If-Match", "If-None-Match", "Idempotency-Key"];

/// Returns the request's fields, and the charge of a large body.
pub(super) async fn gather(
    call: &mut Call,
    route: &Route,
    named: Vec<(String, Vec<u8>)>,
    body: Body,
) -> RestResult<(Value, Option<Charge>)> {
    let began = Instant::now();
    let late = |_| Reason::BodyLate.with(format!("the request body was not received within {BODY_TIMEOUT:?}"));
    let (body, held) = timeout(BODY_TIMEOUT, read(call, body)).await.map_err(late)??;
    call.deadline += began.elapsed();
    check_safeguards(call, route)?;
    let mut fields = of_body(call, route, body)?;
    for (name, bytes) in named.into_iter().chain(url::query(&call.head.uri)) {
        add(&mut fields, route, name, &bytes)?;
    }
    if let Some(given) = fields.remove("timeout") {
        let within = duration("timeout", given.as_str().unwrap_or_default())?;
        if !(1..=u128::from(TIMEOUT_MS_MAX)).contains(&within.as_millis()) {
            return Err(invalid("timeout", "must be between 1ms and 60s"));
        }
        call.deadline = Instant::now() + within;
    }
    call.is_dry = fields
        .remove("dry_run")
        .map_or(Some(false), |given| given.as_bool())
        .ok_or_else(|| invalid("dry_run", "must be true or false"))?;
    if call.is_dry && route.kind != Kind::Previewed {
        return Err(invalid("dry_run", "is not supported by this route, so nothing was done: retry without it"));
    }
    Ok((fields.into(), held))
}

fn check_safeguards(call: &Call, route: &Route) -> RestResult<()> {
    for name in SAFEGUARDS.into_iter().filter(|_| !route.is_read()) {
        let is_supported = route.headers.iter().any(|(own, _)| *own == name)
            || (name == "Idempotency-Key" && route.kind == Kind::Write);
        match call.head.headers.get_all(name).iter().count() {
            0 => {}
            1 if is_supported => {}
            1 => return Err(invalid(name, "is not supported by this route, so nothing was done: retry without it")),
            _ => return Err(invalid(name, "is given twice")),
        }
    }
    Ok(())
}

async fn read(call: &mut Call, body: Body) -> RestResult<(Vec<u8>, Option<Charge>)> {
    let too_large = || {
        Reason::TooLarge.with(format!(
            "the body exceeds {MESSAGE_BYTES_MAX} bytes; the limit is 1 MiB per value and 4 MiB per batch; a value \
             in an etcd keyspace may have 1.5 MiB"
        ))
    };
    if body.size_hint().lower() > MESSAGE_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    let mut held = None::<Charge>;
    let mut stall = StallTimer::default();
    let stalled = || Reason::BodyLate.with("the request body stalled, and the node needed its memory");
    loop {
        let next = match &held {
            Some(held) => stall.unless_stalled(held, chunks.next()).await.ok_or_else(stalled)?,
            None => chunks.next().await,
        };
        let Some(chunk) = next else { return Ok((bytes, held)) };
        let chunk = chunk.map_err(|error| invalid("body", format!("could not be read completely: {error}")))?;
        stall.moved(chunk.len(), bytes.len());
        let length = bytes.len() + chunk.len();
        if length > MESSAGE_BYTES_MAX {
            return Err(too_large());
        }
        if length > SMALL_BYTES && held.is_none() {
            // Authenticate first, so that anonymous clients cannot use up the memory.
            call.head.extensions.insert(ActionAttempt);
            call.ask(GetCallerRequest {}).await?;
            held = Some(call.charge(Class::Uploads));
        }
        if let Some(held) = &mut held {
            held.resize(length).await;
        }
        bytes.extend_from_slice(&chunk);
    }
}

/// Parses the body. Form and plain-text bodies are refused, because any web page can make a browser send them without a
/// CORS preflight.
fn of_body(call: &mut Call, route: &Route, body: Vec<u8>) -> RestResult<Map<String, Value>> {
    if call.header("content-encoding").is_some_and(|coding| !coding.eq_ignore_ascii_case("identity")) {
        return Err(
            Reason::MediaType.with("compressed bodies are not supported: send the request without Content-Encoding")
        );
    }
    let kind =
        call.header("content-type").and_then(|text| text.split(';').next()).map(|kind| kind.trim().to_lowercase());
    match kind.as_deref() {
        Some("application/json") if !body.is_empty() => return object(&body),
        Some("application/octet-stream") | None if route.accepts_raw_body && (kind.is_some() || !body.is_empty()) => {
            call.bare = Some(body.into())
        }
        Some("application/json") | None if body.is_empty() => {}
        _ if body.is_empty() && !route.has_body() => {}
        other => {
            let bare = if route.accepts_raw_body { ", or application/octet-stream for the raw value" } else { "" };
            let given = shorten(other.unwrap_or("missing"), 80);
            return Err(
                Reason::MediaType.with(format!("Content-Type is {given}: send application/json (curl --json){bare}"))
            );
        }
    }
    Ok(Map::new())
}

fn object(body: &[u8]) -> RestResult<Map<String, Value>> {
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err(invalid("body", "is UTF-16: save it as UTF-8"));
    }
    let text = std::str::from_utf8(body)
        .map_err(|error| invalid("body", format!("is not UTF-8 at byte {}: save it as UTF-8", error.valid_up_to())))?;
    if body.len() > ITEMS_MAX && items(body) > ITEMS_MAX {
        return Err(Reason::TooLarge.with(format!(
            "the body has more than {ITEMS_MAX} items; a batch is limited to {BATCH_OPERATIONS_MAX} operations"
        )));
    }
    serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| invalid("body", format!("is not a JSON object: {}", shorten(&error.to_string(), 200))))
}

/// Estimates the number of values in a JSON document without parsing it.
fn items(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut is_string = false;
    let mut items = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_string = !is_string,
            b',' | b'[' | b'{' if !is_string => items += 1,
            _ => {}
        }
    }
    items
}

/// Adds a path or query parameter, converted to its type in the route's schema. A value that cannot be converted stays
/// a string, which deserialization then refuses.
fn add(fields: &mut Map<String, Value>, route: &Route, mut name: String, bytes: &[u8]) -> RestResult<()> {
    let schema = |name: &str| route.input.get("properties")?.get(name);
    let kind = schema(&name).and_then(|field| field.get("type")).and_then(|kind| kind.get(0).unwrap_or(kind).as_str());
    let value = match (std::str::from_utf8(bytes), if name == "dry_run" { Some("boolean") } else { kind }) {
        (Err(_), _) if schema(&format!("{name}_base64")).is_some() => {
            name += "_base64";
            binary(bytes).into()
        }
        (Err(_), _) => return Err(invalid(shorten(&name, 80), "is not UTF-8")),
        (Ok("" | "1" | "true" | "True"), Some("boolean")) => true.into(),
        (Ok("0" | "false" | "False"), Some("boolean")) => false.into(),
        (Ok(text), Some("integer" | "number")) => text.parse().map_or_else(|_| text.into(), Value::Number),
        (Ok(text), Some("array")) => text.split(',').filter(|item| !item.is_empty()).collect(),
        (Ok(text), _) => text.into(),
    };
    if fields.get(&name).is_some_and(|before| *before != value) {
        return Err(invalid(shorten(&name, 80), "is given twice"));
    }
    fields.insert(name, value);
    Ok(())
}
