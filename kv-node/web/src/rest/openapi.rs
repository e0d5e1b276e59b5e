//! Generates the OpenAPI 3.1 document from the REST route table. Does no I/O.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::ROUTES;
use super::route::{Kind, Route};
use crate::problem::Details;

const ABOUT: &str = "Every node serves every route. Responses are the same documents as those of kvctl -o json, with the field \
 format set to 1. Keys and values are text. Data that is not UTF-8 goes in a field with the suffix _base64, \
 and is percent-encoded in URLs. Versions are strings.";

/// Errors that any route may return.
const ERRORS: [(&str, &str); 12] = [
    ("400", "A request field is invalid."),
    ("401", "Authentication is required: send a token or an API key as Authorization: Bearer."),
    ("403", "The caller lacks a permission, or the request is cross-origin."),
    ("404", "The resource does not exist."),
    ("408", "The request body was not received in time."),
    ("409", "The request conflicts with the current state of the cluster."),
    ("413", "The body is too large."),
    ("415", "The Content-Type is not supported."),
    ("429", "A rate limit or quota was exceeded: retry after the time in Retry-After."),
    ("500", "Internal error: see the node's log."),
    ("503", "The request could not be served in time and changed nothing: retry it."),
    ("504", "The outcome is unknown: retry a write only with the same Idempotency-Key."),
];

/// Additional errors of the routes that access keys.
const ERRORS_OF_KEYS: [(&str, &str); 3] = [
    ("410", "The snapshot or watch position has been compacted."),
    ("412", "A condition failed, or an add would violate its bounds."),
    ("507", "The disks are full."),
];

/// The OpenAPI document, built on first use.
pub(crate) static DOCUMENT: LazyLock<Value> = LazyLock::new(document);

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .for_serialize()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut schemas = settings.into_generator();
    let mut paths = BTreeMap::<_, Map<_, _>>::new();
    for (tag, route) in ROUTES.iter().flat_map(|(tag, routes)| routes.iter().map(move |route| (tag, route))) {
        paths.entry(route.path).or_default().insert(route.method.to_lowercase(), operation(tag, route, &mut schemas));
    }
    let content = json!({ "application/problem+json": { "schema": schemas.subschema_for::<Details>() } });
    let errors = ERRORS
        .iter()
        .chain(&ERRORS_OF_KEYS)
        .map(|(code, about)| (format!("Error{code}"), json!({ "description": about, "content": content })));
    json!({
        "openapi": "3.1.0",
        "info": { "title": "kv", "version": env!("CARGO_PKG_VERSION"), "description": ABOUT },
        // Relative to this document, so it holds below any path prefix.
        "servers": [{ "url": "." }],
        "security": [{ "bearer": [] }, {}],
        "tags": ROUTES.iter().map(|(tag, _)| json!({ "name": tag })).collect::<Value>(),
        "paths": paths,
        "components": {
            "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
            "responses": errors.collect::<Value>(),
            "schemas": schemas.take_definitions(true),
        },
    })
}

fn operation(tag: &str, route: &Route, schemas: &mut SchemaGenerator) -> Value {
    let mut responses = (route.describe)(schemas).as_object().cloned().unwrap_or_default();
    let of_keys = ERRORS_OF_KEYS.iter().filter(|_| route.path.contains("{keyspace}"));
    for (code, _) in ERRORS.iter().chain(of_keys) {
        responses.insert((*code).to_owned(), json!({ "$ref": format!("#/components/responses/Error{code}") }));
    }
    let (parameters, body) = fields(route);
    let always = [
        ("operationId", json!(route.name.rsplit("::").next())),
        ("summary", json!(route.summary)),
        ("tags", json!([tag])),
        ("x-rpcs", route.rpcs.split_whitespace().collect()),
        ("parameters", parameters.into_iter().chain(common(route)).collect()),
        ("responses", responses.into()),
    ];
    always.into_iter().chain(body.map(|body| ("requestBody", body))).collect()
}

