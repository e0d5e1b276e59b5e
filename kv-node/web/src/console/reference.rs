//! The console's REST API page, which renders the OpenAPI document as HTML.

use maud::{Html, html};
use serde_json::Value;

use super::context::PageContext;
use super::parts::card;
use crate::rest::openapi::DOCUMENT;

fn at<'v>(value: &'v Value, pointer: &str) -> &'v Value {
    value.pointer(pointer).unwrap_or(&Value::Null)
}

fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    at(value, pointer).as_str().unwrap_or_default()
}

fn items<'v>(value: &'v Value, pointer: &str) -> &'v [Value] {
    at(value, pointer).as_array().map_or(&[], Vec::as_slice)
}

fn entries<'v>(value: &'v Value, pointer: &str) -> impl Iterator<Item = (&'v String, &'v Value)> + use<'v> {
    at(value, pointer).as_object().into_iter().flatten()
}

pub(super) fn page(context: &PageContext) -> Html {
    let all = || {
        entries(&DOCUMENT, "/paths")
            .flat_map(|(path, item)| entries(item, "").map(move |(method, one)| (method, path, one)))
    };
    let errors = html! { div.padded {
        ul.fields { @for (name, error) in entries(&DOCUMENT, "/components/responses") {
            li { code { (name.trim_start_matches("Error")) } (text(error, "/description")) }
        } }
        h3 { "application/problem+json" }
        (fields(at(&DOCUMENT, "/components/schemas/Problem")))
    } };
    html! {
        p.dim { (text(&DOCUMENT, "/info/description")) " OpenAPI document: " a href=(context.link("openapi.json")) { "openapi.json" } "." }
        @for tag in items(&DOCUMENT, "/tags").iter().map(|tag| text(tag, "/name")) {
            (card(tag, html! {}, html! {
                @for (method, path, one) in all().filter(|(.., one)| text(one, "/tags/0") == tag) { (operation(method, path, one)) }
            }))
        }
        (card("Errors", html! {}, errors))
    }
}

fn operation(method: &str, path: &str, one: &Value) -> Html {
    html! { details {
        summary { b { (method.to_uppercase()) } code { (path) } span.dim { (text(one, "/summary")) } }
        div.padded {
            h3 { "Parameters" }
            ul.fields { @for parameter in items(one, "/parameters") { li {
                code { (text(parameter, "/name")) }
                i { (kind(at(parameter, "/schema"))) " in " (text(parameter, "/in")) }
                (text(parameter, "/description"))
            } } }
            @for (title, pointer) in [("Body", "/requestBody/content"), ("Response", "/responses/200/content")] {
                @for (kind, content) in entries(one, pointer) {
                    h3 { (title) ": " (kind) }
                    (fields(content.get("x-data").unwrap_or(at(content, "/schema"))))
                }
            }
        }
    } }
}

/// Returns the underlying schema after unwrapping a nullable type and following `$ref`.
fn resolved(schema: &Value) -> &Value {
    let schema = schema.pointer("/anyOf/0").unwrap_or(schema);
    text(schema, "/$ref").strip_prefix('#').map_or(schema, |pointer| at(&DOCUMENT, pointer))
}

fn kind(schema: &Value) -> String {
    let schema = resolved(schema);
    match (items(schema, "/enum"), schema.get("items")) {
        ([], Some(item)) => format!("list of {}s", kind(item)),
        ([], None) => at(schema, "/type").as_str().or(at(schema, "/type/0").as_str()).unwrap_or("value").to_owned(),
        (words, _) => words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" | "),
    }
}

fn fields(schema: &Value) -> Html {
    let schema = resolved(schema.get("items").unwrap_or(schema));
    html! { @if schema.get("properties").is_some() {
        ul.fields { @for (name, field) in entries(schema, "/properties") { li {
            code { (name) }
            i { (kind(field)) @if !items(schema, "/required").iter().any(|required| required == name) { ", optional" } }
            (text(field, "/description"))
            (fields(field))
        } } }
    } }
}
