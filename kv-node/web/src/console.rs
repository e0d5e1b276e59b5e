//! The web console: server-rendered pages, plus a script that refreshes them and submits forms to the REST API.
//!
//! Invariants:
//! - Loading a page never changes the cluster.
//! - A button is shown only to users with permission for its action.
//! - Pages that refresh stay small, however large the cluster is.
//! - Colour is never the only signal: a word or a shape carries the same meaning.

mod overview;
mod map;
mod shards;
mod nodes;
mod keys;
mod keyspaces;
mod slow;
mod alerts;
mod settings;
mod users;
mod backups;
mod reference;
mod layout;
mod chart;
mod form;
mod table;
mod parts;
mod visit;

use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use maud::Markup;

use self::visit::Visit;
use crate::call::Call;
use crate::problem::{Problem, Reason};
use crate::rest::{no_route, openapi};
use crate::summary::Cache;
use crate::url;

/// A rendered page or page fragment.
type Shown = Result<Markup, Problem>;

pub(crate) async fn answer(call: Call, summaries: &Cache) -> Result<Response, Problem> {
    let path = call.head.uri.path().trim_end_matches('/').to_owned();
    let is_page = matches!(path.as_str(), "" | "/console" | "/docs" | "/openapi.json") || path.starts_with("/console/");
    if !is_page || !matches!(call.head.method, Method::GET | Method::HEAD) {
        return Ok(no_route(call.head.uri.path(), if is_page { "GET" } else { "" }));
    }
    let file = |kind, content: &'static str| ([(CONTENT_TYPE, kind)], content).into_response();
    let redirect = |page| Redirect::temporary(&format!("{}console/{page}", url::root(&call.head.uri))).into_response();
    Ok(match path.as_str() {
        "" | "/console" => redirect("overview"),
        "/docs" => redirect("api"),
        "/openapi.json" => axum::Json(&*openapi::DOCUMENT).into_response(),
        "/console/console.css" => file("text/css; charset=utf-8", include_str!("../assets/console.css")),
        "/console/console.js" => file("text/javascript; charset=utf-8", include_str!("../assets/console.js")),
        "/console/icon.svg" => file("image/svg+xml", include_str!("../assets/icon.svg")),
        path => {
            let (name, visit) = (path.trim_start_matches("/console/"), Visit::new(call, summaries).await);
            let (status, shown) = match name.strip_prefix("forms/") {
                Some(name) => (StatusCode::OK, form(name, &visit).await?),
                None => {
                    let shown = page(name, &visit).await;
                    (shown.as_ref().map_or_else(Problem::status, |_| StatusCode::OK), layout::page(name, &visit, shown))
                }
            };
            (status, Html(visit.call.shared.answers.hold(shown.into_string().into())?)).into_response()
        }
    })
}

async fn page(name: &str, visit: &Visit) -> Shown {
    if name == "api" {
        return Ok(reference::page(visit));
    }
    visit.caller()?;
    match name {
        "overview" => overview::page(visit).await,
        "map" => map::page(visit),
        "shards" => shards::page(visit),
        "nodes" => nodes::page(visit),
        "keys" => keys::page(visit).await,
        "keyspaces" => keyspaces::page(visit),
        "slow" => slow::page(visit).await,
        "alerts" => alerts::page(visit),
        "settings" => settings::page(visit).await,
        "users" => users::page(visit).await,
        "backups" => backups::page(visit),
        _ => Err(Reason::NoRoute.with("page not found")),
    }
}

async fn form(name: &str, visit: &Visit) -> Shown {
    let form = match name.split_once('/').unwrap_or_default() {
        ("shard", verb) => shards::form(verb, visit)?,
        ("node", verb) => nodes::form(verb, visit)?,
        ("key", verb) => keys::form(verb, visit).await?,
        ("keyspace", verb) => keyspaces::form(verb, visit),
        ("setting", verb) => settings::form(verb, visit).await?,
        ("schedule", verb) => backups::form(verb, visit),
        (noun, verb) => users::form(noun, verb, visit),
    };
    form.map(|form| form.render()).ok_or_else(|| Reason::NoRoute.with("the item no longer exists: reload the page"))
}
