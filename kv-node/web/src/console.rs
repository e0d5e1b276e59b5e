//! The web console: server-rendered pages, plus a script that refreshes them and submits forms to the REST API.
//!
//! Invariants:
//! - Loading a page never changes the cluster.
//! - Opening a page without a login, or without the permission for it, records no refusal in the audit log.
//! - A button is shown only to users with permission for its action.
//! - Pages that refresh stay small, however large the cluster is.
//! - Colour is never the only signal: a word or a shape carries the same meaning.

mod overview;
mod map;
mod shards;
mod nodes;
mod capacity;
mod disk;
mod events;
mod coordination;
mod etcd_locks;
mod keys;
mod keyspaces;
mod slow;
mod alerts;
mod settings;
mod users;
mod backups;
mod audit;
mod bundle;
mod reference;
mod layout;
mod traffic;
mod chart;
mod scan;
mod form;
mod table;
mod parts;
mod context;

use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::Html;

use self::context::PageContext;
use crate::call::Call;
use crate::problem::{Problem, Reason};
use crate::rest::{no_route, openapi};
use crate::summary::Cache;
use crate::url;

/// A rendered page or page fragment.
type PageResult = Result<Html, Problem>;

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
        "/console/bundle.json" => bundle::download(call).await?,
        "/console/count.json" => {
            let context = PageContext::without_summary(call).await;
            context.caller()?;
            axum::Json(keys::count(&context).await?).into_response()
        }
        path => {
            let name = path.trim_start_matches("/console/");
            let mut context = PageContext::new(call, summaries).await;
            if name == "audit" {
                context.call.deadline = tokio::time::Instant::now() + audit::READ_TIMEOUT;
            }
            let (status, shown) = match name.strip_prefix("forms/") {
                Some(name) => (StatusCode::OK, form(name, &context).await?),
                None => {
                    let shown = page(name, &context).await;
                    (
                        shown.as_ref().map_or_else(Problem::status, |_| StatusCode::OK),
                        layout::page(name, &context, shown),
                    )
                }
            };
            (status, axum::response::Html(shown.into_string())).into_response()
        }
    })
}

async fn page(name: &str, context: &PageContext) -> PageResult {
    if name == "api" {
        return Ok(reference::page(context));
    }
    context.caller()?;
    match name {
        "overview" => overview::page(context).await,
        "map" => context.render_cluster(map::page).await,
        "shards" => context.render_cluster(shards::page).await,
        "nodes" => nodes::page(context).await,
        "capacity" => capacity::page(context).await,
        "disk" => disk::page(context).await,
        "events" => events::page(context).await,
        "locks" => Ok(coordination::locks(context).await),
        "leases" => Ok(coordination::leases(context).await),
        "consumers" => Ok(coordination::consumers::page(context).await),
        "audit" => audit::page(context).await,
        "keys" => keys::page(context).await,
        "keyspaces" => context.render_cluster(keyspaces::page).await,
        "slow" => slow::page(context).await,
        "alerts" => alerts::page(context).await,
        "settings" => settings::page(context).await,
        "users" => users::page(context).await,
        "backups" => backups::page(context),
        _ => Err(Reason::NoRoute.with("page not found")),
    }
}

async fn form(name: &str, context: &PageContext) -> PageResult {
    context.caller()?;
    let form = match name.split_once('/').unwrap_or_default() {
        ("shard", verb) => shards::form(verb, context)?,
        ("node", verb) => nodes::form(verb, context)?,
        ("disk", "compact") => Some(disk::compact_form(context)),
        ("key", verb) => keys::form(verb, context).await?,
        ("keyspace", verb) => keyspaces::form(verb, context),
        ("setting", verb) => settings::form(verb, context).await?,
        ("schedule", verb) => backups::form(verb, context),
        ("webhook", verb) => alerts::form(verb),
        ("user", "edit") => users::edit_user_form(context).await?,
        (noun, verb) => users::form(noun, verb, context),
    };
    form.map(|form| form.render()).ok_or_else(|| Reason::NoRoute.with("the item no longer exists: reload the page"))
}
