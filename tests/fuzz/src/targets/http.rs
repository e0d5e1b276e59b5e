//! Paths, queries, headers, bodies and event ids of REST and the console, in front of a node that accepts every call.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{GetResponse, KeyValue};
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Status;

use super::grpc::position_seeds;
use crate::support::{Seeds, block_on, fields, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "http",
    parsers: &[Parser { check: request, seeds: request_seeds }, Parser { check: event_id, seeds: event_id_seeds }],
    words: "<fuzz %3Cfuzz %ff %00 %2F null 500000000000y 9999-12-31T23:59:59Z",
};

/// Ends handlers that repeat a call until the node's answer changes.
const CALLS_MAX: usize = 64;
const ACCOUNT_BYTES: usize = 192 << 20;

/// Answers a Get with `value`, and any other call with an empty message.
struct Node {
    value: Bytes,
    calls: AtomicUsize,
}

#[tonic::async_trait]
impl kv_web::Node for Node {
    async fn call(&self, path: &'static str, _: tonic::Request<Bytes>) -> Result<Bytes, Status> {
        if self.calls.fetch_add(1, Ordering::Relaxed) >= CALLS_MAX {
            return Err(ServiceError::invalid("request", "makes too many calls").into());
        }
        let entry = path.ends_with("/Get").then(|| KeyValue { value: self.value.clone(), ..KeyValue::default() });
        Ok(GetResponse { entry, header: None, absence_version: 0 }.encode_to_vec().into())
    }

    async fn stream(
        &self,
        _: &'static str,
        _: tonic::Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        Ok(stream::empty().boxed())
    }

    fn answers_to(&self, _: &str) -> bool {
        false
    }
}

/// Answers a request line with headers. The body is also the value of every key.
fn answer(head: &str, body: &[u8]) -> Option<Response<Bytes>> {
    let mut lines = head.lines();
    let (method, uri) = lines.next()?.split_once(' ')?;
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        request = request.header(name, value);
    }
    let value = Bytes::copy_from_slice(body);
    let request = request.body(Body::from(value.clone())).ok()?;
    block_on(async {
        let web = kv_web::Web::new(
            Arc::new(Node { value, calls: AtomicUsize::new(0) }),
            kv_memory::Account::new(ACCOUNT_BYTES),
        );
        let (head, body) = web.answer(request).await.into_parts();
        Some(Response::from_parts(head, to_bytes(body, usize::MAX).await.ok()?))
    })
}

/// The fields are a head and a body. A JSON response is well-formed, and a page never has the input's markup.
fn request(input: &[u8]) -> Option<()> {
    let [head, body] = fields(input)?;
    let response = answer(text(head)?, body)?;
    let kind = response.headers().get("content-type").map_or("", |kind| kind.to_str().unwrap());
    if kind.ends_with("json") {
        serde_json::from_slice::<Value>(response.body()).unwrap();
    } else if kind.starts_with("text/html") {
        assert!(!text(response.body()).unwrap().contains("<fuzz"));
    }
    (response.status() != StatusCode::BAD_REQUEST).then_some(())
}

fn request_seeds() -> Seeds {
    let mut seeds = texts(&[
        "GET /console/keys?keyspace=k&prefix=%3Cfuzz&pattern=*&key=a¦{\"a\":[1,{},\"<fuzz\\\"\"]}",
        "GET /console/audit?since=1h&user=%3Cfuzz\nhost: [::1]:1\norigin: http://localhost\nx-forwarded-host: localhost¦",
        "PUT /v1/keyspaces/k/keys/%ff?ttl=1s&timeout=1s\ncontent-type: application/octet-stream\nif-match: \"1\"¦v",
        "DELETE /v1/keyspaces/k/keys/a\nidempotency-key: client-1¦",
        "GET /v1/keyspaces/k/keys/a\naccept: application/octet-stream;q=0.5\naccept-encoding: gzip;q=1\nif-none-match: W/\"1\"\n\
         traceparent: 00-0123456789abcdef0123456789abcdef-0123456789abcdef-01¦",
    ]);
    let api: Value = serde_json::from_slice(answer("GET /openapi.json", b"").unwrap().body()).unwrap();
    for (path, operations) in api["paths"].as_object().unwrap() {
        let path: Vec<_> = path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
        for (method, operation) in operations.as_object().unwrap() {
            let start = format!("{} {}", method.to_uppercase(), path.join("/"));
            let variants = variants(&api, operation).into_iter().flat_map(|rest| texts(&[&format!("{start}{rest}")]));
            seeds.extend(variants.filter(|seed| request(seed).is_some()));
        }
    }
    seeds
}

/// Returns the part after the path of requests for an OpenAPI operation: its example, and that with each other field.
fn variants(api: &Value, operation: &Value) -> Vec<String> {
    let content = &operation["requestBody"]["content"]["application/json"];
    let example = content.get("example").cloned().unwrap_or(json!({}));
    let rest = |query: &str, body: &Value| format!("{query}\ncontent-type: application/json¦{body}");
    let mut variants = vec![rest("", &example)];
    for name in operation["parameters"].as_array().into_iter().flatten().filter_map(|field| field["name"].as_str()) {
        variants.extend(["1", "1s"].map(|value| rest(&format!("?{name}={value}"), &example)));
    }
    let schema =
        content["schema"]["$ref"].as_str().and_then(|path| api.pointer(&path[1..])).unwrap_or(&content["schema"]);
    for (name, _) in schema["properties"].as_object().into_iter().flatten() {
        for value in [json!(1), json!("1s"), json!(true), json!(["a"])] {
            let mut body = example.clone();
            body[name] = value;
            variants.push(rest("", &body));
        }
    }
    variants
}

/// The input is an event id before its encoding in base64.
fn event_id(input: &[u8]) -> Option<()> {
    let head = format!("GET /v1/keyspaces/k/watch\nlast-event-id: {}", URL_SAFE_NO_PAD.encode(input));
    (answer(&head, b"")?.status() != StatusCode::BAD_REQUEST).then_some(())
}

fn event_id_seeds() -> Seeds {
    // Field 100 of a compact id: three timestamps, and a boundary of each encoding.
    const PACKED_PARTS: &[u8] = b"\xa2\x06\x10\x08\x09\x12\x04\x00\x02\x01\x03\x1a\x03\x02\x03\x01\x22\x01x";
    position_seeds().into_iter().flat_map(|full| [[&full, PACKED_PARTS].concat(), full]).collect()
}
