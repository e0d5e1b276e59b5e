//! Encodes request records as OpenTelemetry (OTLP) spans. No I/O.
//!
//! The messages define only the fields of `opentelemetry.proto.trace.v1` that are used, because the published crate
//! depends on the whole SDK.
//!
//! Not here: sending the spans (`node::spans`).

use bytes::Bytes;
use kv_node_base::version;
use kv_node_catalog::CatalogView;
use kv_proto::ids::NodeId;
use prost::Message;

use super::record::DetailedRecord;

/// The gRPC method that accepts an [`Export`].
pub const PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const KIND_INTERNAL: i32 = 1;
const KIND_SERVER: i32 = 2;
const STATUS_ERROR: i32 = 2;

/// `ExportTraceServiceRequest`.
#[derive(Message)]
pub struct Export {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    /// Concatenated [`ScopeSpans`], which protobuf merges into one. Encoding them in advance avoids computing each
    /// span's length at every nesting level.
    #[prost(bytes = "vec", tag = "2")]
    scope_spans: Vec<u8>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, required, tag = "2")]
    span: Span,
}

#[derive(Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(bytes = "bytes", tag = "5")]
    name: Bytes,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct Attribute {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

#[derive(Message)]
struct AnyValue {
    #[prost(string, required, tag = "1")]
    string_value: String,
}

fn attribute(key: &'static str, value: impl ToString) -> Attribute {
    Attribute { key: key.into(), value: AnyValue { string_value: value.to_string() } }
}

/// Builds a span for each request, with a child span for each of its stages.
#[must_use]
pub fn export(requests: &[DetailedRecord], node: NodeId, view: &CatalogView) -> Export {
    let mut scope_spans = Vec::new();
    for request in requests {
        write_spans(request, view, &mut scope_spans);
    }
    let attributes = vec![
        attribute("service.name", "kv-node"),
        attribute("service.version", version::current()),
        attribute("service.namespace", view.cluster_id()),
        attribute("service.instance.id", node),
    ];
    Export { resource_spans: ResourceSpans { resource: Resource { attributes }, scope_spans } }
}

fn write_spans(request: &DetailedRecord, view: &CatalogView, out: &mut Vec<u8>) {
    let trace = request.trace.unwrap_or_default();
    let record = &request.record;
    let id = rand::random_range(1..u64::MAX / 2);
    let began = request.began_us.saturating_mul(1000);
    let span = Span {
        trace_id: trace.id().to_be_bytes().into(),
        span_id: id.to_be_bytes().into(),
        parent_span_id: if trace.span_id == 0 { Vec::new() } else { trace.span_id.to_be_bytes().into() },
        name: record.call.into(),
        kind: KIND_SERVER,
        start_time_unix_nano: began,
        end_time_unix_nano: began.saturating_add(u64::from(record.took_us) * 1000),
        attributes: vec![attribute("db.namespace", request.keyspace(view)), attribute("kv.shard", record.shard.0)],
        status: (!record.failure.is_empty()).then(|| Status { message: record.failure.to_owned(), code: STATUS_ERROR }),
    };
    let mut one = ScopeSpans { span };
    one.encode_raw(out);
    let parent_span_id = one.span.span_id.clone();
    one.span = Span {
        parent_span_id,
        kind: KIND_INTERNAL,
        end_time_unix_nano: began,
        attributes: Vec::new(),
        status: None,
        ..one.span
    };
    for (id, (name, took_us)) in (id + 1..).zip(request.stages()) {
        let span = &mut one.span;
        span.span_id.copy_from_slice(&id.to_be_bytes());
        (span.name, span.start_time_unix_nano) = (name.into(), span.end_time_unix_nano);
        span.end_time_unix_nano = span.start_time_unix_nano.saturating_add(took_us * 1000);
        one.encode_raw(out);
    }
}
