//! The REST router: matches a request to a route, collects its fields and calls the handler.
//!
//! Not here: the handlers (one module per resource).

pub(crate) mod openapi;
pub(crate) mod keys;
mod ranges;
mod counters;
mod batches;
mod watch;
mod keyspaces;
mod nodes;
mod shards;
mod cluster;
mod activity;
mod users;
mod tenants;
mod redis;
mod entries;
mod compression;
mod input;
mod route;
mod fields;

use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::http::Method;
use axum::http::header::ALLOW;
use axum::response::{IntoResponse as _, Response};

use self::route::{Kind, Route};
use crate::call::Call;
use crate::problem::{Problem, Reason};
use crate::responses;

/// All routes, grouped by their heading in the API reference.
static ROUTES: LazyLock<[(&str, Vec<Route>); 10]> = LazyLock::new(|| {
    [
        ("Keys", keys::routes().into_iter().chain(ranges::routes()).chain(counters::routes()).collect()),
        ("Batches", batches::routes()),
        ("Watch", watch::routes()),
        ("Keyspaces", keyspaces::routes()),
        ("Nodes", nodes::routes()),
        ("Shards", shards::routes()),
        ("Cluster", cluster::routes()),
        ("Activity", activity::routes()),
        ("Users", users::routes()),
        ("Tenants", tenants::routes()),
    ]
});

fn routes() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter().flat_map(|(_, routes)| routes)
}

pub(crate) async fn answer(mut call: Call, body: Body) -> Result<Response, Problem> {
    let path = call.head.uri.path();
    let method = if call.head.method == Method::HEAD { "GET" } else { call.head.method.as_str() };
    let Some((route, named)) =
        routes().filter(|route| route.method == method).find_map(|route| Some((route, route.matches(path)?)))
    else {
        let others: Vec<_> = routes().filter(|route| route.matches(path).is_some()).map(|route| route.method).collect();
        return Ok(no_route(path, &others.join(", ")));
    };
    let (fields, _charge) = input::gather(&mut call, route, named, body).await?;
    let call = Arc::new(call);
    let response = if route.is_read() {
        responses::read(&call, || (route.run)(Arc::clone(&call), fields.clone())).await.into_response()
    } else {
        responses::written(&call, (route.run)(Arc::clone(&call), fields).await.into_response()).await
    };
    Ok(match route.kind {
        Kind::Read | Kind::Write => {
            let response = compression::compress(&call, response).await;
            ([("x-request-id", call.trace.id())], response).into_response()
        }
        // These responses may hold secrets, about which a compressed length would reveal something.
        Kind::Plain | Kind::Previewed => response,
    })
}

/// Returns 405 if the path supports other `methods`, and 404 otherwise.
pub(crate) fn no_route(path: &str, methods: &str) -> Response {
    if methods.is_empty() {
        let detail = format!(
            "no route matches {path}: keys are at /v1/keyspaces/default/keys/KEY, and /console/api lists all \
             routes"
        );
        return Reason::NoRoute.with(detail).into_response();
    }
    ([(ALLOW, methods)], Reason::Method.with(format!("{path} supports only {methods}"))).into_response()
}
