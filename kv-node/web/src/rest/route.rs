//! Defines a REST route: a handler from an input struct to an output struct. The OpenAPI schemas are derived from the
//! same two types.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use futures::future::{BoxFuture, FutureExt as _};
use kv_view::document::FORMAT;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::call::Call;
use crate::problem::{Problem, invalid};
use crate::url;

/// Declares handler input types. One struct holds the fields of the path, the query and the body.
macro_rules! inputs {
    ($($item:item)+) => {$(
        #[derive(serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields, rename_all = "snake_case")]
        $item
    )+};
}

/// Declares handler output types.
macro_rules! outputs {
    ($($item:item)+) => {$(
        #[derive(serde::Serialize, schemars::JsonSchema)]
        $item
    )+};
}

pub(super) use {inputs, outputs};

inputs! {
    pub(super) struct NoInput {}
    pub(super) struct Named { pub(super) name: String }
}

pub(super) type RestResult<T> = Result<T, Problem>;

/// The successful result of a handler.
pub(super) trait RestResponse {
    /// Returns the OpenAPI responses object for this type.
    fn describe(schemas: &mut SchemaGenerator) -> Value;

    fn respond(self, call: &Call) -> RestResult<Response>;
}

impl<T: Serialize + JsonSchema> RestResponse for T {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        json!({ "200": { "description": "Success.", "content": { "application/json": { "schema": schemas.subschema_for::<T>() } } } })
    }

    fn respond(self, call: &Call) -> RestResult<Response> {
        Ok(([(CONTENT_TYPE, "application/json")], document(&self, call.is_dry)).into_response())
    }
}

/// Serializes a response as one line of JSON, in the format of `kvctl -o json`.
pub(super) fn document(fields: &impl Serialize, dry_run: bool) -> String {
    #[derive(Serialize)]
    struct Document<T> {
        format: u32,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        dry_run: bool,
        #[serde(flatten)]
        fields: T,
    }
    serde_json::to_string(&Document { format: FORMAT, dry_run, fields }).expect("documents are structs") + "\n"
}

/// Determines which common parameters a route accepts besides its own fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    /// Accepts `dry_run`.
    Previewed,
    /// Accepts `traceparent`.
    Read,
    /// Accepts `traceparent` and `Idempotency-Key`.
    Write,
}

type Run = dyn Fn(Arc<Call>, Value) -> BoxFuture<'static, RestResult<Response>> + Send + Sync;

pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    /// The gRPC methods that the route exposes, separated by spaces.
    pub(super) rpcs: &'static str,
    /// The handler's name, with its module path.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Names and descriptions of the headers that the route supports beyond those of its kind.
    pub(super) headers: &'static [(&'static str, &'static str)],
    /// Whether the body may be a raw value instead of JSON.
    pub(super) accepts_raw_body: bool,
    /// The JSON schema of the input fields.
    pub(super) input: Value,
    pub(super) describe: fn(&mut SchemaGenerator) -> Value,
    pub(super) run: Box<Run>,
}

/// Creates a route. `line` is the method and the path, such as `GET /v1/nodes`.
pub(super) fn route<I, O, F, H>(line: &'static str, handler: H, rpcs: &'static str, summary: &'static str) -> Route
where
    I: DeserializeOwned + JsonSchema + Send,
    O: RestResponse,
    F: Future<Output = RestResult<O>> + Send,
    H: Fn(Arc<Call>, I) -> F + Copy + Send + Sync + 'static,
{
    let (method, path) = line.split_once(' ').expect("a method stands before the path");
    let run = Box::new(move |call: Arc<Call>, fields: Value| {
        async move {
            let input = serde_path_to_error::deserialize(fields).map_err(deserialization_problem)?;
            handler(Arc::clone(&call), input).await?.respond(&call)
        }
        .boxed()
    });
    let input = I::json_schema(
        &mut SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true).into_generator(),
    )
    .to_value();
    let name = std::any::type_name::<H>();
    Route {
        method,
        path,
        summary,
        rpcs,
        name,
        kind: Kind::Plain,
        headers: &[],
        accepts_raw_body: false,
        input,
        describe: O::describe,
        run,
    }
}

/// Converts a serde error to a validation error that does not mention Rust types.
fn deserialization_problem(error: serde_path_to_error::Error<serde_json::Error>) -> Problem {
    let path = error.path().to_string();
    let why = kv_view::text::shorten(&error.inner().to_string(), 400);
    if let Some(name) = why.strip_prefix("missing field `") {
        return invalid(format!("{path}.{name}").trim_matches(['.', '`']), "is required");
    }
    let is_document = ["map", "sequence"].iter().any(|kind| why.starts_with(&format!("invalid type: {kind}")));
    if is_document && path.rsplit('.').next() == Some("value") {
        let advice =
            "is not a string: quote a JSON document, or PUT it as raw bytes (Content-Type: application/octet-stream)";
        return invalid(kv_view::text::shorten(&path, 80), advice);
    }
    let words = [
        ("u64", "a non-negative integer"),
        ("u32", "an integer from 0 to 4294967295"),
        ("i64", "a signed 64-bit integer"),
        ("f64", "a number"),
        ("a sequence", "a list"),
    ];
    let why = words
        .iter()
        .fold(why, |why, (theirs, ours)| why.replace(&format!("expected {theirs}"), &format!("expected {ours}")));
    invalid(kv_view::text::shorten(&path, 80), why)
}

impl Route {
    pub(super) fn is(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    pub(super) fn with_headers(self, headers: &'static [(&'static str, &'static str)]) -> Self {
        Self { headers, ..self }
    }

    /// Returns whether the route changes nothing, so that it may run again.
    pub(super) fn is_read(&self) -> bool {
        self.method == "GET" || self.kind == Kind::Read
    }

    pub(super) fn has_body(&self) -> bool {
        !matches!(self.method, "GET" | "DELETE")
    }

    /// Returns the path parameters if `path` matches this route. `{key}` captures the rest of the path, including
    /// slashes.
    pub(super) fn matches(&self, path: &str) -> Option<Vec<(String, Vec<u8>)>> {
        let most = if self.path.ends_with("{key}") { self.path.split('/').count() } else { usize::MAX };
        let mut given = path.splitn(most, '/');
        let mut named = Vec::new();
        for own in self.path.split('/') {
            match (own.strip_prefix('{'), given.next()?) {
                (Some(name), part) if !part.is_empty() => {
                    named.push((name.trim_end_matches('}').to_owned(), url::decode(part)))
                }
                (None, part) if part == own => {}
                _ => return None,
            }
        }
        given.next().is_none().then_some(named)
    }
}