/// Returns a route's path and query parameters, and the request body that holds its other fields.
fn fields(route: &Route) -> (Vec<Value>, Option<Value>) {
    let is_in_path = |name: &str| route.path.contains(&format!("{{{name}}}"));
    let is_required = |name: &str| {
        route.input.get("required").and_then(Value::as_array).is_some_and(|names| names.contains(&json!(name)))
    };
    let mut parameters = Vec::new();
    let mut body = Map::new();
    for (name, schema) in route.input.get("properties").and_then(Value::as_object).into_iter().flatten() {
        if is_in_path(name) {
            parameters.push(parameter(name, "path", true, schema));
        } else if name.strip_suffix("_base64").is_some_and(is_in_path) {
            // A path can percent-encode any bytes, so it needs no base64 variant.
        } else if !route.has_body() || (route.accepts_raw_body && name == "ttl") {
            parameters.push(parameter(name, "query", is_required(name), schema));
        } else {
            body.insert(name.clone(), schema.clone());
        }
    }
    let required: Vec<_> = body.keys().filter(|name| is_required(name)).collect();
    let schema = json!({ "schema": { "type": "object", "properties": body, "required": required, "additionalProperties": false } });
    let bare = route
        .accepts_raw_body
        .then(|| ("application/octet-stream", json!({ "schema": { "type": "string", "format": "binary" } })));
    let content: Value = [("application/json", schema)].into_iter().chain(bare).collect();
    (
        parameters,
        (!body.is_empty())
            .then(|| json!({ "required": route.accepts_raw_body || !required.is_empty(), "content": content })),
    )
}

/// Describes one parameter. Removes null from its schema, because a URL cannot express it.
fn parameter(name: &str, location: &str, is_required: bool, schema: &Value) -> Value {
    let mut schema = schema.as_object().cloned().unwrap_or_default();
    if let Some(kind) = schema.get("type").and_then(|kinds| kinds.get(0)).cloned() {
        schema.insert("type".to_owned(), kind);
    }
    if let Some(Value::Array(words)) = schema.get_mut("enum") {
        words.retain(|word| !word.is_null());
    }
    let about = schema.remove("description").unwrap_or_else(|| "".into());
    json!({ "name": name, "in": location, "required": is_required, "description": about, "explode": false, "schema": schema })
}

fn common(route: &Route) -> Vec<Value> {
    let one =
        |name, location, kind, about| parameter(name, location, false, &json!({ "type": kind, "description": about }));
    let mut all: Vec<_> = route.headers.iter().map(|&(name, about)| one(name, "header", "string", about)).collect();
    if route.kind == Kind::Previewed {
        all.push(one(
            "dry_run",
            "query",
            "boolean",
            "Validate the request and report its effect, without changing anything.",
        ));
    }
    if route.kind == Kind::Write {
        all.push(one(
            "Idempotency-Key",
            "header",
            "string",
            "CLIENT-SEQUENCE. A request that is retried with the same key is applied only once.",
        ));
    }
    if matches!(route.kind, Kind::Read | Kind::Write) {
        all.push(one("traceparent", "header", "string", "W3C trace context; its trace id becomes X-Request-Id."));
    }
    all.push(one("timeout", "query", "string", "The request timeout. Defaults to 5s; at most 60s."));
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use crate::rest::routes;

    const MANUAL: &str = include_str!("../../../../docs/develop/rest.md");

    #[test]
    fn every_rpc_has_a_route_or_a_reason_in_the_manual() {
        let files = prost_types::FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap().file;
        let (_, reasons) = MANUAL.split_once("## Calls without a route").unwrap();
        let is_excused = |name: &str| reasons.contains(&format!("`{name}`"));
        let services = files.iter().filter(|file| !is_excused(file.package())).flat_map(|file| &file.service);
        let wanted: BTreeSet<_> =
            services.flat_map(|service| &service.method).map(|rpc| rpc.name()).filter(|rpc| !is_excused(rpc)).collect();
        assert_eq!(routes().flat_map(|route| route.rpcs.split_whitespace()).collect::<BTreeSet<_>>(), wanted);
    }

    #[test]
    fn the_manual_has_every_error() {
        let missing: Vec<_> =
            kv_proto::errors::REASONS.iter().filter(|reason| !MANUAL.contains(&format!("`{reason}`"))).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    /// Generated clients have a function for each operation, so a change of this list breaks programs.
    #[test]
    fn routes_keep_their_names_and_fields() {
        let line = |route: &super::Route| {
            let fields = route.input["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
            format!(
                "{} {} {}({})\n",
                route.method,
                route.path,
                route.name.rsplit("::").next().unwrap(),
                Vec::from_iter(fields).join(", ")
            )
        };
        let (file, now) = (concat!(env!("CARGO_MANIFEST_DIR"), "/routes.txt"), routes().map(line).collect::<String>());
        if std::env::var_os("WRITE_DOCS").is_some() {
            std::fs::write(file, &now).unwrap();
        }
        assert_eq!(std::fs::read_to_string(file).unwrap(), now, "after an addition run this test with WRITE_DOCS=1");
    }
}
